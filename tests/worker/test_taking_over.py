"""A standby takes over from what workers said a moment ago, and keeps its caches while others are replaced."""

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.host.worker_messages import from_event
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.serving.resumption import followed, resume
from mesh.errors import WorkerError
from mesh.protocol.worker import Connect, FailureEvent, HoldsEvent, Neighbour, StopGeneration
from mesh.wire.v1 import peer_pb2
from mesh.worker.ring import step_loop
from mesh.worker.ring.frames import FrameKind
from tests.support.worker.resuming_ring import PROMPT, Ring
from transport.place import LOOPBACK


@pytest.fixture(autouse=True, scope="module")
def _workers_tell_every_change():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_loop, "HOLDS_S", 0.0)
        yield


def plan_of(seats):
    return SimpleNamespace(workers=[SimpleNamespace(key=seat.name) for seat in seats])


def take_over(ring, stage, standby, ages):
    """Lose a stage. Of what each worker said, the owner has not heard the last `ages`."""
    cast = ring.cast
    holdings = Holdings(plan_of(seat for seat in cast.seats if seat.a.stage != stage))
    cast.lose(stage, standby)
    cast.standbys.remove(standby)
    standby.name = f"site{stage}/0"
    for seat, age in zip(cast.seats, ages, strict=False):
        holdings.addresses[seat.name] = {}
        said = [each for each in seat.of(HoldsEvent) if len(each.held) == len(ring.prompts)]
        holdings.take(seat.name, from_event("", said[max(0, len(said) - 1 - age)]).holds)
    computed = {name: len(ring.prompts[name]) + len(tokens) - 1 for name, tokens in ring.tokens.items() if tokens}
    known = holdings.known(plan_of(cast.seats), computed)
    assert known is not None
    ring.recover([], known=known)


def under_way(stages, stage, tokens=40, wanted=150):
    ring = Ring([1] * stages, {"r": PROMPT, "s": PROMPT[::-1]}, wanted, tells_held=True)
    standby = ring.cast.stand_by(stage)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > tokens for name in ring.prompts))
    ring.cast.until(lambda: any(len(each.held) == 2 for each in standby.of(HoldsEvent)))
    ring.hear()
    return ring, standby


def test_stages_that_stay_compute_nothing_again_however_long_ago_they_spoke():
    ring, standby = under_way(3, 2)
    take_over(ring, 2, standby, [10, 10, 0])
    for each in ring.resumed:
        text = len(PROMPT) + len(ring.tokens[each.request])
        assert min(each.starts[:2]) >= text - 1
        assert each.starts[2] > 0
    assert len(ring.resumed) == 2
    ring.finish()


@settings(max_examples=15, deadline=None)
@given(
    place=st.sampled_from([(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)]),
    tokens=st.integers(1, 60),
    unheard=st.integers(0, 3),
    ages=st.lists(st.integers(0, 30), min_size=3, max_size=3),
)
def test_nothing_that_the_owner_has_not_heard_yet_changes_a_token(place, tokens, unheard, ages):
    ring, standby = under_way(*place, tokens)
    for each in ring.tokens.values():
        del each[len(each) - min(unheard, len(each)) :]
    take_over(ring, place[1], standby, ages)
    ring.finish()


@pytest.mark.parametrize("lost", ["sequence", "outputs"])
def test_a_worker_refuses_to_go_on_from_what_it_no_longer_holds(lost):
    ring, standby = under_way(2, 1)
    first = ring.cast.first
    if lost == "sequence":
        ring.cast.told(first, first.tell(StopGeneration, ring.cast.epoch, "r")).check()
    else:
        first.loop._caches.outputs.clear()
    with pytest.raises(WorkerError, match="cached here"):
        take_over(ring, 1, standby, [3, 30])
    ring.cast.close()


def test_a_worker_says_what_it_holds_only_if_asked_and_only_when_that_changes():
    plain, telling = (Ring([1, 1], {"r": PROMPT}, 5, tells_held=each) for each in (False, True))
    for ring in (plain, telling):
        ring.cast.finish()
        ring.cast.settle()
    said = len(telling.cast.first.of(HoldsEvent))
    telling.tick(5)
    assert len(telling.cast.first.of(HoldsEvent)) == said > 0
    assert not plain.cast.first.of(HoldsEvent)
    for ring in (plain, telling):
        ring.cast.close()


@pytest.mark.parametrize(("stage", "lost"), [(0, 1), (1, 2), (2, 0), (2, 1)])
def test_a_standby_keeps_its_caches_when_another_stage_is_replaced(stage, lost):
    ring, standby = under_way(3, stage, wanted=400)
    ring.cast.standbys.remove(standby)
    ring.recover([lost])
    ring.cast.until(lambda: all(ring.cast.last.tokens(name) for name in ring.prompts))
    standby.model.chunks.clear()
    ring.cast.stand_by(stage, standby, ring.resumed)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 50 for name in ring.prompts))
    ring.hear()
    texts = [[*ring.prompts[name], *tokens] for name, tokens in ring.tokens.items()]
    assert all(any(held == text[: len(held)] for text in texts) for held in standby.model.held.values())
    assert sum(map(len, standby.model.held.values())) - sum(standby.model.chunks) >= 2 * len(PROMPT)
    assert sum(standby.model.chunks) > 50
    take_over(ring, stage, standby, [0, 0, 0])
    ring.finish()


def test_a_worker_that_is_in_no_ring_yet_opens_channels_for_the_next_one():
    ring = Ring([1, 1], {"r": PROMPT}, 100)
    cast, first = ring.cast, ring.cast.first
    new = type(first)(cast.last.a)
    cast.standbys.append(new)
    cast.prepare([new])
    address = new.loop.links.listen((new.backend,), LOOPBACK)[new.backend]
    for_both = {"role": "spare", "rank": 0, "backend": new.backend, "key": bytes(32), "hello": b"next"}
    ends = (
        (first, Neighbour(name="new", address=address, **for_both)),
        (new, Neighbour(name="old", address=b"", **for_both)),
    )
    for seat, id in [(seat, seat.tell(Connect, cast.epoch, (other,), 5.0)) for seat, other in ends]:
        cast.told(seat, id).check()
    assert b"next" in {*first.loop.links.names} & {*new.loop.links.names}
    ring.finish()
    new.loop.links.close()


@pytest.mark.parametrize("stage", [1, 2])
def test_frames_of_the_next_epoch_wait_for_a_worker_that_has_not_heard_of_it_yet(stage):
    ring, standby = under_way(3, stage)
    cast, source = ring.cast, ring.cast.seats[stage - 1]
    old, later = source.loop.links.followers[stage, standby.name], cast.epoch[0] + 1
    old.under(later).send(b"first", b"rows", kind=FrameKind.STEP)
    old.under(later).send(b"second", kind=FrameKind.END)
    for _ in range(5):
        old.channel.fabric.progress()
        standby.loop.tick()
    assert not standby.of(FailureEvent)
    there = standby.loop.links.previous.under(later)
    first = there.poll()
    assert (first.kind, first.meta, bytes(first.payload)) == (FrameKind.STEP, b"first", b"rows")
    assert (there.poll().meta, there.poll()) == (b"second", None)
    cast.close()


def test_a_stage_that_becomes_a_standby_keeps_no_drafts_and_nothing_that_only_some_layers_hold():
    resumed = [peer_pb2.Resumed(request=name, number=number, starts=[9, 8]) for number, name in enumerate("rst")]
    held = [
        peer_pb2.Held(request="r", number=0, positions=10, drafted=[1, 2, 3], epoch=1),
        peer_pb2.Held(request="s", number=1, positions=10, epoch=1, partial=True),
        peer_pb2.Held(request="t", number=2, positions=12, epoch=1),
    ]
    assert [(each.request, each.starts[0]) for each in followed(held, resumed, 2)] == [("r", 7), ("t", 9)]
    assert not followed(held, resumed, 3)


def test_a_worker_that_refused_an_epoch_loses_no_cache_by_that():
    plan = SimpleNamespace(stages=[SimpleNamespace(workers=[SimpleNamespace(key=key)]) for key in "ab"])
    held = {
        key: [peer_pb2.Held(request="r", number=7, positions=50, outputs=50, epoch=e)]
        for key, e in zip("ab", (2, 1), strict=True)
    }
    texts = {"r": [0] * 51}
    assert [list(each.starts) for each in resume(plan, held, texts, refused=2)] == [[50, 50]]
    assert [list(each.starts) for each in resume(plan, held, texts)] == [[50, 0]]


def test_what_is_said_in_the_name_of_a_standby_that_is_not_loaded_counts_for_nothing():
    holdings = Holdings(plan_of([]))
    holdings.take("b/cpu0", peer_pb2.HoldsEvent())
    assert holdings.known(plan_of([SimpleNamespace(name="b/cpu0")]), {}) is None
