"""The `faults` of a cluster file.

    {"at": "30 min", "lose": "eu-central-1", "for": "8 min"}

A fault has one action, whose value is its *target*. The first reading of a target that fits counts: a site, a region or
location, a device ("fra/gpu0"), a link ("fra - dub"). A list names several sites or regions, but a list of two names
their link if the fault is one of the network.

    {"at": "20 s", "action": "flap", "sites": ["fra", "dub"], "strength": 0.3, "for": "1 min"}

Seeds write this second form. It takes any `FaultAction`, and its `sites` are exactly the sites that it hits.

    {"at": "5 min", "update": "chat", "constraints": {"replicas": 2}, "new_weights": true}

An update is no fault of the mesh, but has its place in the same timeline. Its target is a job.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field, PlainValidator

from topology.checks import nearest
from topology.files.document import Document, FormatError, inside, mistake, refuse_both, shown
from topology.files.jobs import read_constraints
from topology.files.quantities import Delay, Loss, NetworkRate, Period, Slowdown, Time
from topology.files.site_names import SiteNames
from topology.scenario import COMMON_ACTIONS, FaultAction, TimedFault
from topology.snapshot import Snapshot

#: A fault between two regions counts once for each of their links.
MAX_FAULTS: Final = 1000
_LONGEST_TARGET: Final = 500

_BETWEEN_ENDS: Final = re.compile(r"<?[-=]+>?|<>|\.\.|[,:/~|>\u2013\u2014\u2192\u2194]|\s(?:to|and)\s|\s")
_DEVICE_ACTIONS: Final = (FaultAction.LOSE, FaultAction.KILL, FaultAction.FREEZE, FaultAction.SLOW)
_LINK_ACTIONS: Final = (FaultAction.LOSE, FaultAction.CUT, FaultAction.SLOW)
_ENDING_ACTIONS: Final = (FaultAction.LOSE, FaultAction.KILL, FaultAction.STOP)
_NETWORK_KEYS: Final = ("delay", "bandwidth", "loss")
_UPDATE_KEYS: Final = frozenset({"update", "constraints", "new_weights"})
_ARROW: Final = re.compile(r"(?<![<=-])[-=]*>|\u2192")


def _target(value: Any) -> tuple[str, ...]:
    if isinstance(value, dict) and set(value) == {"from", "to"}:
        value = f"{value['from']} - {value['to']}"
    names = value if isinstance(value, list | tuple) else [value]
    if not names or not all(isinstance(name, str) and 0 < len(name) <= _LONGEST_TARGET for name in names):
        raise mistake(f'must name a site, a region, a device ("a/gpu0") or a link ("a - b"), not {shown(value)}')
    return tuple(names)


Target = Annotated[tuple[str, ...], PlainValidator(_target, json_schema_input_type=str | list[str] | dict[str, str])]


class FaultEntry(Document):
    """A fault: see `topology.scenario.TimedFault`."""

    at: Time = Field(description="Since all jobs first served")
    lasts: Period | None = Field(None, alias="for", description="Default: it does not end")
    lose: Target | None = None
    kill: Target | None = None
    freeze: Target | None = None
    stop: Target | None = None
    drain: Target | None = None
    cut: Target | None = None
    slow: Target | None = None
    update: str = Field("", description="The name of a job")
    constraints: dict[str, Any] | None = Field(None, description="All of the update's; default: they stay")
    new_weights: bool = Field(False, description="The update has other weights of the same shape, at the same places")
    slowdown: Slowdown | None = Field(None, description="How many times as long devices take")
    delay: Delay | None = Field(None, description="Added to the round trip")
    bandwidth: NetworkRate | None = None
    loss: Loss | None = None
    action: FaultAction | None = Field(None, strict=False, description="In place of a key such as lose")
    sites: list[str] = Field(default_factory=list, description="The sites that the action hits")
    link: bool = Field(False, description="The action hits only the link between its two sites")
    strength: float = Field(0.0, ge=0, le=1, description="Of the action")

    @property
    def network_keys(self) -> list[str]:
        """The keys with which the entry slows links."""
        return [key for key in _NETWORK_KEYS if getattr(self, key)]


def read_faults(
    entries: Sequence[FaultEntry], snapshot: Snapshot, names: SiteNames, jobs: Sequence[str] = ()
) -> tuple[TimedFault, ...]:
    """Resolve the targets of a file's faults, and sort them by time. `jobs` has the names of its jobs.

    Raises FormatError.
    """
    linked = {(link.source, link.target) for link in snapshot.links if link.reachable} if entries else set()
    faults: list[TimedFault] = []
    gone: set[str] = set()
    for index, entry in sorted(enumerate(entries), key=lambda numbered: numbered[1].at):
        if entry.model_fields_set & _UPDATE_KEYS or entry.action is FaultAction.UPDATE:
            with inside(f"faults[{index}]"):
                faults.append(_update(entry, snapshot, jobs))
            continue
        if entry.action is not None:
            with inside(f"faults[{index}]"):
                faults.append(_spelt_out(entry, entry.action, names))
            continue
        action = _action(entry, f"faults[{index}]")
        place = f"faults[{index}].{action}"
        resolved = _resolved(entry, action, names, linked, place)
        fault = resolved[0]
        _check_meaning(entry, fault, names, place)
        if not fault.is_link and gone.issuperset(fault.sites):
            raise FormatError(place, f"{fault.target} is gone by then: give the earlier fault an end with 'for'")
        if action in _ENDING_ACTIONS and entry.lasts is None and not (fault.is_link or fault.device):
            gone.update(fault.sites)
        faults += resolved
        if len(faults) > MAX_FAULTS:
            raise FormatError(place, f"a file has at most {MAX_FAULTS:,} faults, and each link counts as one")
    return tuple(faults)


def assumed_directions(entries: Sequence[FaultEntry]) -> list[str]:
    """A sentence for each fault whose link is written with an arrow, which a reader may take for one direction."""
    targets = (target for entry in entries for action in _LINK_ACTIONS for target in getattr(entry, action) or ())
    return [f"the fault of {target} hits both directions" for target in targets if _ARROW.search(target)]


def _update(entry: FaultEntry, snapshot: Snapshot, jobs: Sequence[str]) -> TimedFault:
    """The update of an entry that has any of its keys."""
    if not entry.update:
        raise FormatError("update", 'is missing: name the job, as in update = "chat"')
    if stray := sorted(entry.model_fields_set - _UPDATE_KEYS - {"at"}):
        raise FormatError("for" if stray[0] == "lasts" else stray[0], "does not go with update")
    if entry.update not in jobs:
        raise FormatError("update", f"there is no job {shown(entry.update)}: {nearest(entry.update, jobs, 'the jobs')}")
    if entry.constraints is None and not entry.new_weights:
        raise FormatError("update", "needs constraints, or new_weights = true")
    constraints = None if entry.constraints is None else read_constraints(entry.constraints, snapshot)
    fault = _timed(entry, FaultAction.UPDATE, entry.update)
    return replace(fault, constraints=constraints, has_new_weights=entry.new_weights)


def _spelt_out(entry: FaultEntry, action: FaultAction, names: SiteNames) -> TimedFault:
    """The fault of an entry that has the keys `action` and `sites`."""
    for key in COMMON_ACTIONS:
        refuse_both(entry, "action", key)
    sites = tuple(names.site(name, "sites") for name in entry.sites)
    is_link = entry.link or action is FaultAction.ONE_WAY
    if is_link and action not in (*_LINK_ACTIONS, FaultAction.ONE_WAY):
        raise FormatError("link", f"goes with one of {', '.join(_LINK_ACTIONS)}, not with {action}")
    if is_link and not len(sites) == len(set(sites)) == 2:
        raise FormatError("sites", "must name the two ends of the link")
    if not sites and action is not FaultAction.CROWD:
        raise FormatError("sites", "is missing")
    if action is not FaultAction.SLOW and (entry.network_keys or entry.slowdown):
        raise FormatError([*entry.network_keys, "slowdown"][0], f"goes with slow, not with {action}")
    target = (" -> " if action is FaultAction.ONE_WAY else " - " if is_link else ", ").join(sites) or "all"
    return replace(_timed(entry, action, target), sites=sites, is_link=is_link, strength=entry.strength)


def _timed(entry: FaultEntry, action: FaultAction, target: str) -> TimedFault:
    """The fault of an entry, without its sites."""
    return TimedFault(
        action,
        target=target,
        sites=(),
        at_s=entry.at,
        for_s=entry.lasts or math.inf,
        slowdown=entry.slowdown or 1.0,
        delay_s=entry.delay or 0.0,
        bandwidth=entry.bandwidth or math.inf,
        loss=entry.loss or 0.0,
    )


def _action(entry: FaultEntry, place: str) -> FaultAction:
    actions = [action for action in COMMON_ACTIONS if getattr(entry, action)]
    if not actions:
        raise FormatError(place, f"has no action: add one of {', '.join(COMMON_ACTIONS)}, update")
    if stray := sorted(entry.model_fields_set & {"sites", "link", "strength"}):
        raise FormatError(f"{place}.{stray[0]}", f"goes with the key action, not with {actions[0]}")
    if len(actions) > 1:
        raise FormatError(place, f"has both {actions[0]} and {actions[1]}: write a fault for each")
    amounts = entry.network_keys + (["slowdown"] if entry.slowdown else [])
    if actions[0] is FaultAction.SLOW and not amounts:
        raise FormatError(f"{place}.slow", "needs slowdown for devices, or delay, bandwidth or loss for links")
    if actions[0] is not FaultAction.SLOW and amounts:
        raise FormatError(f"{place}.{amounts[0]}", f"goes with slow, not with {actions[0]}")
    return actions[0]


def _resolved(
    entry: FaultEntry, action: FaultAction, names: SiteNames, linked: set[tuple[str, str]], place: str
) -> list[TimedFault]:
    """The fault of an entry, or one for each link that it names."""
    targets: tuple[str, ...] = getattr(entry, action)
    fault = _timed(entry, action, ", ".join(targets))
    site, _, device = (part.strip() for part in targets[0].partition("/"))
    if len(targets) == 2 and (action is FaultAction.CUT or entry.network_keys):
        one, other = targets
    elif len(targets) > 1 or names.matching(targets[0]):
        return [replace(fault, sites=names.expand(targets, place))]
    elif device in names.devices.get(site, ()):
        return [replace(fault, sites=(site,), device=device)]
    else:
        one, other = _link_ends(targets[0], names, place)
    far_ends = names.expand([other], place)
    pairs = {frozenset((a, b)): (a, b) for a in names.expand([one], place) for b in far_ends if (a, b) in linked}
    if not pairs:
        raise FormatError(place, f"no link joins {one} and {other}")
    return [replace(fault, target=" - ".join(pair), sites=pair, is_link=True) for pair in pairs.values()]


def _link_ends(target: str, names: SiteNames, place: str) -> tuple[str, str]:
    """Split a target into the two ends of a link. Names may have hyphens too, so every separator is tried."""
    separators = _BETWEEN_ENDS.finditer(target)
    splits = sorted({(target[: match.start()].strip(), target[match.end() :].strip()) for match in separators})
    readings = [ends for ends in splits if all(map(names.matching, ends))]
    if len(readings) > 1:
        raise FormatError(place, f"is ambiguous: write {' or '.join(repr(' - '.join(ends)) for ends in readings)}")
    if readings:
        return readings[0]
    site, slash, device = target.partition("/")
    if slash:
        devices = names.devices[names.site(site, place)]
        raise FormatError(place, f"{site} has no device {shown(device)}: {nearest(device, devices, 'its devices')}")
    unknown_ends = [b for ends in splits for a, b in (ends, ends[::-1]) if b and names.matching(a)]
    raise names.unknown(min(unknown_ends, key=len, default=target), place)


def _check_meaning(entry: FaultEntry, fault: TimedFault, names: SiteNames, place: str) -> None:
    """Refuse an action or an amount that means nothing for the fault's target."""
    if fault.device and fault.action not in _DEVICE_ACTIONS:
        raise FormatError(place, f"{fault.target} is a device, which takes one of {', '.join(_DEVICE_ACTIONS)}")
    if fault.is_link and fault.action not in _LINK_ACTIONS:
        raise FormatError(place, f"{fault.target} is a link, which takes one of {', '.join(_LINK_ACTIONS)}")
    if fault.device and entry.network_keys:
        raise FormatError(place, f"{fault.target} is a device, which takes slowdown and no {entry.network_keys[0]}")
    if entry.slowdown and (fault.is_link or not any(names.devices[site] for site in fault.sites)):
        raise FormatError(place, f"{fault.target} has no devices for a slowdown: give delay, bandwidth or loss")
    if fault.action is FaultAction.CUT and not fault.is_link and len(fault.sites) == len(names.devices):
        raise FormatError(place, f"{fault.target} is the whole mesh, so nothing would be cut off")
