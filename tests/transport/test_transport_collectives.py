"""Collectives: the same bits everywhere, for every dtype and size, in lock step or not at all."""

from __future__ import annotations

import socket
import threading
from contextlib import closing, nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from tests.support.transport.collectives import noise, one_thread, run, summed  # noqa: F401 - a fixture
from tests.support.transport.harness import PROCESSES, Neighbour, connect_pair
from transport import ChannelBroken, Message, TransportTimeout, open_fabric
from transport.collectives.choice import HIERARCHY, ONE_SHOT, RING, SCATTER, TREE, MessageCosts, choose, predict
from transport.collectives.ranks import ALGORITHMS, Group

BACKENDS = ("memory", "tcp")
KEY = bytes(range(32))


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.int64], ids=str)
@pytest.mark.parametrize("shape", [(), (0,), (3, 576), (300_001,)], ids=str)
def test_all_reduce_gives_the_sum_in_rank_order_with_the_same_bits_on_every_rank(backend, size, dtype, shape):
    def work(group):
        tensor = noise(group.rank, shape, dtype)
        assert group.all_reduce_(tensor, 20) is tensor
        return tensor

    results = run(size, work, backend=backend)
    wide = torch.float32 if dtype in (torch.bfloat16, torch.float16) else dtype
    expected = noise(0, shape, dtype).to(wide)
    for rank in range(1, size):
        expected = expected + noise(rank, shape, dtype).to(wide)
    for result in results:
        assert result.shape == expected.shape
        assert torch.equal(result, expected.to(dtype))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_every_algorithm_gives_the_same_bits_on_every_rank(algorithm, size, dtype):
    shapes = [(0,), (1,), (7, 3), (150_001,)]

    def work(group):
        group._near_ranks = 2
        return [group.all_reduce_(noise(group.rank, shape, dtype), 20, algorithm=algorithm) for shape in shapes]

    for result in run(size, work):
        for shape, found in zip(shapes, result, strict=True):
            assert torch.equal(found, summed(size, shape, dtype))


@pytest.mark.parametrize("algorithm", [*ALGORITHMS, pytest.param(None, id="shared memory")])
def test_ranks_with_arrays_get_the_bits_of_ranks_with_tensors(algorithm):
    shapes = [(1,), (7, 3), (300_001,)]

    def work(group):
        tensors = [noise(group.rank, shape, torch.float32) for shape in (*shapes, (5, 2))]
        *terms, sent = [each if group.rank == 1 else each.numpy() for each in tensors]
        for each in terms:
            group.all_reduce_(each, 20, algorithm=algorithm)
        group.broadcast_(sent, 0, 20)
        group.close()
        return tensors

    expected = [*(summed(3, shape, torch.float32) for shape in shapes), noise(0, (5, 2), torch.float32)]
    for result in run(3, work, beside=algorithm is None):
        assert all(map(torch.equal, result, expected, strict=True))


def test_a_ring_passes_on_many_pieces(monkeypatch):
    monkeypatch.setattr("transport.collectives.algorithms.PIECE_BYTES", 4000)

    def work(group):
        return group.all_reduce_(noise(group.rank, (20_011,), torch.float16), 20, algorithm=RING)

    for result in run(3, work):
        assert torch.equal(result, summed(3, (20_011,), torch.float16))


def test_the_choice_goes_by_size_ranks_and_costs():
    near = MessageCosts(latency_s=8e-6, work_s=6e-6, byte_s=2e-10)
    assert choose(2304, 2, near) == choose(2304, 4, near) == ONE_SHOT
    assert choose(16 << 20, 4, near) == SCATTER
    assert choose(64, 64, near._replace(latency_s=1e-6)) == TREE
    far = MessageCosts(latency_s=1e-3, work_s=6e-6, byte_s=1e-8)
    assert choose(8 << 20, 8, far, near_ranks=4) == HIERARCHY
    assert set(predict(100, 2, near)) == {ONE_SHOT, SCATTER}


def test_costs_are_measured_and_the_same_at_every_rank():
    def work(group):
        costs = group.measure(20)
        return costs, group.all_reduce_(torch.ones(4), 10)

    results = run(3, work)
    assert len({costs for costs, _ in results}) == 1
    assert all(value > 0 for value in results[0][0])
    assert all(torch.equal(result, torch.full((4,), 3.0)) for _, result in results)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_all_gather_and_scatter_of_unequal_pieces(size):
    def work(group):
        pieces = [noise(rank, (rank * 500,), torch.float32) for rank in range(size)]
        everyone = group.all_gather(pieces[group.rank], 10)
        root = size - 1
        return everyone, group.scatter(pieces if group.rank == root else None, torch.empty(0), root, 10)

    for rank, (everyone, own) in enumerate(run(size, work)):
        assert torch.equal(own, noise(rank, (rank * 500,), torch.float32))
        for other, piece in enumerate(everyone):
            assert torch.equal(piece, noise(other, (other * 500,), torch.float32))


def test_a_root_that_scatters_too_few_is_told():
    with pytest.raises(ValueError, match="gives 1 tensors"):
        Group(0, 1, {}).scatter([], torch.empty(0), 0, 1)


@pytest.mark.parametrize("algorithm", [TREE, RING, HIERARCHY])
def test_a_rank_that_gives_up_is_an_exception_at_every_rank_at_once(algorithm):
    def work(group):
        group._near_ranks = 2
        if group.rank == 3:
            return None  # never comes: its neighbour's deadline is the first
        return group.all_reduce_(torch.ones(1000), 0.3 if group.rank == 2 else 60, algorithm=algorithm)

    results = run(4, work)
    assert isinstance(results[2], TransportTimeout)
    assert all(isinstance(result, ChannelBroken) for result in results[:2])  # and no timeout of their own


@pytest.mark.parametrize("algorithm", [TREE, RING, HIERARCHY])
def test_a_rank_that_is_lost_is_an_exception_at_every_rank_at_once(algorithm):
    def work(group):
        group._near_ranks = 2
        if group.rank == 3:
            for channel in group._x.channels.values():
                channel.abort()
            return ChannelBroken("itself")
        return group.all_reduce_(torch.ones(1000), 25, algorithm=algorithm)

    for result in run(4, work):
        assert isinstance(result, ChannelBroken)


def test_a_tensor_that_is_not_contiguous_is_reduced_in_place():
    def work(group):
        whole = torch.ones(6, 4)
        group.all_reduce_(whole.t()[1], 10)
        return whole

    for result in run(2, work):
        assert torch.equal(result[:, 1], torch.full((6,), 2.0))
        assert torch.equal(result[:, 0], torch.ones(6))


@pytest.mark.parametrize(
    "view",
    [
        lambda whole: whole[:1, 1],
        lambda whole: whole[:1, 1:2],
        lambda whole: whole[:0, 1],
        lambda whole: whole.diagonal(3),
        lambda whole: torch.view_as_complex(whole[0, :2]).conj().imag,
    ],
    ids=["column of one row", "cell", "empty column", "corner", "negated"],
)
def test_a_view_that_torch_calls_contiguous_is_taken_whatever_its_strides(view):
    def work(group):
        whole = torch.ones(6, 4)
        group.all_reduce_(view(whole), 10)
        return whole, group.all_gather(view(whole), 10)

    expected = torch.ones(6, 4)
    view(expected).mul_(2)
    for whole, gathered in run(2, work):
        assert torch.equal(whole, expected)
        assert [each.tolist() for each in gathered] == [view(expected).flatten().tolist()] * 2


def test_many_collectives_in_a_row_stay_in_step():
    def work(group):
        total = torch.zeros(576)
        for index in range(200):
            tensor = torch.full((576,), float(group.rank + index))
            total += group.all_reduce_(tensor, 10)
        return total

    first, second = run(2, work)
    assert torch.equal(first, second)
    assert first[0] == sum(2 * index + 1 for index in range(200))


@pytest.mark.parametrize("root", [0, 1, 2])
def test_broadcast_gives_everyone_the_roots_tensor(root):
    def work(group):
        tensor = noise(group.rank, (5, 7), torch.bfloat16)
        return group.broadcast_(tensor, root, 10)

    for result in run(3, work):
        assert torch.equal(result, noise(root, (5, 7), torch.bfloat16))


@pytest.mark.parametrize("root", [0, 2])
def test_gather_gives_the_root_every_tensor_also_of_unequal_sizes(root):
    def work(group):
        return group.gather(noise(group.rank, (group.rank * 1000,), torch.float32), root, 10)

    for rank, result in enumerate(run(3, work)):
        if rank != root:
            assert result is None
        else:
            for other, tensor in enumerate(result):
                assert torch.equal(tensor, noise(other, (other * 1000,), torch.float32))


def test_a_group_of_one_does_nothing():
    group = Group(0, 1, {})
    tensor = torch.ones(3)
    assert group.all_reduce_(tensor, 0.1) is tensor
    assert group.broadcast_(tensor, 0, 0.1) is tensor
    assert torch.equal(group.gather(tensor, 0, 0.1)[0], tensor)


def test_ordinary_messages_on_the_channel_pass_by_a_collective():
    def work(group):
        channel = group._x.channels[1 - group.rank]
        channel.send(b"step", b"x" * 100, kind=3)
        result = group.all_reduce_(torch.ones(4), 10)
        channel.send(b"after")
        return result, channel.receive(10).meta, channel.receive(10).meta

    for result, first, second in run(2, work):
        assert torch.equal(result, torch.full((4,), 2.0))
        assert (first, second) == (b"step", b"after")


@pytest.mark.parametrize(
    "other",
    [
        lambda group: group.all_reduce_(torch.ones(5), 2),
        lambda group: group.all_reduce_(torch.ones(4, dtype=torch.int32), 2),
        lambda group: group.gather(torch.ones(4), 0, 2) or group.broadcast_(torch.ones(1), 0, 2),
    ],
    ids=["size", "dtype", "operation"],
)
def test_ranks_that_disagree_are_found_out(other):
    def work(group):
        return group.all_reduce_(torch.ones(4), 2) if group.rank == 0 else other(group)

    results = run(2, work)
    assert any(isinstance(result, ChannelBroken) for result in results)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("size", [2, 3, 4])
@pytest.mark.parametrize("width", [576, 8192])
def test_repeated_sums_of_rows_give_the_same_bits_and_let_other_messages_pass(backend, size, width):
    """Rank 1 has tensors, and so takes the general path."""

    def work(group):
        sums, channels = [], group._x.channels.values()
        for number in range(20):
            for channel in channels if number % 5 == 3 else ():
                channel.send(b"%d" % number)
            term = noise(group.rank, (width,), torch.float32)
            sums.append(np.asarray(group.all_reduce_(term if group.rank == 1 else term.numpy(), 20)).tobytes())
        return set(sums), {tuple(int(each.receive(20).meta) for _ in range(4)) for each in channels}

    expected = {summed(size, (width,), torch.float32).numpy().tobytes()}, {(3, 8, 13, 18)}
    assert run(size, work, backend=backend, message_spin_s=0.01) == [expected] * size


@pytest.mark.parametrize(
    ("other", "said"),
    [
        (lambda group: group.all_reduce_(np.ones(1, np.float32), 20), "4 bytes where 16 were due"),
        (lambda group: group.all_reduce_(np.ones(4, np.int32), 20), "another collective"),
        (lambda group: group._x.tell(ChannelBroken("its device is lost")), "its device is lost"),
        (lambda group: group._x.channels[0].abort(), "the neighbour is gone"),
        (lambda group: group._x.channels[0].close(), "closed"),
    ],
    ids=["size", "dtype", "failure", "reset", "goodbye"],
)
@pytest.mark.parametrize("key", [None, KEY], ids=["plain", "encrypted"])
def test_a_rank_that_spins_for_a_sum_learns_what_came_instead(other, said, key):
    def work(group):
        group.all_reduce_(np.ones(4, np.float32), 20)
        if group.rank == 0:
            group._x.channels[1].send(b"summed")
            return group.all_reduce_(np.ones(4, np.float32), 20)
        group._x.channels[0].receive(20)
        return other(group)

    assert said in str(run(2, work, backend="tcp", key=key, message_spin_s=0.1)[0])


@pytest.mark.parametrize("general", [None, 1], ids=["both", "one"])
@pytest.mark.parametrize("spin_s", [0.0, 0.01])
def test_an_encrypted_pair_sums_alike_through_new_keys_full_sockets_and_other_messages(general, spin_s):
    """The rank `general` has tensors, and so writes and reads ordinary frames."""
    widths = [1, 4092, 4093, 65536] * 6

    def work(group):
        channel, sums = group._x.channels[1 - group.rank], []
        channel._codec.writer._seal._max_calls = channel._codec.reader._seal._max_calls = 3
        channel._pipe._connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        for number, width in enumerate(widths):
            if interrupts := number % 5 == 4:
                channel.send(bytes(16), bytes(4 * width))  # as long as the sum's message
            term = noise(group.rank, (width,), torch.float32)
            sums.append(np.asarray(group.all_reduce_(term if group.rank == general else term.numpy(), 20)).tobytes())
            assert not interrupts or channel.receive(20).payload == bytes(4 * width)
        return sums

    expected = [summed(2, (width,), torch.float32).numpy().tobytes() for width in widths]
    assert run(2, work, backend="tcp", key=KEY, message_spin_s=spin_s) == [expected] * 2


@pytest.mark.parametrize("backend", PROCESSES)
@pytest.mark.parametrize(("size", "key", "beside"), [(2, KEY, False), (3, None, False), (2, None, True)])
def test_a_row_sum_keeps_its_term_and_meets_an_ordinary_all_reduce(backend, size, key, beside):
    widths = [64, 8192, 40_000] * 4

    def work(group):
        sums, channels = [], group._x.channels.values()
        for number, width in enumerate(widths):
            for channel in channels if number in (6, 7) else ():
                channel.send(bytes(16), bytes(4 * width))  # as long as the sum's message
            term, total = noise(group.rank, (width,), torch.float32), torch.empty(width)
            if group.rank == 1:
                total = group.all_reduce_(term.clone(), 20)
            else:
                group.row_sum(width)(term.numpy(), total.numpy(), 20)
            assert torch.equal(term, noise(group.rank, (width,), torch.float32))
            for channel in channels if number in (6, 7) else ():
                assert channel.receive(20).payload == bytes(4 * width)
            sums.append(total.numpy().tobytes())
        group.all_gather(torch.ones(1), 20)  # no rank leaves while UCX needs it for another's last message
        group.close()
        return sums

    expected = [summed(size, (width,), torch.float32).numpy().tobytes() for width in widths]
    assert run(size, work, backend=backend, key=key, beside=beside, message_spin_s=0.006) == [expected] * size


@pytest.mark.parametrize("flipped", [None, 10, 24, 32, 40, -1])
def test_a_fixed_frame_arrives_in_its_buffer_unless_a_bit_is_flipped(flipped):
    with closing(open_fabric("tcp")) as fabric:
        fabric.linger_s = 0.01
        near, far = connect_pair(fabric, fabric, key=KEY)
        ours, theirs = (each.fixed_frames(128, 2, 3) for each in (near, far))
        theirs.sent_body[:] = b"hello"
        theirs.write(0)
        if flipped is not None:
            theirs.sent[flipped] ^= 1
        far._pipe.send([theirs.sent[theirs.headroom :]])
        with nullcontext() if flipped is None else pytest.raises(ChannelBroken):
            assert near.exchange(ours, 20) and ours.received_body == b"hello"


def test_a_rank_that_never_comes_is_a_deadline_that_names_it():
    gave_up = threading.Event()

    def work(group):
        if group.rank == 1:
            return gave_up.wait(20)
        try:
            return group.all_reduce_(torch.ones(4), 0.05)
        finally:
            gave_up.set()

    assert isinstance(run(2, work)[0], TransportTimeout)


def test_an_impossible_group_is_refused():
    with pytest.raises(ValueError, match="channel to each other rank"):
        Group(0, 2, {})
    with pytest.raises(ValueError, match="rank 2 of 2"):
        Group(2, 2, {})


@pytest.mark.parametrize("backend", PROCESSES)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.in_ci(rows=2)
def test_all_reduce_works_across_processes_and_a_killed_rank_breaks_it(backend, dtype):
    with Neighbour(backend, "reduce", bytes(range(32))) as neighbour:
        group = Group(0, 2, {1: neighbour.channel})
        for count in (576, 1_000_000):
            neighbour.channel.send(f"{count} {dtype} 3".encode())
            tensor = torch.ones(count, dtype=getattr(torch, dtype))
            for _ in range(3):  # the child begins with zeros: 1 + 0, then both have 1, then both have 2
                group.all_reduce_(tensor, 20)
            assert torch.equal(tensor, torch.full_like(tensor, 4.0))
        neighbour.process.kill()
        with pytest.raises(ChannelBroken, match="child"):
            group.all_reduce_(torch.ones(4), 20)


def test_nothing_is_taken_in_between_looking_for_a_message_and_waiting_for_it(monkeypatch):
    """Or the message would be put aside, and the wait be for one that is there already."""
    done = []

    class Close:
        name, fabric, due_s = "neighbour", None, None

        def send(self, meta, view, *, kind):
            self.meta = meta
            return SimpleNamespace(done=True)

        def stashed(self, kind):
            return None

        def poll(self, kind):
            done.append("look")
            ready = "wait" in done
            return Message(kind, self.meta, memoryview(bytearray(4))) if ready else None

    monkeypatch.setattr("transport.collectives.exchange.wait_any", lambda *_, **__: done.append("wait"))
    Group(0, 2, {1: Close()}).all_reduce_(torch.ones(1), 1.0)
    assert done == ["look", "wait", "look"]
