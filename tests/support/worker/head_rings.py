"""Rings of real step loops and real backends, in which every draft of a model's own head pays."""

from dataclasses import replace

from benchmarks.families.tiny_heads import PROMPT
from mesh.protocol.sequences import is_branch
from mesh.worker.loading import load_stage
from mesh.worker.ring.head_drafter import HeadDrafter
from mesh.worker.ring.sampling import sample
from mesh.worker.ring.scheduling.chains import ChainSpeculation
from tests.support.worker import ring_fakes
from tests.support.worker.recurrent_fakes import always_draft
from topology import Device, Link, Site, Snapshot
from topology.cost.drafts import TreeCosts
from topology.snapshot import Decoding

COUNT = 40
CPU = Device("cpu0", "cpu", "", 2**30, 2**30, {"float32": 1e9}, 1e9, decoding={"ggml float32": Decoding(0, 0, 1e10)})
SITES = tuple(Site(name, "", (CPU,)) for name in "abc")
MESH = Snapshot(SITES, tuple(Link(a, b, 0.08) for a in "abc" for b in "abc" if a != b))


def ring_of(monkeypatch, parts):
    """A connected ring with a stage for each of the assignments `parts`."""
    always_draft(monkeypatch)
    monkeypatch.setattr(ChainSpeculation, "head_costs", lambda self, streams: [100.0, 0.01])
    monkeypatch.setattr(ChainSpeculation, "tree_costs", lambda self, seq: None)
    monkeypatch.setattr(ring_fakes.Seat, "_load", lambda self, a, former, progress: load_stage(a, former, progress))
    cast = ring_fakes.Cast([1] * len(parts), sample=sample)
    for seat, part in zip(cast.seats, parts, strict=True):
        seat.a = replace(part, epoch=cast.epoch)
    cast.connect()
    return cast


def with_trees(monkeypatch, cast):
    """Make trees pay in the ring, and the head's first choice wrong for every fourth token.

    Returns a list that gets the results of the branches that continue a text.
    """
    costs, draft, followed = TreeCosts(1e6, 2e4, 2, 1e3, 0.0, 0.0), HeadDrafter.draft, []

    def pick(logits, params, index):
        if index % 4 == 0:
            logits[0] = logits.max() + 0.5
        return sample(logits, params, index)

    def recording(self, step, states, sampled):
        self._pick = pick
        found = draft(self, step, states, sampled)
        followed.extend(found if is_branch(step.parts[0].seq_id) else ())
        assert not self._failures
        return found

    monkeypatch.setattr(ChainSpeculation, "tree_costs", lambda self, seq: costs)
    monkeypatch.setattr("mesh.worker.ring.scheduling.trees.MovingLine.add", lambda *_: None)
    monkeypatch.setattr(HeadDrafter, "draft", recording)
    monkeypatch.setattr(ChainSpeculation, "head_costs", lambda self, streams: [1e6, 1e4])
    tick = cast.seats[0].loop.tick  # branches leave before a result is back, as over far links
    monkeypatch.setattr(cast.seats[0].loop, "tick", lambda: tick() | tick() | tick())
    return followed


def answer(cast, request="r", prompt=PROMPT, count=COUNT, **options):
    cast.start(prompt, count, request=request, **{"temperature": 0, **options}).check()
    return cast.finish(request)
