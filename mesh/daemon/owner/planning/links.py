"""Judges a ring's links by the time that its frames take on them: rule 2 of `move_rules`. Pure.

Sites share no clock, so only the time of a whole *circuit* is exact: of the hops around the ring, or of the collectives
of a stage whose shards are at several sites. A *spell* is a period in which a circuit is slow. It is blamed on the
links whose probes have slowed too, or else on those where frames were late when it began. Workers can tell that only
for a minute, after which they take the delay for the offset of their clocks.

A link whose probes show neither delay, jitter nor loss has *narrowed*, and gets the bandwidth that the frames had. It
does so in both directions, or the ring would only turn around.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations
from statistics import fmean
from typing import Final, NamedTuple

from mesh.daemon.owner.decision.move_rules import LINK_REMEMBERED_S, is_link_slow
from mesh.daemon.serving.pace import FRESH_S, WINDOWS, MeanPass
from topology.model import DTYPE_BYTES
from topology.network.encodings import coded_bytes
from topology.network.paths import carries
from topology.plan import Plan
from topology.snapshot import Link, Snapshot

Hop = tuple[str, str]

#: What healthy machines may add to a hop, and to a collective.
_HOP_S: Final = 0.005
_COLLECTIVE_S: Final = 0.0005
#: The share of its computing time that rank 0 may wait for a shard whose device does not count as slow.
_UNEVEN_SHARE: Final = 0.3
#: So many slow windows make a spell known, and so many healthy ones in a row end it. Loss does not hit every window.
_SLOW_WINDOWS: Final = 4
_HEALTHY_WINDOWS: Final = 5


class _Circuit(NamedTuple):
    hops: tuple[Hop, ...]
    #: The relay of each hop. With another relay it is another circuit.
    relays: tuple[str, ...]
    #: The stage whose collectives these are, and their number in a pass. None and 0 for the hops around the ring.
    stage: int | None = None
    collectives: int = 0


@dataclass(slots=True)
class _Spell:
    #: The ends of its first and its last slow window.
    began_s: float
    seen_s: float
    #: The usual one-way latency of each hop that is to blame.
    blamed: dict[Hop, float]
    #: In each of the last windows: what a frame on such a hop took longer, and how many times as long a pass took.
    added_s: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOWS))
    slowdowns: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOWS))
    #: The bytes/s of each hop that has narrowed.
    narrowed: dict[Hop, float] = field(default_factory=dict)
    #: The time of one row at that rate, for each crossing.
    row_s: float = 0.0
    slow_windows: int = 0
    healthy_windows: int = 0
    shows_in_probes: bool = False
    has_lasted: bool = False

    @property
    def path(self) -> str:
        return "the path from {} to {}".format(*next(iter(self.blamed)))

    @property
    def latencies_s(self) -> dict[Hop, float]:
        return {hop: usual_s + fmean(self.added_s) for hop, usual_s in self.blamed.items()}

    def probed_slow(self, usual_s: Mapping[Hop, float], snapshot: Snapshot) -> dict[Hop, float]:
        """Those of these hops whose probes have slowed by half as much as the frames, or more."""
        least_s = fmean(self.added_s) / 2
        return {hop: seconds for hop, seconds in usual_s.items() if carries(snapshot, *hop)[1] - seconds > least_s}


class MetLinks:
    """The slow links that one ring has met, over all of its epochs."""

    def __init__(self) -> None:
        #: For each circuit in use: the least one-way latency that probes have shown on each hop.
        self._usual_s: dict[_Circuit, dict[Hop, float]] = {}
        self._spells: dict[_Circuit, _Spell] = {}
        self._judged: MeanPass | None = None
        #: The lasting spells whose end `change` has yet to tell.
        self._ended: list[_Spell] = []

    def observe(self, plan: Plan, snapshot: Snapshot, latest: MeanPass | None, now: float) -> None:
        """Judge the `latest` window of the ring of `plan`, unless that is done. Call it more often than windows end."""
        before_s = self._usual_s
        self._usual_s = {}
        for circuit in _circuits(plan, snapshot):
            probed_s = {hop: carries(snapshot, *hop)[1] for hop in circuit.hops}
            least_s = before_s.get(circuit, probed_s)
            self._usual_s[circuit] = {hop: min(probed_s[hop], least_s[hop] or probed_s[hop]) for hop in circuit.hops}
            if latest is not None and latest is not self._judged and _is_complete(latest, plan):
                self._judge(circuit, plan, snapshot, latest)
        self._judged = latest
        for circuit, spell in list(self._spells.items()):
            has_healed = spell.shows_in_probes and not spell.probed_slow(spell.blamed, snapshot)
            if has_healed or spell.healthy_windows >= _HEALTHY_WINDOWS or now > spell.seen_s + LINK_REMEMBERED_S:
                del self._spells[circuit]
                if spell.has_lasted and not has_healed:  # `Changes` waits until the probes' recovery has lasted
                    self._ended.append(spell)

    def excuse(self) -> None:
        """Drop the spells that have not lasted, because a device is slow. A slow machine is late to read frames too."""
        self._spells = {circuit: spell for circuit, spell in self._spells.items() if spell.has_lasted}

    def _judge(self, circuit: _Circuit, plan: Plan, snapshot: Snapshot, latest: MeanPass) -> None:
        usual_s = self._usual_s[circuit]
        met_s, promised_s, suspects = _timed(circuit, plan, snapshot, latest, usual_s)
        if suspects and is_link_slow(met_s, promised_s, latest.seconds):
            begun = _Spell(began_s=latest.at_s, seen_s=latest.at_s, blamed={hop: usual_s[hop] for hop in suspects})
            spell = self._spells.setdefault(circuit, begun)
            spell.seen_s = latest.at_s
            spell.slow_windows += 1
            spell.healthy_windows = 0
        elif circuit in self._spells:
            spell = self._spells[circuit]
            spell.healthy_windows += 1
        else:
            return
        added_s = max(met_s - promised_s, 0.0)
        crossings = circuit.collectives or sum(hop in spell.blamed or hop[::-1] in spell.blamed for hop in circuit.hops)
        spell.added_s.append(added_s / crossings)
        spell.slowdowns.append(latest.seconds / (latest.seconds - added_s) if added_s else 1.0)
        if probed := spell.probed_slow(usual_s, snapshot):
            spell.blamed = probed
            spell.shows_in_probes = True
        if circuit.stage is None and not spell.healthy_windows:
            spell.narrowed = {
                hop: latest.rows * coded_bytes(plan.model, stage.code) / added_s
                for hop, stage in zip(circuit.hops, plan.stages[:-1], strict=False)
                if hop in spell.blamed and not probed and _is_calm(snapshot, hop, added_s / crossings)
            }
            spell.row_s = fmean(spell.added_s) / latest.rows if spell.narrowed else 0.0

    def change(self, now: float, wait_s: float) -> str:
        """Describe a spell that frames have met for `wait_s`, or its end; empty if there is none. Each is told once."""
        for spell in self._present(now):
            if not spell.has_lasted and spell.seen_s >= spell.began_s + wait_s:
                spell.has_lasted = True
                return f"{spell.path} has become slower"
        return f"{self._ended.pop().path} no longer counts as slow" if self._ended else ""

    def _present(self, now: float) -> list[_Spell]:
        spells = (spell for circuit, spell in self._spells.items() if circuit in self._usual_s)
        return [spell for spell in spells if spell.slow_windows >= _SLOW_WINDOWS and now < spell.seen_s + FRESH_S]

    def latencies_s(self, now: float) -> dict[Hop, float]:
        """The seconds that a frame takes on each slow link of the ring."""
        return {hop: seconds for spell in self._present(now) for hop, seconds in spell.latencies_s.items()}

    def slowdown(self, now: float) -> float:
        """How many times as long a pass takes because of slow links."""
        return max((fmean(spell.slowdowns) for spell in self._present(now)), default=1.0)

    def applied(self, snapshot: Snapshot) -> Snapshot:
        """The snapshot for the planner, in which each link is as slow as frames have found it in a lasting spell."""
        met: dict[Hop, Link] = {}
        for circuit, spell in self._spells.items():
            if not spell.has_lasted or circuit.relays != _relays(circuit.hops, snapshot):
                continue
            for hop, latency_s in spell.latencies_s.items():
                for ends in hop, hop[::-1]:
                    bytes_per_s, probed_s = carries(snapshot, *ends)
                    if bytes_per_s and latency_s > probed_s and all(leg.reachable for leg in snapshot.legs(*ends)):
                        # The frames' time includes jitter, loss and any relay.
                        bandwidth = min(bytes_per_s, spell.narrowed.get(hop) or spell.narrowed.get(hop[::-1], math.inf))
                        met[ends] = Link(*ends, rtt_s=2 * max(latency_s - spell.row_s, probed_s), bandwidth=bandwidth)
        if not met:
            return snapshot
        return replace(snapshot, links=tuple(met.get((link.source, link.target), link) for link in snapshot.links))


def _circuits(plan: Plan, snapshot: Snapshot) -> Iterator[_Circuit]:
    if len(set(plan.ring)) > 1:
        yield _Circuit(plan.hops, _relays(plan.hops, snapshot))
    for index, stage in enumerate(plan.stages):
        if hops := tuple(combinations(sorted({shard.site for shard in stage.shards}), 2)):
            form = plan.model.format(stage.rank0.held)
            per_layer = form.sharding.all_reduces(len(stage.shards)) if form and form.sharding else 2
            yield _Circuit(hops, _relays(hops, snapshot), index, collectives=per_layer * (stage.end - stage.start))


def _relays(hops: tuple[Hop, ...], snapshot: Snapshot) -> tuple[str, ...]:
    return tuple(link.via if (link := snapshot.link(*hop)) else "" for hop in hops)


def _is_calm(snapshot: Snapshot, hop: Hop, added_s: float) -> bool:
    """Whether a hop's probes show no loss, and too little jitter to make a frame `added_s` late."""
    return all(not leg.loss and leg.jitter_s < added_s / 4 for leg in snapshot.legs(*hop))


def _is_complete(latest: MeanPass, plan: Plan) -> bool:
    stages = len(plan.stages)
    return len(latest.compute_s) == stages and (stages == 1 or len(latest.links_s) == stages)


def _timed(
    circuit: _Circuit, plan: Plan, snapshot: Snapshot, latest: MeanPass, usual_s: Mapping[Hop, float]
) -> tuple[float, float, list[Hop]]:
    """The seconds that a pass has spent on a circuit, those that its probes promised, and the hops to suspect."""

    def frame_s(hop: Hop, row_bytes: float) -> float:
        bytes_per_s, _ = carries(snapshot, *hop)
        return usual_s[hop] + (latest.rows * row_bytes / bytes_per_s if bytes_per_s else 0.0)

    if circuit.stage is not None:
        row_bytes = plan.model.hidden * DTYPE_BYTES["float32"] * (len(plan.stages[circuit.stage].shards) - 1)
        collective_s = _COLLECTIVE_S + max(frame_s(hop, row_bytes) for hop in circuit.hops)
        promised_s = circuit.collectives * collective_s + _UNEVEN_SHARE * latest.compute_s[circuit.stage]
        return latest.collectives_s[circuit.stage], promised_s, list(circuit.hops)
    # Only tokens travel from the last stage to the first.
    rows_bytes = [*(coded_bytes(plan.model, stage.code) for stage in plan.stages[:-1]), 0.0]
    promises_s = [_HOP_S + frame_s(hop, size) for hop, size in zip(circuit.hops, rows_bytes, strict=True)]
    late_s = [met_s - promise_s for met_s, promise_s in zip(latest.links_s, promises_s, strict=True)]
    suspects = [hop for hop, seconds in zip(circuit.hops, late_s, strict=True) if seconds >= max(late_s) / 2]
    return sum(latest.links_s), sum(promises_s), [hop for hop in suspects if hop[0] != hop[1]]
