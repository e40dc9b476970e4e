"""The control messages and the frames of the ring: what goes in comes out, and nonsense is refused in words."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.errors import RequestError, WorkerError
from mesh.protocol.images import PromptImage
from mesh.protocol.serialization import Decoder, encode
from mesh.protocol.work import StepShape, TimedSteps
from mesh.protocol.worker import (
    Abort,
    AliveEvent,
    CommandReply,
    Connect,
    FailureEvent,
    LoadProgressEvent,
    Neighbour,
    Prepare,
    ProtocolError,
    Shutdown,
    StartGeneration,
    StopGeneration,
    TokenEvent,
    WorkerPing,
    WorkerRequest,
)
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import EndFrame, FailureFrame, Fork, ResultFrame, SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.timing import StageTimes
from tests.support.fuzzing import nearly
from transport.place import BindAddress

ids = st.integers(0, 2**32)
timed_steps = st.builds(TimedSteps, st.builds(StepShape, ids, ids, ids, ids, ids), ids, st.floats(0, 9))
epochs = st.tuples(st.integers(0, 2**63), st.text(max_size=8))
tokens = st.lists(st.integers(0, 2**31), max_size=20).map(tuple)
requests = st.builds(
    WorkerRequest, st.text(max_size=9), tokens, ids, ids, st.binary(max_size=9),
    tokens,
)  # fmt: skip
neighbours = st.builds(
    Neighbour, st.sampled_from(["next", "previous", "shard"]), st.integers(0, 99), st.text(max_size=9), st.just("tcp"),
    st.binary(max_size=40), st.binary(min_size=32, max_size=32), st.binary(max_size=40), st.booleans(), st.floats(0, 1),
)  # fmt: skip
commands = st.one_of(
    st.builds(
        Prepare,
        ids,
        epochs,
        st.just({"job": "j", "kv_heads": [0, 1]}),
        st.just(("tcp", "ucx")),
        st.just(BindAddress("::1")),
    ),
    st.builds(Connect, ids, epochs, st.lists(neighbours, max_size=3).map(tuple), st.floats(0, 99)),
    st.builds(StartGeneration, ids, epochs, requests),
    st.builds(StopGeneration, ids, epochs, st.text(max_size=9)),
    st.builds(Abort, ids, epochs),
    st.builds(Shutdown, ids, epochs),
    st.builds(WorkerPing, ids),
)
events = st.one_of(
    st.builds(CommandReply, ids, st.text(max_size=9), st.text(max_size=9), st.just({"addresses": {"tcp": b"a"}})),
    st.builds(LoadProgressEvent, ids, ids, ids),
    st.builds(TokenEvent, epochs, st.text(max_size=9), ids, ids, st.just("stop"), st.just({"compute_s": 0.5})),
    st.builds(FailureEvent, epochs, st.text(max_size=9), st.text(max_size=9), st.booleans()),
    st.builds(AliveEvent, epochs, ids, st.tuples(timed_steps)),
)


def in_pieces(decoder: Decoder, data: bytes, size: int) -> list:
    return [message for start in range(0, len(data), size) for message in decoder.feed(data[start : start + size])]


@given(st.lists(commands, max_size=4), st.integers(1, 50))
def test_commands_arrive_as_they_were_sent_however_the_pipe_cuts_them(sent, size):
    assert in_pieces(Decoder.commands(), b"".join(encode(command) for command in sent), size) == sent


@given(st.lists(events, max_size=4), st.integers(1, 50))
def test_events_arrive_as_they_were_sent_however_the_pipe_cuts_them(sent, size):
    assert in_pieces(Decoder.events(), b"".join(encode(event) for event in sent), size) == sent


@given(st.binary(max_size=60) | commands.flatmap(lambda command: nearly(encode(command)[4:])))
def test_bytes_that_nobody_sends_are_a_protocol_error_or_wait_for_more(data):
    try:
        Decoder.commands().feed(len(data).to_bytes(4, "big") + data)
    except ProtocolError:
        pass


def test_a_length_that_would_fill_the_memory_is_refused_before_it_arrives():
    with pytest.raises(ProtocolError, match="announced"):
        Decoder.events().feed(b"\xff\xff\xff\xff")


def test_a_reply_raises_the_error_that_the_worker_met():
    assert CommandReply(1, body={"a": 1}).check() == {"a": 1}
    with pytest.raises(RequestError, match="too long"):
        CommandReply.of_error(1, RequestError("too long")).check()
    with pytest.raises(WorkerError, match="odd"):
        CommandReply(1, "unheard-of", "odd").check()


def test_a_resumed_request_counts_from_the_end_of_its_prompt():
    assert WorkerRequest("r", (1, 2, 3, 4, 5), 3, 9).index == 2


images = st.sampled_from([(), (PromptImage(2, 8, 3), PromptImage(9, 11, 0, True))])
adapters = st.sampled_from([(), ((0, 1.0), (2, 0.5))])
parts = st.builds(
    BatchSlice, ids, ids, st.integers(1, 99), st.just(1), ids, ids, st.just(False), images, adapters, st.just(0)
)
samplings = st.builds(
    SamplingSetup, ids, st.text(max_size=5), ids, ids, st.binary(max_size=5), st.lists(ids, max_size=3), ids,
    st.lists(ids, max_size=3),
)  # fmt: skip
figure = st.floats(0, 9)


@given(
    st.builds(
        StepFrame, st.lists(parts, min_size=1, max_size=4), st.lists(samplings, max_size=2), st.just([]),
        st.lists(st.builds(Fork, ids, ids, ids, st.booleans()), max_size=2), st.just([]),
        st.lists(st.builds(StageTimes, *[figure] * 4), max_size=2), *[figure] * 3, ids, ids,
        st.sampled_from([[], [0.1, 0.01]]), load=st.none(), window_gap_s=figure,
        users=st.lists(st.tuples(ids, st.text(max_size=5)), max_size=2),
    )
)  # fmt: skip
def test_steps_arrive_as_they_were_sent(step):
    assert StepFrame.decode(step.encode()) == step
    drafted = StepFrame([BatchSlice(1, 5, 3, 3), BatchSlice(2, 9, 1, 1)], drafts=[[7, 8], []], waits=[0.5, 0.0])
    assert StepFrame.decode(drafted.encode()) == drafted


def test_a_step_pools_all_of_its_slices_or_none():
    pooled = StepFrame([BatchSlice(1, 0, 3, pooled=True)])
    assert StepFrame.decode(pooled.encode()) == pooled
    with pytest.raises(ProtocolError, match="mixes pooling and sampling"):
        StepFrame.decode(StepFrame([*pooled.parts, BatchSlice(2, 9, 1, 1)]).encode())


def test_small_frames_arrive_as_they_were_sent():
    result = ResultFrame([SampledTokens(1, 2, [3, 4], "stop"), SampledTokens(7)], 0.5, 12.0)
    assert ResultFrame.decode(result.encode()) == result
    assert EndFrame.decode(EndFrame(7).encode()) == EndFrame(7)
    assert FailureFrame.decode(FailureFrame([7], "out of memory").encode()) == FailureFrame([7], "out of memory")


GOOD = [1, 0, 4, 1, 9, 3]


@pytest.mark.parametrize(
    "fields",
    [
        [],
        [1, 2, 3],
        [[]],
        [[[-1, *GOOD[1:]]]],
        [[["1", *GOOD[1:]]]],
        [[[1, -1, 4]]],
        [[[1, 0, 0]]],
        [[[1, 0, 1, 2]]],
        [[[1, 0, 1 << 40]]],
        [[GOOD] * 129],
        [[[*GOOD, False, [[5, 5, 0, False]]]]],
        [[[*GOOD, False, [[1, 5, 0, False], [4, 6, 0, False]]]]],
        [[[*GOOD, False, 7]]],
        [[GOOD], [["r"]]],
        [[GOOD], [], [[1, 2, 3, 4, 5]]],
        [[GOOD], [], [[1], []]],
        [[GOOD], [], [["a"]]],
        [[GOOD], [], [], [[1]]],
        [[GOOD], [], [], [], [0.5, 0.5]],
        [[GOOD], [], [], [], [], [[0.5, 0.5, "a", 0.5]]],
        [[GOOD], [], [], [], [], [], float("nan")],
        [[GOOD], [], [], [], [], [], 0.0, float("inf")],
        {"number": 1},
    ],
)
def test_a_step_out_of_bounds_is_refused(fields):
    assert StepFrame.decode(msgpack.packb([[GOOD]])).parts == [BatchSlice(*GOOD)]
    with pytest.raises(ProtocolError):
        StepFrame.decode(msgpack.packb(fields))


@given(
    st.binary(max_size=40)
    | nearly(
        StepFrame([BatchSlice(1, 5, 3, 3)]).encode(),
        ResultFrame([SampledTokens(1, 2, [3, 4], "stop")], 0.5, 12.0).encode(),
        EndFrame(7).encode(),
        FailureFrame([7], "out of memory").encode(),
    )
)
def test_frames_of_random_bytes_never_raise_anything_but_a_protocol_error(meta):
    for kind in (StepFrame, ResultFrame, EndFrame, FailureFrame):
        try:
            kind.decode(meta)
        except ProtocolError:
            pass
