"""Sums through the GPUs' own library, with gloo in its place: chosen by all or by none, and never stuck."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from pathlib import Path

import msgpack
import pytest
import torch

from tests.support.transport.collectives import noise, one_thread, run, summed  # noqa: F401
from transport import ChannelBroken, TransportTimeout
from transport.collectives import shared_memory
from transport.collectives.vendor import NoVendorLibrary, VendorSums, backend_for

GLOO = {"beside": True, "vendor": lambda device: "gloo"}


@pytest.fixture(autouse=True)
def without_shared_memory(monkeypatch):
    """A GPU's tensors never lie in shared memory; nor do these."""
    monkeypatch.setattr(shared_memory, "available", lambda: False)


@pytest.fixture
def folders(monkeypatch, tmp_path):
    """Where rank 0 makes its folder."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return lambda: list(tmp_path.iterdir())


def test_a_cpu_has_no_library_of_a_vendor():
    assert backend_for("cpu") is None
    assert backend_for("mps") is None


def test_a_gpu_has_one_where_torch_has(monkeypatch):
    for there in (True, False):
        monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda there=there: there)
        assert backend_for("cuda:1") == ("nccl" if there else None)


@pytest.mark.parametrize("size", [2, 3])
def test_sums_and_broadcasts_go_through_it(size, folders):
    def work(group):
        found = noise(group.rank, (3, 576), torch.float32)
        group.all_reduce_(found, 20.0)
        assert group._sums is not None
        first = torch.full((5,), float(group.rank))
        group.broadcast_(first, size - 1, 20.0)
        group.close()
        return found, first

    for found, first in run(size, work, **GLOO):
        torch.testing.assert_close(found, summed(size, (3, 576), torch.float32))
        assert first.tolist() == [size - 1.0] * 5
    assert folders() == []


def test_the_folder_stays_until_the_last_rank_has_closed_its_store(folders):
    first_closed = threading.Event()

    def work(group):
        group.meet(20.0)
        if group.rank == 1:
            assert first_closed.wait(20)
        left = [each.name for folder in folders() for each in folder.iterdir()]
        group.close()
        first_closed.set()
        return left

    assert run(2, work, **GLOO) == [["store"], ["store"]]
    assert folders() == []


@pytest.mark.parametrize("name", ["documents", "isthmus-sums-gone"])
def test_a_folder_that_is_not_the_groups_is_refused_and_left_alone(name, tmp_path):
    (tmp_path / "documents").mkdir()
    with (
        closing(VendorSums(1, 2, "cpu", "gloo")) as sums,
        pytest.raises(NoVendorLibrary, match="folder cannot be used"),
    ):
        sums.join([msgpack.packb(["gloo", "", str(tmp_path / name)]), sums.offer()], nothing)
    assert [each.name for each in tmp_path.iterdir()] == ["documents"]


def test_where_one_rank_has_none_all_exchange_messages(folders):
    def work(group):
        if group.rank == 1:
            group._vendor = backend_for
        found = noise(group.rank, (7,), torch.float32)
        group.all_reduce_(found, 20.0)
        assert group._sums is None
        return found

    for found in run(2, work, **GLOO):
        assert torch.equal(found, summed(2, (7,), torch.float32))
    assert folders() == []


def test_where_it_cannot_be_joined_all_exchange_messages(monkeypatch, folders):
    def refuse(sums, path):
        raise RuntimeError("no\n driver")

    monkeypatch.setattr("transport.collectives.vendor._process_group", refuse)

    def work(group):
        found = noise(group.rank, (7,), torch.float32)
        group.all_reduce_(found, 20.0)
        assert group._sums is None and group.vendor_failure == "no driver"
        return found

    for found in run(2, work, **GLOO):
        assert torch.equal(found, summed(2, (7,), torch.float32))
    assert folders() == []


class StuckStream:
    """NCCL where a rank does not come: operations are queued at once, and end only by an abort."""

    def __init__(self):
        self.aborted = threading.Event()
        self.abort, self.is_completed = self.aborted.set, self.aborted.is_set

    def allreduce(self, tensors):
        return self

    def wait(self):
        pass


@pytest.fixture
def nccl(monkeypatch):
    monkeypatch.setattr("transport.collectives.vendor._process_group", lambda sums, path: StuckStream())
    monkeypatch.setattr(VendorSums, "_warm", lambda sums: None)
    return {"beside": True, "vendor": lambda device: "nccl", "stream_ordered": True}


@pytest.mark.parametrize(("leaves", "error"), [(True, ChannelBroken), (False, TransportTimeout)])
def test_queued_sums_do_not_hold_the_host_and_end_while_it_is_blocked_on_the_device(nccl, leaves, error):
    ended = threading.Event()

    def work(group):
        group.meet(20.0)
        with closing(group):
            if group.rank == 1:
                return leaves or ended.wait(20)
            for _ in range(3):
                group.all_reduce_(torch.ones(3), 1000.0 if leaves else 0.5)
            assert group._sums._group.aborted.wait(20)  # as a copy to the host waits
            ended.set()
            return group.settle(20.0)

    assert isinstance(run(2, work, **nccl)[0], error)


def test_a_rank_that_does_not_come_ends_the_sum_at_its_deadline_and_the_others_hear_of_it():
    def work(group):
        group.all_reduce_(torch.ones(3), 20.0)
        if group.rank == 1:
            end = time.monotonic() + 10
            while time.monotonic() < end:
                group._x.watch(end)
                time.sleep(0.01)
        group.all_reduce_(torch.ones(3), 0.2)

    waited, told = run(2, work, **GLOO)
    assert isinstance(waited, TransportTimeout)
    assert isinstance(told, ChannelBroken) and "failed" in str(told)


def nothing():
    pass


@pytest.mark.parametrize(
    ("other", "why"),
    [
        (["nccl", "", ""], "different libraries"),
        (["gloo", "GPU-1", ""], "share a GPU"),
        (["gloo", ""], "sent no offer"),
        (["gloo", 1, ""], "sent no offer"),
        (7, "sent no offer"),
    ],
)
def test_offers_that_do_not_go_together_are_refused(other, why, monkeypatch):
    monkeypatch.setattr("transport.collectives.vendor._identity", lambda device: "GPU-1")
    sums = VendorSums(0, 2, "cpu", "gloo")
    folder = Path(msgpack.unpackb(sums.offer())[2])
    assert folder.stat().st_mode & 0o077 == 0
    with pytest.raises(NoVendorLibrary, match=why):
        sums.join([sums.offer(), msgpack.packb(other)], nothing)
    sums.close()
    sums.close()
    assert not folder.exists()
