"""Rings of real step loops whose stages have a disk tier, each in a folder of its own."""

import random
from itertools import pairwise

from mesh.protocol.worker import FailureEvent
from mesh.worker.ring.disk.store import EntryStore
from tests.support.worker import ring_fakes
from tests.support.worker.recurrent_fakes import total

KEY = bytes(range(40))
DAY_S = 86400.0


def text(count, seed=0):
    return random.Random(seed).choices(range(3, 40), k=count)


def write_at_once(monkeypatch):
    monkeypatch.setattr(EntryStore, "write_soon", EntryStore.write)


def ring(folder, cuts, whole=None, *, sample=ring_fakes.argmax, sizes=None, **changes):
    """A ring that is not connected yet, with a stage between each two of `cuts`."""
    spans = [*pairwise(cuts)]
    cast = ring_fakes.Cast(sizes or [1] * len(spans), sample=sample, backend="tcp" if sizes else "memory")
    for seat in cast.seats:
        a = seat.a
        if whole is not None:
            a = whole.changed(stage=a.stage, stages=a.stages, vocabulary=whole.shard.vocabulary if a.last else (0, 0))
        tier = {"disk_tier": True, "fetch_bytes_per_row": 1e9}
        tier["prefix_folder"] = (str(folder / f"site{a.stage}.{a.rank}"), 0, DAY_S)
        seat.a = a.changed(start=spans[a.stage][0], end=spans[a.stage][1], **tier | changes)
    return cast


def ask(cast, prompt, count=8, request="r", **options):
    """The answer, and how many tokens of the prompt it reports as cached."""
    cast.start(prompt, count, request=request, **{"cache_key": KEY, **options}).check()
    cast.until(lambda: failures(cast) or any(each.finish_reason for each in cast.last.tokens(request)))
    assert not failures(cast)
    if not cast.threaded:
        cast.settle()
    return [each.token for each in cast.last.tokens(request)], total(cast, "cached", request)


def failures(cast):
    return [event.reason for seat in cast.seats for event in seat.of(FailureEvent)]


def entries(folder, pattern="*"):
    return sorted(folder.glob(f"site*/*/*/{pattern}"))
