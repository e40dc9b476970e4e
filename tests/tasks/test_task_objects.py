"""What users keep at a site: whole or not at all, theirs alone, and never sent where it has to stay."""

import hashlib
import os
import pickle

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.errors import NotAllowed, RequestError
from mesh.tasks.client.pickling import arguments
from mesh.tasks.client.work import Ref
from mesh.tasks.daemon.objects import KEPT_S, Objects
from mesh.tasks.folders import end_of
from mesh.tasks.messages import (
    PIECE_BYTES,
    Needs,
    Settings,
    Task,
    TaskBatch,
    TaskEnd,
    TaskOrder,
    pack,
    read_batch,
    read_outcomes,
)
from mesh.tasks.worker import TaskRunner
from tests.support.fuzzing import nearly


@pytest.fixture
def objects(tmp_path):
    now = [0.0]
    kept = Objects(tmp_path, 4 * PIECE_BYTES, lambda: now[0])
    kept.now = now
    return kept


def put(objects, data, user="alice", *, stays=False):
    digest = hashlib.sha256(data).digest()
    for offset in range(0, len(data), PIECE_BYTES):
        objects.write(user, digest, len(data), offset, data[offset : offset + PIECE_BYTES], stays=stays)
    return digest


def got(objects, digest, user="alice"):
    return b"".join(data for _, data in objects.pieces(user, digest))


def test_an_object_comes_back_as_it_was_and_to_its_user_alone(objects):
    data = bytes(range(256)) * 5000
    digest = put(objects, data)
    assert got(objects, digest) == data
    with pytest.raises(RequestError, match=r"no object .* of bob is here"):
        got(objects, digest, "bob")


def test_what_has_to_stay_is_sent_to_nobody_though_it_was_put_again_as_movable(objects):
    digest = put(objects, b"secret", stays=True)
    assert put(objects, b"secret") == digest
    with pytest.raises(NotAllowed, match="may not leave its site"):
        got(objects, digest)


def test_pieces_out_of_turn_and_damaged_objects_are_refused(objects):
    digest = hashlib.sha256(b"abc").digest()
    with pytest.raises(RequestError, match="out of order"):
        objects.write("alice", digest, 3, 1, b"bc", stays=False)
    with pytest.raises(RequestError, match="damaged"):
        objects.write("alice", digest, 3, 0, b"abd", stays=False)
    with pytest.raises(RequestError, match="this site keeps 4 MiB"):
        objects.write("alice", digest, 5 * PIECE_BYTES, 0, b"abc", stays=False)
    assert not objects.has("alice", digest) and put(objects, b"abc") == digest


def test_what_something_else_writes_counts_when_it_is_whole(objects):
    digest = hashlib.sha256(b"abc").digest()
    with pytest.raises(RequestError, match="damaged"), objects.arriving("alice", digest, 3) as path:
        path.write_bytes(b"abd")
        raise RequestError("damaged")
    assert not objects.has("alice", digest) and list(objects.of("alice").iterdir()) == []
    with objects.arriving("alice", digest, 3) as path:
        path.write_bytes(b"abc")
    assert got(objects, digest) == b"abc"
    with pytest.raises(RequestError, match="this site keeps 4 MiB"), objects.arriving("alice", digest, 1 << 30):
        pass


def test_the_least_recently_used_goes_when_the_disk_is_short_or_after_a_day(objects):
    first, second = put(objects, b"1" * 2 * PIECE_BYTES), put(objects, b"2" * 2 * PIECE_BYTES)
    assert objects.has("alice", first)
    third = put(objects, b"3" * PIECE_BYTES)
    assert [objects.has("alice", each) for each in (first, second, third)] == [True, False, True]
    objects.now[0] = KEPT_S + 1
    objects.sweep()
    assert not objects.has("alice", first) and not list(objects.of("alice").iterdir())


def test_who_fills_the_disk_loses_the_own_objects_first(objects):
    first = put(objects, b"1" * PIECE_BYTES, "bob")
    flood = [put(objects, bytes([at]) * PIECE_BYTES) for at in range(5)]
    assert objects.has("bob", first) and [objects.has("alice", each) for each in flood] == [False] * 2 + [True] * 3
    objects.write("alice", b"a" * 32, 3 * PIECE_BYTES, 0, b"x", stays=False)
    with pytest.raises(RequestError, match="5 MiB do not fit: this site keeps 4 MiB"):
        objects.write("alice", b"b" * 32, 2 * PIECE_BYTES, 0, b"x", stays=False)


def test_a_result_that_two_tasks_made_stays_until_both_are_done_with_it(objects, tmp_path):
    digest = hashlib.sha256(b"same").digest()
    for name in "ab":
        (tmp_path / name).write_bytes(b"same")
        objects.adopt("alice", digest, tmp_path / name, stays=False)
    objects.free("alice", [digest])
    assert got(objects, digest) == b"same"
    objects.free("alice", [digest])
    assert not objects.has("alice", digest)


def test_a_link_in_place_of_a_result_or_of_what_was_printed_shows_nothing(objects, tmp_path):
    """A task may put anything into its folder, and the peer may read more than the task."""
    secret, own = tmp_path / "key.pem", tmp_path / "own"
    secret.write_text("private")
    own.symlink_to(secret)
    assert end_of(own, 100) == b""
    with pytest.raises(OSError, match="a result must be a file"):
        objects.adopt("alice", b"d" * 32, own, stays=False)
    assert not objects.has("alice", b"d" * 32) and list(objects.of("alice").iterdir()) == []
    os.mkfifo(own)
    assert end_of(own, 100) == b""
    assert end_of(secret, 3) == b"ate"


TASK = Task(1, "f", b"f" * 32, b"x", [[b"d" * 32, "ams"], "scans", b"inline"], Needs())
plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(max_size=40) | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.binary(max_size=33) | st.text(), inner, max_size=3),
    max_leaves=20,
)
outcomes = st.tuples(
    st.integers(0, 9),
    st.sampled_from([each.value for each in TaskEnd]),
    st.binary(),
    st.integers(-1, 99),
    st.floats(-1, 99),
)


def test_a_batch_is_read_as_it_was_packed():
    batch = TaskBatch([TASK], {b"f" * 32: b"code"}, [b"d" * 32], [7])
    assert read_batch(pack(batch)) == batch


@given(st.integers(0, 8), plain | st.sampled_from([0, 1, "g", b"g" * 32, []]))
def test_a_task_with_anything_in_one_field_is_read_or_refused(field, value):
    fields = list(TASK)
    fields[field] = value
    try:
        read_batch(msgpack.packb([[fields], {}, [], []]))
    except RequestError:
        pass


@given(st.binary() | plain.map(msgpack.packb) | nearly(msgpack.packb([[TASK], {}, [], []])))
def test_any_bytes_are_a_batch_or_refused(data):
    try:
        assert isinstance(read_batch(data), TaskBatch)
    except RequestError as error:
        assert "cannot be read" in str(error)


@given(st.lists(st.lists(plain, max_size=7), max_size=3) | plain | st.lists(outcomes, min_size=1, max_size=2))
def test_what_a_process_tells_is_sound_or_refused(message):
    """A task can write it itself."""
    try:
        for each in read_outcomes(message):
            assert each.seconds >= 0 and isinstance(each.data + each.output, bytes) and each.end in set(TaskEnd)
    except ValueError:
        pass


def test_equal_bytes_are_kept_until_all_who_wrote_them_have_freed_them(objects):
    data = bytes(PIECE_BYTES + 1)
    digest = hashlib.sha256(data).digest()
    for offset in (0, 0, PIECE_BYTES, PIECE_BYTES):  # two at the same time
        objects.write("alice", digest, len(data), offset, data[offset : offset + PIECE_BYTES], stays=False)
    put(objects, data)
    objects.free("alice", [digest] * 2)
    assert got(objects, digest) == data
    objects.free("alice", [digest])
    assert not objects.has("alice", digest)


@pytest.mark.parametrize("whole", [False, True])
def test_an_input_that_was_dropped_while_its_task_waited_is_gone_and_no_error_of_the_function(tmp_path, whole):
    payload, _ = arguments([Ref("a", "")], {}, lambda value: None)
    settings = Settings("", str(tmp_path), "", (), 1, 0, 0, False, False, ())
    order = TaskOrder(1, b"f", pickle.dumps(len), b"" if whole else payload, [[b"d" * 32, "a"]], False)
    outcome = TaskRunner(settings).run(order)
    assert (outcome.end, msgpack.unpackb(outcome.data)[0]) == (TaskEnd.GONE, b"d" * 32)
    value = pickle.dumps("abc")
    (tmp_path / (b"d" * 32).hex()).write_bytes(pack([payload, [value, "unread"]]) if whole else value)
    assert pickle.loads(TaskRunner(settings).run(order).data) == 3
