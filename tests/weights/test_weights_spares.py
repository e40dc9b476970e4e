"""A spare copy is true, and modest: it is checked, and leaves when the disk has no room for it."""

import os
import time
from types import SimpleNamespace

import pytest
import trio

from mesh.errors import ModelError
from mesh.models.blocks.manifest import BLOCK_BYTES
from mesh.weights import cache as cache_module
from mesh.weights import changes
from mesh.weights.cache import WeightsCache
from mesh.weights.store import SWEEP_S, Store
from tests.support.weights.cached_models import model


def fill(cache, name, blocks, *, spare=False):
    manifest, data = model(name, blocks)
    cache.reserve(manifest, range(blocks), spare=spare)
    cached = cache.open(manifest)
    assert all(cached.write(*each) for each in enumerate(data))
    cache.settle(manifest.root)
    return cached


@pytest.fixture
def folder(tmp_path):
    """A store's folder with a spare copy, and a model that somebody has downloaded."""
    cache = WeightsCache(tmp_path / "models")
    fill(cache, "copy", 4, spare=True)
    fill(cache, "downloaded", 4)
    cache.close()
    return tmp_path


async def held_after(sweeps, folder, change=lambda: None, **settings):
    """The whole blocks of each model that a store lists some sweeps after a change."""
    told = []
    store = Store(folder, None, None, None, told.append, **settings)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.watch)
        await trio.sleep(1.5 * SWEEP_S)
        change()
        await trio.sleep(sweeps * SWEEP_S)
        nursery.cancel_scope.cancel()
    store.close()
    return {row["name"]: row["bytes"] // BLOCK_BYTES for row in told[-1].models}


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch):
    """The clock would jump while a thread hashes."""

    async def at_once(function, *arguments):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)


def overwrite(path, *, keeps_time=False):
    status = path.stat()
    with path.open("r+b") as file:
        file.write(b"rot")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns if keeps_time else time.time_ns() + 10**9))


@pytest.mark.parametrize(("name", "other"), [("copy", "downloaded"), ("downloaded", "copy")])
@pytest.mark.parametrize(
    ("damage", "sweeps", "left"),
    [
        (lambda path: os.truncate(path, 0), 1, 0),
        (lambda path: os.truncate(path, BLOCK_BYTES + 1), 1, 1),
        (overwrite, 3, 2),
    ],
    ids=["emptied", "cut short", "overwritten"],
)
async def test_the_damaged_blocks_of_a_changed_file_are_no_longer_listed(
    folder, autojump_clock, name, other, damage, sweeps, left
):
    (path,) = folder.glob(f"models/*/{name}/f0")
    assert await held_after(sweeps, folder, lambda: damage(path)) == {name: left, other: 3}


async def test_damage_that_no_time_of_change_shows_is_found_in_a_spare_copy(folder, autojump_clock):
    overwrite(next(folder.glob("models/*/copy/f0")), keeps_time=True)
    assert await held_after(2, folder) == {"copy": 2, "downloaded": 3}


async def test_only_spare_copies_leave_when_other_files_fill_the_disk(folder, autojump_clock, monkeypatch):
    def fill_disk():
        monkeypatch.setattr(cache_module, "free_bytes", lambda path: 0)

    assert await held_after(3, folder, fill_disk) == {"downloaded": 3}


@pytest.mark.parametrize(("limit", "held"), [(1, {"downloaded": 3}), (7, {"downloaded": 3, "copy": 3})])
async def test_only_spare_copies_leave_when_the_limit_has_fallen(folder, autojump_clock, limit, held):
    assert await held_after(1, folder, limit_bytes=limit * BLOCK_BYTES) == held


def test_without_sparse_files_a_model_counts_with_its_whole_length(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_module, "has_sparse_files", lambda path: False)
    cache, (small, _), (large, _) = WeightsCache(tmp_path, 5 * BLOCK_BYTES), model("small", 4), model("large", 8)
    with pytest.raises(ModelError, match="need 7 MiB more"):
        cache.reserve(large, [0])
    cache.reserve(small, [0])
    assert cache.disk().used == small.total_bytes
    cache.open(small)
    cache.reserve(small, range(4), "the rest")
    assert cache.disk().used == cache.used_bytes == small.total_bytes


def test_a_load_is_refused_if_snapshots_keep_what_was_evicted_for_it(tmp_path, monkeypatch):
    cache, (wanted, _) = WeightsCache(tmp_path), model("wanted", 4)
    fill(cache, "old", 9)
    monkeypatch.setattr(cache_module, "free_bytes", lambda path: BLOCK_BYTES)
    with pytest.raises(ModelError, match="need 3 MiB more"):
        cache.reserve(wanted, range(4))
    assert not cache.is_claimed(wanted.root)


def test_writing_a_model_asks_for_its_file_s_status_only_once(tmp_path, monkeypatch):
    manifest, blocks = model("m", 8)
    cached, asked, fstat = WeightsCache(tmp_path).open(manifest), [], os.fstat
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", lambda descriptor: asked.append(descriptor) or fstat(descriptor))
        assert all(cached.write(*each) for each in enumerate(blocks))
    assert len(asked) == 1 and not cached.unverified(range(8))


async def test_a_site_that_keeps_no_spare_copies_deletes_those_alone(folder, autojump_clock):
    assert await held_after(1, folder, keeps_spares=False) == {"downloaded": 3}
    assert len(list((folder / "models").iterdir())) == 1


@pytest.mark.parametrize("skew_s", [-60, 0, 60])
def test_own_writes_are_told_from_others_where_a_file_server_sets_the_times(tmp_path, monkeypatch, skew_s):
    unsent, times, pwrite, fstat = set(), {}, os.pwrite, os.fstat

    def status(descriptor):
        """As over NFS, where the question sends the written data, and the server then reads its clock."""
        if descriptor in unsent:
            unsent.remove(descriptor)
            times[descriptor] = time.time_ns() + skew_s * 10**9
        return SimpleNamespace(st_size=fstat(descriptor).st_size, st_mtime_ns=times.get(descriptor, 0))

    monkeypatch.setattr(changes, "os", SimpleNamespace(fstat=status))
    monkeypatch.setattr(os, "pwrite", lambda descriptor, *rest: unsent.add(descriptor) or pwrite(descriptor, *rest))
    cached = fill(WeightsCache(tmp_path), "m", 3)
    assert not cached.unverified(range(3)) and not cached.is_suspect
    unsent.update(times)  # by another program
    assert cached.unverified(range(3)) == [0, 1, 2]


def test_looks_during_an_own_change_suspect_nobody(tmp_path):
    with (tmp_path / "file").open("wb") as file:
        watch = changes.ChangeWatch([file.fileno()])
        with watch.own(0) as descriptor:
            for size in (9, 0, 9):
                os.ftruncate(descriptor, size)
                assert not watch.has_seen_others()
        assert not watch.has_seen_others()
