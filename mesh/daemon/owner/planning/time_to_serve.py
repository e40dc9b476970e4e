"""How long a ring that does not serve would need until it answers on a plan, given the workers that sites report."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.inventory import loaded_workers
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import TICK_S
from topology.plan import Plan, Stage
from topology.replan.inventory import Inventory, loaded_parts
from topology.slots import device_of
from topology.snapshot import Snapshot
from topology.weights.estimate import Estimate
from topology.weights.rules import fetches_first, is_clearly_sooner, patience_s


class TimeToServe:
    """The estimates for one ring. All times are in seconds."""

    def __init__(self, ring: RingState, view: ClusterView, losses: RingLosses) -> None:
        self._ring = ring
        self._view = view
        self._losses = losses

    def of(self, snapshot: Snapshot, plan: Plan, positions: int = 0, *, back: Collection[str] = ()) -> Estimate:
        """How long `plan` needs for texts of so many `positions`, if the absent sites `back` answer again.

        Any loaded worker saves a load, but only one that has served saves a prefill.
        """
        ring, absent = self._ring, self._losses.absent.difference(back)
        found = estimate(snapshot, ring, plan, loaded=self._loaded(plan, plan.stages, absent))
        if not positions:
            return found
        served = ring.home.stages if ring.home and ring.has_served else ()
        warm = [each for each in self._loaded(plan, served, absent) if each in served]
        return found._replace(prefill_s=estimate(snapshot, ring, plan, loaded=warm, positions=positions).prefill_s)

    def left_s(self, snapshot: Snapshot, plan: Plan, positions: int) -> float:
        """The time that the plan which the ring loads still needs."""
        steps, whole = self._ring.progress.steps, self.of(snapshot, plan, positions)
        shares = (each.done_bytes / each.total_bytes for each in steps if each.step == "loading")
        left_s = whole.wait_s - whole.load_s * (0.0 if whole.transfer.lacking_bytes else min(shares, default=0.0))
        # Gossip may make a transfer look brief: it lists no embedding, and may not have measured the link.
        is_brief = not is_clearly_sooner(TICK_S, whole.transfer.seconds)
        return left_s + is_brief * max((each.left_s for each in steps), default=0.0)

    def loads_later(self, plan: Plan) -> bool:
        """Whether a plan leaves the former workers alone at first: for its transfer, or for a lost site's return."""
        found = self.of(self._view.recent(), plan)
        return bool(found.transfer.unavailable or self.patience_s(plan, found)) or fetches_first(found.transfer.seconds)

    def patience_s(self, plan: Plan, found: Estimate) -> float:
        """How long the survivors of a loss wait for the lost site, before `plan` gives them other layers."""
        home, absent = self._ring.home, self._losses.absent
        if home is None or not absent or not self._ring.has_served:
            return 0.0
        kept = set(map(_weights, _by_worker(plan)))
        survivors = self._loaded(plan, _by_worker(home), absent)
        return 0.0 if kept.issuperset(map(_weights, survivors)) else patience_s(found.load_s)

    def workers(self, sites: Iterable[str]) -> Inventory:
        """The loaded workers at these sites that the ring may take."""
        return loaded_workers({site: self._view.workers(site) for site in sites}, self._ring.id)

    def _loaded(self, plan: Plan, stages: Sequence[Stage], absent: Collection[str]) -> list[Stage]:
        """The `loaded_parts` of these `stages` of the model of `plan`, at other sites than the `absent` ones."""
        sites = {shard.site for stage in stages for shard in stage.shards}.difference(absent)
        return loaded_parts(plan.model, stages, self.workers(sites))


def _by_worker(plan: Plan) -> list[Stage]:
    return [part for stage in plan.stages for part in stage.parts]


def _weights(part: Stage) -> tuple[object, ...]:
    return part.start, part.end, device_of(part.rank0.key), part.rank0.columns
