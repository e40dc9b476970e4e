"""The step loop, in one process: real channels in memory, a model that notices every mistake."""

from __future__ import annotations

import threading
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from mesh.errors import RequestError, WorkerError, is_fenced
from mesh.protocol.worker import (
    Abort,
    Connect,
    FailureEvent,
    LoadProgressEvent,
    Neighbour,
    Prepare,
    Shutdown,
    StartGeneration,
    StopGeneration,
    WorkerPing,
    WorkerRequest,
)
from mesh.sampling import SamplingParams
from mesh.worker.ring.epochs import IDLE_S
from tests.support.transport.harness import PROCESSES
from tests.support.worker.ring_fakes import EPOCH, Cast, argmax, expected
from transport.collectives import shared_memory, vendor
from transport.collectives.ranks import Group
from transport.collectives.vendor import VendorSums
from transport.place import LOOPBACK

PROMPT = [5, 17, 3, 60, 2]


@pytest.fixture
def cast(request):
    made = []

    def make(*sizes, **options):
        made.append(Cast(list(sizes), **options))
        made[-1].connect()
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.mark.parametrize("stages", [1, 2, 3, 5])
def test_any_number_of_stages_gives_the_same_tokens(cast, stages):
    ring = cast(*[1] * stages)
    ring.start(PROMPT, 20).check()
    assert ring.finish() == expected(PROMPT, 20)
    events = ring.last.tokens()
    assert [event.index for event in events] == list(range(20))
    assert [event.finish_reason for event in events] == [""] * 19 + ["length"]
    assert all(event.epoch == EPOCH for event in events)
    for event in events:
        assert [len(event.timings[part]) for part in ("stages", "links")] == [stages, stages if stages > 1 else 0]


@pytest.mark.parametrize("stages", [1, 3])
def test_a_finished_request_leaves_no_kv_cache_in_any_stage(cast, stages):
    ring = cast(*[1] * stages)
    ring.start(PROMPT, 4).check()
    ring.finish()
    ring.settle()
    assert ring.left() == [set()] * stages


def test_a_long_prompt_goes_through_in_chunks_and_draws_once(cast):
    ring = cast(1, 1, 1)
    prompt = [token % 50 for token in range(1300)]
    ring.start(prompt, 3).check()
    assert ring.finish() == expected(prompt, 3)
    *chunks, one, two = ring.last.model.chunks
    assert sum(chunks) == 1300 and 128 in chunks and max(chunks) <= 512 and (one, two) == (1, 1)


@pytest.mark.parametrize("sizes", [(1,), (1, 1, 1)])
def test_pooling_requests_share_the_ring_with_a_generation_and_use_no_cached_prefix(cast, sizes):
    ring = cast(*sizes)
    prompt = [token % 50 + 1 for token in range(700)]
    ring.start(prompt, 3).check()
    ring.finish()
    ring.start(PROMPT, 20, request="text").check()
    wanted = {"mean": np.mean(prompt), "cls": prompt[0], "last": prompt[-1]}
    for pooling in wanted:
        request = WorkerRequest(pooling, tuple(prompt), len(prompt), 1, SamplingParams(pooling=pooling).pack())
        ring.told(ring.first, ring.first.tell(StartGeneration, ring.epoch, request)).check()
    for pooling, value in wanted.items():
        ring.finish(pooling)
        (event,) = ring.last.tokens(pooling)
        assert np.frombuffer(event.output, "<f4")[0] == pytest.approx(value)
    assert ring.finish("text") == expected(PROMPT, 20)
    ring.settle()
    assert not any(ring.left())


def test_several_requests_share_the_ring(cast):
    ring = cast(1, 1)
    for number in range(5):
        ring.start([number + 1, 9], 12, request=f"r{number}").check()
    for number in range(5):
        assert ring.finish(f"r{number}") == expected([number + 1, 9], 12)


def test_a_request_resumed_with_its_tokens_continues_at_the_next_index(cast):
    whole = expected(PROMPT, 10)
    indices = []

    def sample(logits, params, index, history):
        indices.append((params.seed, index))
        return argmax(logits)

    ring = cast(1, 1, sample=sample)
    ring.start(PROMPT, 10, done=whole[:6], seed=11).check()
    assert ring.finish() == whole[6:]
    assert indices == [(11, index) for index in range(6, 10)]


def test_every_stage_knows_how_much_of_a_resumed_request_is_its_prompt(cast):
    whole = expected(PROMPT, 10)
    ring = cast(1, 1, 1)
    ring.start(PROMPT, 10, done=whole[:6]).check()
    ring.finish()
    assert [seat.model.prompts for seat in ring.seats] == [[len(PROMPT)]] * 3


def test_an_end_of_sequence_token_ends_the_request(cast):
    ring = cast(1, 1)
    whole = expected(PROMPT, 10)
    ring.start(PROMPT, 10, stop_tokens=(whole[3],)).check()
    assert ring.finish() == whole[: whole.index(whole[3]) + 1]
    assert ring.last.tokens()[-1].finish_reason == "stop"


def test_a_full_context_ends_the_request(cast):
    ring = cast(1, 1, context=9)
    ring.start(PROMPT, 100).check()
    assert len(ring.finish()) == 4
    assert ring.last.tokens()[-1].finish_reason == "length"


def test_a_stopped_request_ends_everywhere_and_the_others_go_on(cast):
    ring = cast(1, 1, 1)
    ring.start(PROMPT, 3000, request="long").check()
    ring.start(PROMPT, 30, request="r").check()
    ring.until(lambda: len(ring.last.tokens("long")) > 3)
    ring.told(ring.first, ring.first.tell(StopGeneration, EPOCH, "long")).check()
    assert ring.finish() == expected(PROMPT, 30)
    ring.settle()
    assert ring.left() == [set()] * 3
    assert len(ring.last.tokens("long")) < 100
    ring.told(ring.first, ring.first.tell(StopGeneration, EPOCH, "long")).check()


def test_a_request_that_cannot_be_served_is_refused_with_its_reason(cast):
    ring = cast(1, 1, context=16)
    with pytest.raises(RequestError, match="context of 16"):
        ring.start(list(range(16)), 5).check()
    other = ring.seats[1]
    with pytest.raises(WorkerError, match="first stage"):
        ring.told(other, other.tell(StartGeneration, EPOCH, WorkerRequest("r", (1,), 1, 5))).check()


def test_loading_reports_progress_and_answers_pings(cast):
    ring = cast(1)
    assert [event.loaded_bytes for event in ring.first.of(LoadProgressEvent)] == [0, 1000]
    assert ring.told(ring.first, ring.first.tell(WorkerPing)).check()["epoch"] == list(EPOCH)


def test_an_older_epoch_is_refused_whatever_it_asks(cast):
    ring = cast(1, 1)
    old = (0, "zzz")
    seat = ring.first
    for tell in (
        (Prepare, old, seat.a.to_dict(), ("memory",), LOOPBACK),
        (Connect, old, (), 1.0),
        (StartGeneration, old, WorkerRequest("r", (1,), 1, 5)),
        (StopGeneration, old, "r"),
        (Abort, old),
        (Shutdown, old),
    ):
        with pytest.raises(WorkerError, match="is over") as refusal:
            ring.told(seat, seat.tell(*tell)).check()
        assert is_fenced(refusal.value)
    ring.start(PROMPT, 5).check()
    assert ring.finish() == expected(PROMPT, 5)
    assert not seat.loop.ended


def test_a_newer_epoch_ends_what_is_in_flight_and_keeps_the_weights(cast):
    ring = cast(1, 1)
    ring.start(PROMPT, 3000).check()
    ring.until(lambda: len(ring.last.tokens()) > 5)
    so_far = [event.token for event in ring.last.tokens()]
    ring.epoch = (2, "a")
    ring.connect()
    for seat in ring.seats:
        seat.events.clear()
    assert [seat.model.loads for seat in ring.seats] == [1, 1]
    assert [seat.model.held for seat in ring.seats] == [{}, {}]
    ring.start(PROMPT, len(so_far) + 5, done=so_far).check()
    assert so_far + ring.finish() == expected(PROMPT, len(so_far) + 5)
    assert {event.epoch for event in ring.last.tokens()} == {(2, "a")}


def test_a_worker_that_has_forgotten_its_epoch_obeys_an_older_one_and_keeps_the_weights(cast):
    ring = cast(1, 1)
    ring.start(PROMPT, 3000).check()
    ring.until(lambda: len(ring.last.tokens()) > 5)
    for seat in ring.seats:
        ring.told(seat, seat.tell(Abort, ring.epoch, False, True)).check()
    ring.epoch = (ring.epoch[0], "")
    ring.connect()
    for seat in ring.seats:
        seat.events.clear()
    assert [(seat.model.loads, seat.model.held) for seat in ring.seats] == [(1, {}), (1, {})]
    ring.start(PROMPT, 5).check()
    assert ring.finish() == expected(PROMPT, 5)


def test_a_draft_model_beside_the_first_stage_changes_no_token_and_stays_through_a_recovery():
    ring = Cast([1, 1])
    first = ring.first
    first.a = replace(first.a, draft=replace(first.a, model="small", stages=1, memory_bytes=0))
    for epoch in ((1, "owner"), (2, "owner")):
        ring.epoch = epoch
        ring.connect()
        ring.start(PROMPT, 200, request=f"r{epoch[0]}").check()
        assert ring.finish(f"r{epoch[0]}") == expected(PROMPT, 200)
    assert [a.model for a in first.loaded] == ["small", "fake"]
    assert all(a.draft is None for a in first.loaded)
    ring.close()


def test_a_draft_model_stays_loaded_through_a_recovery():
    ring = Cast([1, 1])
    first = ring.first
    first.a = replace(first.a, draft=first.a.changed(model="small", stages=1, memory_bytes=0))
    ring.connect()
    ring.start(PROMPT, 50).check()
    assert ring.finish() == expected(PROMPT, 50)
    ring.settle()
    ring.epoch = (EPOCH[0] + 1, EPOCH[1])
    ring.connect()
    assert [a.model for a in first.loaded] == ["small", "fake"]
    ring.close()


def test_a_request_needs_a_connected_ring(cast):
    ring = cast(1)
    ring.told(ring.first, ring.first.tell(Abort, EPOCH)).check()
    with pytest.raises(WorkerError, match="not connected"):
        ring.start(PROMPT, 5).check()
    with pytest.raises(WorkerError, match="nothing is prepared under epoch 3"):
        ring.told(ring.first, ring.first.tell(Connect, (3, ""), (), 1.0)).check()


def test_neighbours_that_do_not_fit_the_assignment_are_refused(cast):
    ring = cast(1, 1)
    stray = Neighbour("shard", 1, "x", "memory", b"", bytes(32), b"h")
    with pytest.raises(WorkerError, match="needs the neighbours"):
        ring.told(ring.first, ring.first.tell(Connect, EPOCH, (stray,), 1.0)).check()


def test_a_neighbour_that_never_answers_is_named_after_the_deadline():
    ring = Cast([1, 1])
    ends = ring.neighbours(ring.prepare())
    seat = ring.first
    id = seat.tell(Connect, EPOCH, tuple(ends[seat.name]), 0.05)
    ring.seats = [seat]
    ring.told(seat, id)
    assert "site1/0" in seat.reply(id).message and seat.reply(id).code == "deadline"
    ring.close()


@pytest.mark.parametrize("backend", PROCESSES)
def test_a_worker_listens_anew_only_after_a_channel_over_ucx_has_failed_to_open(cast, backend):
    ring = cast(1, 1, backend=backend)
    seat, absent = ring.seats
    addresses = ring.prepare()
    assert ring.prepare() == addresses
    ring.epoch = (2, "")
    ring.prepare()
    never = Neighbour("previous", 0, absent.name, backend, b"", bytes(32), b"never")
    neighbours = (never, replace(never, role="next", hello=b"nor"))
    assert ring.told(seat, seat.tell(Connect, ring.epoch, neighbours, 0.05)).code == "deadline"
    ring.epoch = (3, "")
    renewed = ring.prepare()
    assert (renewed[seat.name] != addresses[seat.name]) == (backend == "ucx")
    assert renewed[absent.name] == addresses[absent.name]
    ring.connect()
    ring.start(PROMPT, 10).check()
    assert ring.finish() == expected(PROMPT, 10)
    assert ring.prepare() == renewed


def test_a_worker_whose_ring_broke_sleeps_although_a_delayed_frame_is_due(monkeypatch):
    def wait(timeout_s):
        waits.append(timeout_s)
        loop.ended = len(waits) == 3

    ring, waits, now_ns = Cast([1, 1]), [], 0
    for seat in ring.seats:
        monkeypatch.setattr(seat.loop.links, "_clock_ns", lambda: now_ns)
    ends, loop = ring.neighbours(ring.prepare()), ring.last.loop
    far = {name: tuple(replace(each, delay_s=0.01) for each in end) for name, end in ends.items()}
    for seat, id in [(seat, seat.tell(Connect, EPOCH, far[seat.name], 5.0)) for seat in ring.seats]:
        ring.told(seat, id).check()
    ring.start(PROMPT, 5).check()
    ring.until(lambda: loop.links.previous.channel.due_s)
    ring.first.loop.links.previous.channel.abort()
    ring.until(lambda: ring.last.of(FailureEvent))
    now_ns += 10**9
    monkeypatch.setattr(loop.links.previous.channel.fabric.inner, "wait", wait)
    loop.run()
    assert waits == [0, IDLE_S, IDLE_S]
    ring.close()


def test_a_dead_neighbour_is_accused_once_and_the_survivors_serve_the_next_epoch(cast):
    ring = cast(1, 1, 1)
    ring.start(PROMPT, 3000).check()
    ring.until(lambda: len(ring.last.tokens()) > 3)
    dead = ring.seats.pop(1)
    for channel in dead.loop.links.channels:
        channel.abort()
    ring.until(lambda: all(seat.of(FailureEvent) for seat in ring.seats))
    ring.settle()
    for seat in ring.seats:
        (failure,) = seat.of(FailureEvent)
        assert (failure.neighbour, failure.fatal, failure.epoch) == ("site1/0", False, EPOCH)
    with pytest.raises(WorkerError, match="broken"):
        ring.start(PROMPT, 5, request="other").check()
    ring.epoch = (2, "")
    replacement = Cast([1, 1, 1]).seats[1]
    ring.seats.insert(1, replacement)
    ring.connect()
    ring.start(PROMPT, 10, request="again").check()
    assert ring.finish("again") == expected(PROMPT, 10)
    dead.loop.links.close()


def failed(seat, request="r"):
    return [event for event in seat.of(FailureEvent) if event.request == request]


@pytest.mark.parametrize(("stages", "at"), [(1, 0), (2, 0), (2, 1), (3, 1), (3, 2)])
def test_a_step_that_fails_ends_its_request_at_the_first_lead_and_nothing_else(cast, stages, at):
    ring = cast(*[1] * stages)
    ring.start(PROMPT, 40, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    model = ring.seats[at].model
    model.poison, model.raises = 89, ValueError("a family\nwith a fault")
    ring.start([1, 2, 89, 4], 5).check()
    ring.until(lambda: failed(ring.first))
    (failure,) = failed(ring.first)
    assert failure.reason == (
        f"stage {at + 1} of {stages}, layers {at}:{at + 1}, position 0: ValueError: a family with a fault"
    )
    assert not failure.fatal and failure.epoch == EPOCH
    model.poison = -1
    assert ring.finish("other") == expected(PROMPT, 40)
    ring.start(PROMPT, 5, request="next").check()
    assert ring.finish("next") == expected(PROMPT, 5)
    ring.settle()
    assert ring.left() == [set()] * stages
    assert sum(len(seat.of(FailureEvent)) for seat in ring.seats) == 1


def test_a_long_prompt_that_fails_on_its_way_ends_once_however_many_of_its_chunks_follow(cast):
    ring = cast(1, 1, 1)
    model = ring.seats[1].model
    model.poison, model.raises = 89, MemoryError()
    ring.start([89] + [1] * 3000, 5).check()
    ring.until(lambda: failed(ring.first))
    ring.settle()
    (failure,) = [event for seat in ring.seats for event in seat.of(FailureEvent)]
    assert "out of memory" in failure.reason
    assert ring.left() == [set()] * 3
    assert [seat.loop._ring._stage.failed for seat in ring.seats] == [set()] * 3


@pytest.mark.parametrize("stages", [1, 2])
def test_a_token_that_cannot_be_drawn_ends_its_request(cast, stages):
    def sample(logits, params, index, history):
        if params.seed == 13:
            raise RequestError("no finite logits")
        return argmax(logits)

    ring = cast(*[1] * stages, sample=sample)
    ring.start(PROMPT, 20, request="other").check()
    ring.start(PROMPT, 5, seed=13).check()
    ring.until(lambda: failed(ring.first))
    assert failed(ring.first)[0].reason.endswith("no finite logits")
    assert ring.finish("other") == expected(PROMPT, 20)
    ring.settle()
    assert ring.left() == [set()] * stages


def test_numbers_that_are_not_finite_end_their_request_before_a_code_hides_them(cast):
    ring = cast(1, 1)
    ring.first.model.nan = PROMPT[2]
    ring.start(PROMPT, 5).check()
    ring.until(lambda: failed(ring.first))
    assert "not finite" in failed(ring.first)[0].reason
    assert not ring.last.model.chunks


def test_a_device_that_computes_nothing_any_more_breaks_the_ring_and_blames_nobody_else(cast):
    ring = cast(1, 1)
    ring.seats[1].model.poison, ring.seats[1].model.raises = 60, RuntimeError("CUDA error: unspecified\nlaunch failure")
    ring.start(PROMPT, 5).check()
    ring.until(lambda: ring.seats[1].of(FailureEvent))
    ring.settle()
    (failure,) = ring.seats[1].of(FailureEvent)
    assert (failure.neighbour, failure.request, failure.fatal) == ("", "", False)
    assert failure.reason == "RuntimeError: CUDA error: unspecified launch failure"
    assert not ring.first.of(FailureEvent)
    assert ring.seats[1].loop.ended and not ring.first.loop.ended  # only a new process gets the device back


@pytest.mark.parametrize(
    ("prompt", "options", "words"),
    [
        ([1, 97], {}, "no embedding for token id 97, only for 0 to 96"),
        ([-1], {}, "no embedding for token id -1"),
        ([1], {"temperature": float("nan")}, "temperature must be a number"),
        ([1], {"temperature": float("inf")}, "temperature must be a number"),
        ([1], {"temperature": -1.0}, "temperature must lie"),
        ([1], {"top_p": 0.0}, "top_p must lie"),
        ([1], {"top_k": -1}, "top_k must lie"),
    ],
)
def test_what_no_step_could_serve_is_refused_before_the_first(cast, prompt, options, words):
    ring = cast(1)
    with pytest.raises(RequestError, match=words):
        ring.start(prompt, 5, **options).check()
    assert not ring.first.model.chunks


def test_activations_that_do_not_continue_what_is_held_break_the_ring(cast):
    ring = cast(1, 1)
    ring.start(PROMPT, 3000).check()
    ring.until(lambda: len(ring.last.tokens()) > 2)
    (number,) = ring.last.model.held
    ring.last.loop._caches._filled[number] -= 1
    ring.until(lambda: ring.last.of(FailureEvent))
    (failure,) = ring.last.of(FailureEvent)
    assert failure.neighbour == "site0/0" and "arrived where" in failure.reason


def test_released_it_ends(cast):
    ring = cast(1)
    ring.told(ring.first, ring.first.tell(Shutdown, EPOCH)).check()
    assert ring.first.loop.ended


class TestShards:
    """Stages of several shards: collectives wait for each other, so every step loop has a thread."""

    @pytest.fixture
    def running(self):
        casts, threads = [], []

        def make(*sizes, on_gpus=False):
            ring = Cast(list(sizes), backend="tcp")
            for seat in ring.seats:
                seat.a = replace(seat.a, all_on_gpus=on_gpus and seat.a.size > 1)
            ring.threaded = True
            casts.append(ring)
            for seat in ring.seats:
                threads.append(threading.Thread(target=seat.loop.run, daemon=True))
                threads[-1].start()
            ring.connect()
            return ring

        yield make
        for ring in casts:
            for seat in ring.seats:
                seat.tell(Shutdown, (99, ""))
        for thread in threads:
            thread.join(5)
            assert not thread.is_alive()

    @pytest.mark.parametrize("sizes", [(2,), (3,), (2, 1), (1, 2), (2, 2)])
    def test_any_mix_of_stages_and_shards_gives_the_same_tokens(self, running, sizes):
        ring = running(*sizes)
        ring.start(PROMPT, 8).check()
        ring.start([4, 4], 8, request="other").check()
        assert ring.finish() == expected(PROMPT, 8)
        assert ring.finish("other") == expected([4, 4], 8)
        ring.until(lambda: not any(ring.left()))

    @pytest.fixture
    def nccl(self, monkeypatch):
        """gloo stands in for NCCL. The ranks that have joined a process group, and the sums that went through one."""
        seen, joining, summing = SimpleNamespace(joined=[], sums=[]), VendorSums.join, VendorSums.all_reduce_
        monkeypatch.setitem(Group.__init__.__kwdefaults__, "vendor", lambda device: "gloo")
        monkeypatch.setattr(shared_memory, "available", lambda: False)
        monkeypatch.setattr(
            VendorSums, "join", lambda sums, *rest: joining(sums, *rest) or seen.joined.append(sums.rank)
        )
        monkeypatch.setattr(VendorSums, "all_reduce_", lambda *given: seen.sums.append(1) or summing(*given))
        return seen

    def test_gpus_set_nccl_up_before_the_first_request_of_each_epoch(self, nccl, running):
        ring = running(2, 1, on_gpus=True)
        for epoch in (1, 2):
            ring.until(lambda: sorted(nccl.joined) == [0, 1])
            nccl.joined.clear()
            nccl.sums.clear()
            ring.start(PROMPT, 8, request=f"r{epoch}").check()
            assert ring.finish(f"r{epoch}") == expected(PROMPT, 8)
            assert nccl.sums and not nccl.joined
            if epoch == 1:
                ring.epoch = (2, "owner")
                ring.connect()

    @pytest.mark.parametrize("failing", [{0, 1}, {1}], ids=["all", "one"])
    def test_gpus_whose_nccl_fails_say_so_before_any_request_and_sum_through_the_host(
        self, nccl, running, monkeypatch, failing
    ):
        def join(sums, path, real=vendor._process_group):
            if sums.rank in failing:
                raise RuntimeError("no space left in /dev/shm")
            return real(sums, path)

        lines = []
        monkeypatch.setattr(vendor, "_process_group", join)
        monkeypatch.setattr("mesh.worker.ring.group.tell", lines.append)
        ring = running(2, on_gpus=True)
        ring.until(lambda: len(lines) == 2)
        assert any("no space left in /dev/shm" in line for line in lines)
        ring.start(PROMPT, 8).check()
        assert ring.finish() == expected(PROMPT, 8)
        assert len(lines) == 2 and not nccl.sums

    def test_shards_go_on_from_what_they_hold_under_the_next_epoch(self, running):
        ring, prompt = running(2, 1), PROMPT * 20
        ring.start(prompt, 3000).check()
        ring.until(lambda: len(ring.last.tokens()) > 10)
        so_far = [event.token for event in ring.last.tokens()]
        ring.epoch = (2, "owner")
        (resumed,) = ring.connect({"r": [*prompt, *so_far]})
        assert min(resumed.starts) >= len(prompt)
        for seat in ring.seats:
            seat.events.clear()
            seat.model.chunks.clear()
        ring.start(prompt, len(so_far) + 8, done=so_far).check()
        assert so_far + ring.finish() == expected(prompt, len(so_far) + 8)
        assert all(sum(seat.model.chunks) < len(prompt) for seat in ring.seats)

    def test_the_death_of_a_shard_is_noticed_by_its_stage(self, running):
        ring = running(2, 1)
        dead = ring.seats.pop(1)
        dead.tell(Shutdown, EPOCH)
        ring.until(lambda: ring.first.of(FailureEvent))
        assert ring.first.of(FailureEvent)[0].neighbour == "site0/1"
        assert not ring.seats[1].of(FailureEvent)

    @pytest.mark.parametrize("sizes", [(2,), (3,), (2, 1), (1, 2), (1, 3, 1)])
    @pytest.mark.parametrize("rank", [0, 1])
    def test_a_shard_that_fails_in_the_middle_of_a_step_ends_that_request_alone(self, running, sizes, rank):
        ring = running(*sizes)
        stage = next(stage for stage, size in enumerate(sizes) if size > 1)
        model = next(seat.model for seat in ring.seats if (seat.a.stage, seat.a.rank) == (stage, rank))
        model.poison, model.raises = 89, MemoryError()
        ring.start(PROMPT, 60, request="other").check()
        ring.start([89, *range(80)] * 20, 5).check()
        ring.until(lambda: failed(ring.first))
        (failure,) = failed(ring.first)
        assert f"stage {stage + 1} of {len(sizes)}, shard {rank + 1} of {sizes[stage]}" in failure.reason
        assert "out of memory" in failure.reason
        assert ring.finish("other") == expected(PROMPT, 60)
        ring.until(lambda: not any(ring.left()))
        assert sum(len(seat.of(FailureEvent)) for seat in ring.seats) == 1

    def test_a_newer_epoch_gets_a_shard_out_of_a_collective_that_nobody_else_joins(self, running):
        ring = running(2)
        stuck, released = threading.Event(), threading.Event()
        other = ring.seats[1]

        def hang(*args, **options):
            stuck.set()
            released.wait(60)
            raise ValueError("late")

        other.model.forward = hang
        ring.start(PROMPT, 5).check()
        stuck.wait(5)
        ring.epoch = (2, "")
        id = ring.first.tell(Prepare, (2, ""), ring.first.a.to_dict(), ("tcp",), LOOPBACK)
        try:
            ring.told(ring.first, id).check()  # while the other still hangs
            assert not ring.first.of(FailureEvent)
        finally:
            released.set()
