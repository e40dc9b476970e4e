"""Draws the first faults of a seed, which are aimed at what a job uses. The mesh is calm, so its promise is judged."""

from __future__ import annotations

import random
from typing import Any, Final

from simulations.seeds.faults import FIRST_S, seconds
from topology.plan import Plan
from topology.slots import device_of

_Entry = dict[str, Any]

#: The longest time for which the first fault lasts, and the share of the run that it has to itself.
AIMED_S, AIMED_SHARE = 150.0, 2 / 3
#: What may happen to a device, and to sites.
_OF_DEVICES: Final = ("lose", "lose", "lose", "kill", "freeze")
_OF_SITES: Final = ("lose", "lose", "lose", "kill", "freeze", "suspend", "stop", "drain", "drain", "cut")
#: A likely target is drawn so many times as often as another.
_LIKELY: Final = 3
#: When after the start of a drain its new workers may be killed: while they fetch, load, or catch up.
_MOVING_S: Final = (2.0, 30.0)


def aimed_s(faulty_s: float) -> float:
    """The time at which the aimed faults of a run end."""
    return min(AIMED_SHARE * faulty_s, AIMED_S)


def draw_aimed(chance: random.Random, document: _Entry, job: _Entry, plan: Plan, ends_s: float) -> list[_Entry]:
    """Draw the loss of a device, a site or a region that a `job` of a scenario file uses, of its owner, or of a relay.

    After a drain, the workers that the job moves to may be killed.
    """
    target, sites = _target(chance, document, job, plan)
    action = chance.choice(_OF_DEVICES if "/" in target else _OF_SITES)
    at_s = round(chance.uniform(0.5, 1.0) * min(FIRST_S, ends_s / 4), 1)
    what = {"action": action, "sites": sites, "strength": chance.random()} if action == "suspend" else {action: target}
    faults = [{"at": seconds(at_s), **what, "for": seconds(round(ends_s - at_s, 2))}]
    others = [site["name"] for site in document["sites"] if site["name"] not in (*sites, *plan.sites)]
    killed_s = round(at_s + chance.uniform(*_MOVING_S), 1)
    if action == "drain" and others and killed_s < ends_s:
        faults.append({"at": seconds(killed_s), "for": "1 s", "action": "kill_worker", "sites": others})
    return faults


def _target(chance: random.Random, document: _Entry, job: _Entry, plan: Plan) -> tuple[str, list[str]]:
    """A fault's target as a file names it, with its sites. What the job's goal names is likely, and so is a relay."""
    shard, locations = chance.choice(plan.shards), {site["name"]: site["location"] for site in document["sites"]}
    in_region = [name for name, location in locations.items() if location == locations[shard.site]]
    levels = {"device": (device_of(shard.key), [shard.site]), "site": (shard.site, [shard.site])}
    if len(in_region) < len(locations):
        levels["region"] = locations[shard.site], in_region
    targets = [*levels.values(), (job["owner"], [job["owner"]])]
    if (goal := job.get("constraints", {}).get("survive")) in levels:
        targets += [levels[goal]] * _LIKELY
    if sum(each.site == shard.site for each in plan.shards) > 1:
        targets += [levels["device"]] * _LIKELY
    if "links" in document:
        targets += [(name, [name]) for name in locations if name not in plan.sites] * _LIKELY
    return chance.choice(targets)
