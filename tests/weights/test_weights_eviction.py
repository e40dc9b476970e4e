"""The cache's limits, what leaves it first, and that evicted layers free their space."""

from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.host.weights.holdings import read_cache, read_disk
from mesh.errors import ModelMissing
from mesh.models.blocks.presence import Presence
from mesh.weights.calls import NoteLoaded
from mesh.weights.eviction import Disk, Piece, announced, ring_limit, room, spare_room, victims
from tests.support.weights.two_stores import shop
from tests.support.weights.weight_models import assignment

GB = 10**9
SIZES = st.integers(0, 40).map(lambda count: count * GB)


def test_a_ring_may_exceed_half_of_the_disk_but_not_a_stated_limit_and_a_spare_copy_neither():
    assert victims(Disk(0, 250 * GB), [], 200 * GB) == []
    assert victims(Disk(0, 205 * GB), [], 200 * GB) is None
    assert victims(Disk(0, 250 * GB, stated=199 * GB), [], 200 * GB) is None
    assert spare_room(Disk(25 * GB, 225 * GB)) == 100 * GB


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(SIZES, st.integers(0, 3), *[st.booleans()] * 3), max_size=6), SIZES, SIZES, SIZES)
def test_eviction_makes_room_in_the_order_of_the_rules_and_never_for_a_spare_copy(rows, free, stated, need):
    pieces = [Piece(b"m", layer, *row) for layer, row in enumerate(rows)]
    disk = Disk(sum(each.bytes for each in pieces), free, stated)
    assert not victims(disk, pieces, need, spare=True)
    chosen = victims(disk, pieces, need)
    assert (chosen is None) == (need > room(disk, pieces))
    if chosen is None:
        assert sum(each.bytes for each in pieces if each.is_kept) + need > ring_limit(disk)
    if chosen is not None and need:
        assert disk.used + need - sum(each.bytes for each in chosen) <= min(ring_limit(disk), stated or 1 << 60)
        left = [each for each in pieces if each.bytes and not each.is_kept and each not in chosen]
        for gone in chosen:
            rank = gone.is_last_copy, not gone.is_spare, gone.used_at
            assert not gone.is_kept and all(rank <= (p.is_last_copy, not p.is_spare, p.used_at) for p in left)


def test_gossip_has_the_room_in_coarse_steps_and_a_malformed_figure_costs_no_other():
    figures = announced(Disk(0, 250 * GB))
    assert figures == announced(Disk(0, 250 * GB + (1 << 20))) and "hub_rate" not in figures
    entry = {"cache": {"used": 0, "limit": 1, "hub_rate": -1, **figures}}
    assert read_disk(entry) == figures and read_cache(entry) and read_disk(None) == {}


async def test_obsolete_layers_of_the_model_in_use_free_their_space_and_loaded_ones_stay(tmp_path):
    async with shop(tmp_path, 13 << 19) as s:
        file = Path((await s.get("one", 0, 2))["ok"].path, "model.safetensors")
        reader = Presence.of(file.parent)
        await s.tell(NoteLoaded([(s.roots["one"], assignment(0, 2))]))
        assert "raise weights_cache" in (await s.get("one", 3, 4))["error"]
        await s.tell(NoteLoaded([(s.roots["one"], assignment(0, 1))]))
        assert "ok" in await s.get("one", 3, 4)
        assert s.layers() == {"one": [[0, 1], [3, 4]]} and (await trio.Path(file).stat()).st_blocks * 512 < 6 << 20
        with pytest.raises(ModelMissing):
            reader.check(file, 3 << 20, 1)
        reader.close()


@pytest.mark.parametrize(
    ("is_loaded", "elsewhere", "left"),
    [(False, [(0, 4)], [[2, 4]]), (True, [(0, 4)], [[0, 2]]), (False, [(2, 4)], [[0, 2]])],
)
async def test_spare_layers_go_first_unless_a_ring_has_needed_them_or_they_are_the_last_copy(
    tmp_path, is_loaded, elsewhere, left
):
    async with shop(tmp_path, 17 << 19) as s:
        await s.get("one", 2, 4)
        await s.get("one", 0, 2, spare=True)
        assert "of spare copies" in (await s.get("two", 0, 1, spare=True))["error"]
        if is_loaded:
            assert not (await s.get("one", 0, 2))["ok"].fetched
        await s.get("two", 0, 1, elsewhere=[(s.roots["one"], elsewhere)])
        assert s.layers() == {"one": left, "two": [[0, 1]]}


async def test_layers_that_a_ring_has_just_left_stay_for_its_way_back(tmp_path):
    assert victims(Disk(40 * GB, 60 * GB), [Piece(b"m", 0, 40 * GB, is_former=True)], 30 * GB) == []
    async with shop(tmp_path, 17 << 19) as s:
        await s.get("one", 0, 2)
        await s.get("one", 2, 4)
        await s.tell(NoteLoaded([(s.roots["one"], assignment(2, 4))]))
        await s.tell(NoteLoaded([]))
        await s.get("two", 0, 1, elsewhere=[(s.roots["one"], [(0, 4)])])
        assert s.layers()["one"] == [[2, 4]]


async def test_a_file_system_without_holes_evicts_whole_models(tmp_path, monkeypatch):
    monkeypatch.setattr("mesh.weights.cache.has_holes", lambda folder: False)
    async with shop(tmp_path, 10 << 20) as s:
        await s.get("one", 0, 4)
        await s.get("two", 0, 1)
        assert s.layers() == {"two": [[0, 1]]}
