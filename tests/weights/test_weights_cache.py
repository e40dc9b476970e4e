"""What the cache keeps: bits that stay true over kills and power cuts, and models within a limit, oldest out first."""

import fcntl
import os
import shutil

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.common import boot
from mesh.errors import ModelError, ModelMissing
from mesh.models.blocks.have import BlockMap, HaveFile, parse
from mesh.models.blocks.manifest import BLOCK_BYTES
from mesh.models.blocks.presence import HAVE_FILE, Presence
from mesh.weights.cache import WeightsCache
from mesh.weights.store import SWEEP_S, Store
from tests.support.weights.cached_models import model


@settings(max_examples=40, deadline=None)
@given(st.integers(0, 40), st.lists(st.integers(0, 39)), st.lists(st.integers(0, 39)))
def test_a_block_map_is_the_set_it_was_told(blocks, added, discarded):
    found, known = BlockMap(blocks), set()
    for block in added:
        if block < blocks:
            found.add(block)
            known.add(block)
        else:
            with pytest.raises(IndexError):
                found.add(block)
    for block in discarded:
        found.discard(block)
        known.discard(block)
    assert (set(found), len(found)) == (known, len(known))
    assert set(BlockMap(blocks, found.bits)) == known
    assert set(BlockMap(blocks, found.bits + b"\xff")) == known


def test_what_was_written_is_there_after_a_kill(tmp_path):
    manifest, blocks = model("m", 3, 2)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    assert cached.write(1, blocks[1]) and cached.write(4, blocks[4])
    # No close, no sync: what a killed process leaves.
    again = WeightsCache(tmp_path, 1 << 40).models[manifest.root]
    assert sorted(again.have) == [1, 4] and not again.damaged(again.have)
    assert again.read(1) == blocks[1] and again.read(0) is None
    assert (again.folder / "f0").stat().st_size == manifest.files[0].size


@pytest.mark.parametrize("name", ["spare", "Lock", "manifest"])
def test_a_model_may_have_the_name_of_one_of_the_caches_own_files(tmp_path, name):
    manifest, blocks = model(name, 2)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    assert cached.write(1, blocks[1])
    if name == "spare":
        cached.folder.rename(cached.home / name)  # as release 0.4 named it
    again = WeightsCache(tmp_path, 1 << 40).models[manifest.root]
    assert again.read(1) == blocks[1] and again.folder.name.lower() != name.lower()


def test_a_block_that_is_not_what_its_hash_says_is_not_kept(tmp_path):
    manifest, blocks = model("m", 3)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    assert not cached.write(0, blocks[1])
    assert not cached.write(0, blocks[0][:-1])
    assert 0 not in cached.have


def test_after_a_power_cut_only_what_its_hash_confirms_is_believed(tmp_path):
    manifest, blocks = model("m", 3)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    for block, data in enumerate(blocks):
        cached.write(block, data)
    with (cached.folder / "f0").open("r+b") as file:
        file.seek(BLOCK_BYTES)
        file.write(bytes(BLOCK_BYTES))  # the bit reached the disk, the block did not
    again = WeightsCache(tmp_path, 1 << 40).models[manifest.root]
    assert again.read(0) == blocks[0] and again.unverified(range(3)) == [1, 2], "only what is read is hashed"
    assert again.read(1) is None
    again.discard(list(again.spoilt))
    assert sorted(again.have) == [0, 2]


@pytest.mark.parametrize("content", [b"", b"ISTHAVE1", b"nonsense" * 20])
def test_a_damaged_file_of_bits_counts_as_empty(tmp_path, content):
    (tmp_path / "have").write_bytes(content)
    assert len(HaveFile(tmp_path / "have", 30).map) == 0
    assert parse(content) == b""


def test_a_full_cache_evicts_the_model_wanted_longest_ago_but_none_that_is_open(tmp_path):
    cache = WeightsCache(tmp_path, 5 * BLOCK_BYTES)
    made = []
    for number, name in enumerate(("eldest", "open", "new")):
        manifest, blocks = model(name, 2, 1)
        cached = cache.open(manifest)
        for block, data in enumerate(blocks):
            cached.write(block, data)
        os.utime(cached.home / HAVE_FILE, (1000 + number, 1000 + number))
        made.append(cached)
    old, opened, new = made
    os.utime(opened.home / HAVE_FILE, (1, 1))
    reader = Presence.of(opened.folder)
    wanted, _ = model("wanted", 7)
    assert cache.reserve(wanted, range(2)) == [old.manifest.root]
    cache.settle(wanted.root)
    assert not old.home.exists() and opened.home.exists() and new.home.exists()
    reader.close()
    assert cache.reserve(wanted, range(3)) == [opened.manifest.root]
    cache.settle(wanted.root)
    with pytest.raises(ModelError, match="raise weights_cache"):
        cache.reserve(wanted, range(6))


def test_a_hole_is_an_error_and_not_zeros_until_the_block_has_come(tmp_path):
    manifest, blocks = model("m", 3)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    cached.write(0, blocks[0])
    reader = Presence.of(cached.folder)
    path = cached.folder / "f0"
    reader.check(path, 0, BLOCK_BYTES)
    with pytest.raises(ModelMissing, match="f0 is not here from MiB 0 on"):
        reader.check(path, BLOCK_BYTES - 1, 2)
    cached.write(1, blocks[1])
    reader.check(path, BLOCK_BYTES - 1, 2)
    with pytest.raises(ModelMissing):
        reader.check(cached.folder / "other", 0, 1)
    reader.close()


def test_a_folder_that_is_not_of_the_cache_is_read_as_ever(tmp_path):
    assert Presence.of(tmp_path) is None


def test_what_is_damaged_in_the_cache_is_removed_at_the_next_start(tmp_path):
    manifest, _ = model("m", 1)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    (cached.home / "manifest").write_bytes(b"damaged")
    (tmp_path / "junk").mkdir()
    assert WeightsCache(tmp_path, 1 << 40).models == {}
    assert not cached.home.exists()


def test_the_lock_of_a_reader_goes_with_it(tmp_path):
    manifest, _ = model("m", 1)
    cache = WeightsCache(tmp_path, 1 << 40)
    cached = cache.open(manifest)
    reader = Presence.of(cached.folder)
    assert cache.in_use(manifest.root)
    reader.close()
    assert not cache.in_use(manifest.root)
    descriptor = os.open(cached.home / "lock", os.O_RDWR)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(descriptor)


def test_who_still_fetches_a_model_that_is_evicted_hears_that_it_is_gone(tmp_path):
    manifest, blocks = model("m", 2)
    cache = WeightsCache(tmp_path, 10 * BLOCK_BYTES)
    cached = cache.open(manifest)
    assert cached.write(0, blocks[0])
    assert cached.read(0) == blocks[0]
    cache.evict(manifest.root)
    assert cached.read(0) is None


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("harm", "lost"), [("zeros", [1]), ("cut", [1, 2])])
def test_damage_to_a_cached_file_is_found_and_an_untouched_one_is_hashed_once(tmp_path, restarts, harm, lost):
    manifest, blocks = model("m", 3)
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    for block, data in enumerate(blocks):
        cached.write(block, data)
    os.utime(cached.folder / "f0", (1, 1))  # the harm may come within one tick of the file system's clock
    assert not cached.damaged(range(3))
    assert not cached.unverified(range(3))
    with (cached.folder / "f0").open("r+b") as file:
        file.seek(BLOCK_BYTES)
        file.write(bytes(10)) if harm == "zeros" else file.truncate()
    if restarts:
        cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    assert cached.damaged(cached.unverified(range(3))) == lost
    cached.discard(lost)
    assert len(cached.have) == 3 - len(lost) and (cached.folder / "f0").stat().st_size == manifest.total_bytes


def test_a_cache_that_was_deleted_is_made_again(tmp_path):
    manifest, blocks = model("m", 1)
    cache = WeightsCache(tmp_path / "weights" / "models", 1 << 40)
    cache.open(manifest).write(0, blocks[0])
    shutil.rmtree(tmp_path / "weights")
    again = cache.open(manifest)
    assert not len(again.have) and again.write(0, blocks[0]) and (again.folder / "f0").read_bytes() == blocks[0]


async def test_a_cache_that_was_deleted_is_no_longer_listed(tmp_path, autojump_clock):
    manifest, blocks = model("m", 1)
    cache = WeightsCache(tmp_path / "weights" / "models", 1 << 40)
    cache.open(manifest).write(0, blocks[0])
    cache.close()
    told = []
    store = Store(tmp_path / "weights", None, None, None, told.append)
    store.publish()
    shutil.rmtree(tmp_path / "weights")
    with trio.move_on_after(3 * SWEEP_S):
        await store.watch()
    assert [[row["name"] for row in each.models] for each in told] == [["m"], []]


def test_a_mac_knows_its_boot_without_proc(tmp_path, monkeypatch):
    monkeypatch.setattr(boot, "_BOOT_ID", tmp_path / "none")
    monkeypatch.setattr(boot, "sysctl", {"kern.bootsessionuuid": "0A1B"}.get)
    assert boot.boot_id.__wrapped__() == b"0A1B"
