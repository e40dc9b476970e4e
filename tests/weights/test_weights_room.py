"""Room in the cache is kept from the beginning of a fetch to its end, so that several at once stay within the limit."""

import shutil
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.errors import ModelError, ModelMissing
from mesh.models.blocks.manifest import BLOCK_BYTES
from mesh.models.blocks.presence import Presence
from mesh.weights.cache import WeightsCache
from mesh.weights.calls import (
    Admission,
    BlockSource,
    FetchedModel,
    FetchFile,
    FetchHashedFile,
    FetchModel,
    FetchReady,
    ReleaseFetch,
)
from mesh.weights.scan import content_id, scan_file
from tests.support.weights.cached_models import model
from tests.support.weights.two_stores import KEY, piped, shop


def cache_of(path, blocks):
    return WeightsCache(path, blocks * BLOCK_BYTES)


def fill(cache, manifest, blocks, numbers):
    cached = cache.open(manifest)
    for number in numbers:
        assert cached.write(number, blocks[number])
    return cached


def test_a_second_fetch_counts_what_the_first_will_bring(tmp_path):
    cache = cache_of(tmp_path, 10)
    one, _ = model("one", 7)
    two, _ = model("two", 5)
    assert cache.reserve(one, range(7)) == []
    with pytest.raises(ModelError) as refused:
        cache.reserve(two, range(5))
    assert str(refused.value).startswith(
        "the weights of two need 4 MiB more and the cache has room for 4 MiB of its 10 MiB, "
        "one, which is being fetched, holds 6 MiB: raise weights_cache"
    )
    assert "\n" not in str(refused.value)
    cache.settle(one.root)
    assert cache.reserve(two, range(5)) == []


def test_what_has_come_of_a_fetch_is_not_counted_twice(tmp_path):
    cache = cache_of(tmp_path, 10)
    one, blocks = model("one", 6)
    two, _ = model("two", 4)
    cache.reserve(one, range(6))
    fill(cache, one, blocks, range(4))
    assert cache.reserve(two, range(4)) == []


def test_a_model_that_is_being_fetched_is_not_evicted_however_old_it_is(tmp_path):
    cache = cache_of(tmp_path, 10)
    half, blocks = model("half", 6)
    idle, others = model("idle", 3)
    cache.reserve(half, range(6))
    kept = fill(cache, half, blocks, range(2))
    fill(cache, idle, others, range(3))
    new, _ = model("new", 4)
    assert cache.reserve(new, range(4)) == [idle.root]
    assert kept.read(1) == blocks[1]


def test_after_a_kill_the_room_is_free_and_what_had_come_is_not_needed_again(tmp_path):
    one, blocks = model("one", 8)
    first = cache_of(tmp_path, 10)
    first.reserve(one, range(8))
    fill(first, one, blocks, range(5))
    # No settle, no close: what a killed process leaves.
    again = cache_of(tmp_path, 10)
    two, _ = model("two", 5)
    assert again.reserve(two, range(5)) == []
    again.settle(two.root)
    assert again.reserve(one, range(8)) == []
    assert sorted(again.models[one.root].have) == [0, 1, 2, 3, 4]
    with pytest.raises(ModelError, match=r"two need 4 MiB more .* room for 3 MiB .* one, .* fetched, holds 7 MiB"):
        again.reserve(two, range(5))


def test_who_is_refused_hears_what_is_needed_what_is_free_and_who_holds_the_rest(tmp_path):
    cache = cache_of(tmp_path, 7)
    one, blocks = model("one", 8)
    used, others = model("used", 3)
    fill(cache, one, blocks, range(3))
    reader = Presence.of(fill(cache, used, others, range(2)).folder)
    with pytest.raises(ModelError) as refused:
        cache.reserve(one, range(8))
    assert str(refused.value).startswith(
        "the weights of one need 4 MiB more and the cache has room for 2 MiB of its 7 MiB, "
        "3 MiB are there of it, used, in use, holds 2 MiB: raise weights_cache, free disk space in"
    )
    reader.close()
    assert cache.reserve(one, range(7)) == [used.root]


@settings(max_examples=30, deadline=None)
@given(
    steps=st.lists(st.tuples(st.sampled_from(["begin", "block", "block", "block", "end"]), st.integers(0, 3))),
    limit=st.integers(4, 12),
)
def test_however_fetches_begin_and_end_the_cache_stays_within_its_limit(tmp_path_factory, steps, limit):
    cache = cache_of(tmp_path_factory.mktemp("cache"), limit)
    models = [model(name, size) for name, size in (("a", 2), ("b", 4), ("c", 5), ("d", 7))]
    under_way = set()
    for step, number in steps:
        manifest, blocks = models[number]
        if step == "begin" and number not in under_way:
            try:
                gone = cache.reserve(manifest, range(manifest.blocks))
            except ModelError:
                continue
            assert not {models[other][0].root for other in under_way} & set(gone)
            cache.open(manifest)
            under_way.add(number)
        elif step == "block" and number in under_way:
            cached = cache.models[manifest.root]
            missing = [block for block in range(manifest.blocks) if block not in cached.have]
            if missing:
                assert cached.write(missing[0], blocks[missing[0]])
        elif step == "end" and number in under_way:
            cache.settle(manifest.root)
            under_way.remove(number)
        assert cache.used_bytes <= limit * BLOCK_BYTES
    for number in under_way:  # all that was begun may be brought to its end
        manifest, blocks = models[number]
        fill(cache, manifest, blocks, range(manifest.blocks))
    assert cache.used_bytes <= limit * BLOCK_BYTES
    cache.close()


# ------------------------------------------------------------------------------------------------ the store


async def test_of_two_fetches_at_once_the_one_that_does_not_fit_says_so_and_the_other_comes(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        first = s.begin("one")
        await s.sourced(first, "one")
        await s.until(lambda: any(each.get("id") == first and each.get("total") for each in s.said))
        second = s.begin("two")
        await s.sourced(second, "two")
        refused = await s.answer(second)
        assert "two need 8 MiB more" in refused["error"] and "one, " in refused["error"]
        assert "ok" in await s.answer(first)
        # It is done and pinned: still no room for the other, until it is given back.
        third = s.begin("two")
        await s.sourced(third, "two")
        assert "one, in use, holds 8 MiB" in (await s.answer(third))["error"]
        await s.tell(ReleaseFetch(first))
        fourth = s.begin("two")
        await s.sourced(fourth, "two")
        assert "ok" in await s.answer(fourth)


async def test_a_source_that_only_can_connect_itself_gives_its_blocks_all_the_same(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        fetch = s.begin("one")
        await s.sourced(fetch, "one", connects=True)
        assert "ok" in await s.answer(fetch)


async def test_a_fetch_that_is_cancelled_gives_its_room_back(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        first = s.begin("one")  # and nobody gives it anything, but for the manifest
        await s.sourced(first, "one")
        await s.until(lambda: any(each.get("id") == first and each.get("total") for each in s.said))
        await s.tell(ReleaseFetch(first))
        second = s.begin("two")
        await s.sourced(second, "two")
        assert "ok" in await s.answer(second)


async def test_an_answer_that_nobody_waits_for_any_more_keeps_nothing(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        first = s.begin("one")
        await s.sourced(first, "one")
        assert "ok" in await s.answer(first)
        await s.tell(ReleaseFetch(first))  # it was on its way
        second = s.begin("two")
        await s.sourced(second, "two")
        assert "ok" in await s.answer(second)


async def test_a_copy_of_this_site_is_opened_where_it_lies(tmp_path):
    async with shop(tmp_path, 1) as s:
        own = shutil.copytree(tmp_path / "one", tmp_path / "copy")
        (own / "README.md").write_text("a copy")
        answer = await s.answer(s.begin("one", own=[str(tmp_path / "gone"), str(own)]))
        assert answer["ok"] == FetchedModel(1, str(own), content_id(own), {})
        # It is known from now on, under whatever name it is asked for; until it changes.
        assert (await s.answer(s.begin("one")))["ok"].path == str(own)
        (own / "config.json").write_text('{"model_type": "llama", "num_key_value_heads": 2}')
        assert "no site sends" in (await s.answer(s.begin("one", own=[str(own)], alone=True)))["error"]


async def test_of_another_model_of_this_site_only_what_differs_is_fetched(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        own = shutil.copytree(tmp_path / "one", tmp_path / "tuned")
        with (own / "model.safetensors").open("r+b") as file:
            file.seek(5 << 20)
            file.write(b"another layer")
        number = s.begin("one", own=[str(own)])
        await s.sourced(number, "one")
        answer = (await s.answer(number))["ok"]
        assert answer.fetched == {"there": 1 << 20} and not answer.content
        whole = (tmp_path / "one" / "model.safetensors").read_bytes()
        assert (Path(answer.path) / "model.safetensors").read_bytes() == whole


async def test_whoever_is_cancelled_as_the_answer_comes_says_so():
    sent = []

    process = StoreProcess(("store",))

    async def start():
        return SimpleNamespace(send=sent.append, process=SimpleNamespace(pid=0))

    process.ensure_running = start
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.call, FetchModel(b"", "m", None, True), 60.0)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        process._take({"id": 1, "ok": {"path": "/there"}})
    assert [b"FetchModel" in sent[0], b"ReleaseFetch" in sent[1]] == [True, True]


async def test_a_site_whose_key_is_revoked_neither_gives_nor_takes_blocks(tmp_path):
    async with shop(tmp_path, 12 << 20) as s:
        fetch = s.begin("one")
        await s.sourced(fetch, "one")
        s.here.drop_revoked("there")
        assert "its key was revoked" in next(
            each["why"] for each in s.said if "why" in each and each["site"] == "there"
        )
        await s.tell(ReleaseFetch(fetch))
        s.said.clear()
        fetch = s.begin("two")
        await s.sourced(fetch, "two")
        s.there.drop_revoked("here")  # which has a ticket, and has not shown it yet
        await s.until(lambda: any("why" in each and each["site"] == "there" for each in s.said))


@pytest.mark.parametrize("connects", [False, True])
async def test_a_file_that_is_no_model_travels_in_the_same_way(tmp_path, connects):
    """What a task of another site needs."""
    data = bytes(range(256)) * (3 * BLOCK_BYTES // 256) + b"and a rest"
    sent, arrived = tmp_path / "sent", tmp_path / "arrived"
    sent.write_bytes(data)
    async with shop(tmp_path, 12 << 20) as s:
        ticket = {"key": KEY, "hello": b"file", "delay_s": 0.0}
        address = s.here.channels.address if connects else b""

        def admit():
            return s.there.files.admit(Admission("here", address=address, **ticket), path=str(sent))

        source = BlockSource("there", b"" if connects else admit(), **ticket)
        s.nursery.start_soon(s.tell, FetchFile(path=str(arrived), size=len(data), source=source))
        if connects:
            await s.until(lambda: b"file" in s.here.channels._sources)
            admit()
        await s.until(lambda: any("ok" in each for each in s.said))
        assert next(each["ok"] for each in s.said if "ok" in each) == sha256(data).digest()
        assert arrived.read_bytes() == data


async def test_a_file_whose_only_source_breaks_off_is_given_up_at_once(tmp_path):
    (tmp_path / "sent").write_bytes(bytes(2 * BLOCK_BYTES))
    async with shop(tmp_path, 12 << 20) as s:
        ticket = {"key": KEY, "hello": b"file", "delay_s": 0.0}
        address = s.there.files.admit(Admission("here", **ticket), path=str(tmp_path / "sent"))
        source = BlockSource("there", address, **ticket)
        size = 1 << 40  # it will never have so much
        s.nursery.start_soon(s.tell, FetchFile(path=str(tmp_path / "arrived"), size=size, source=source))
        await s.until(lambda: any("error" in each for each in s.said))
        assert "there stopped sending: " in next(each["error"] for each in s.said if "error" in each)


async def test_a_file_of_known_content_comes_from_several_sites_and_what_is_there_stays(tmp_path):
    """What a site that joins a training needs. One of its sources sends something else."""
    data = bytes(range(256)) * (9 * BLOCK_BYTES // 256) + b"and a rest"
    good, bad, arrived, manifest = (tmp_path / name for name in ("good", "bad", "arrived", "manifest"))
    good.write_bytes(data)
    bad.write_bytes(bytes(len(data)))
    known = scan_file(good)
    manifest.write_bytes(known.encoded)
    arrived.write_bytes(data[: 3 * BLOCK_BYTES] + bytes(20 * BLOCK_BYTES))
    async with shop(tmp_path, 12 << 20) as s:
        order = {"path": str(arrived), "root": known.root, "most_bytes": len(data)}
        s.nursery.start_soon(s.tell, FetchHashedFile(**order))
        await s.until(lambda: piped(FetchReady(1)) in s.said)
        for site in (bad, good):
            ticket = {"key": KEY, "hello": site.name.encode(), "delay_s": 0.0}
            given = s.there.files.admit(
                Admission("here", **ticket), path=str(site), manifest=str(manifest), root=known.root
            )
            s.here.source(1, BlockSource(site.name, given, **ticket))
            if site is bad:
                await s.until(lambda: any(each.get("site") == "bad" and each["lied"] for each in s.said))
        fetched = (await s.answer(1))["ok"]
        assert arrived.read_bytes() == data
        assert fetched["good"] == len(data) - 3 * BLOCK_BYTES
        with pytest.raises(ModelMissing):
            s.there.files.admit(Admission("here", **ticket), path=str(good), manifest=str(manifest), root=bytes(32))


async def test_a_whole_model_is_fetched_for_those_that_read_all_of_it(tmp_path):
    """As trainings do."""
    async with shop(tmp_path, 12 << 20) as s:
        fetch = s.begin("one", assignment=None, whole=True)
        await s.sourced(fetch, "one")
        path = Path((await s.answer(fetch))["ok"].path)
        for file in (tmp_path / "one").iterdir():
            assert (path / file.name).read_bytes() == file.read_bytes()
