"""Fetches of one model do not wait for each other, and spare copies give way."""

from mesh.weights.calls import BytesSent, FetchReady, RemoveModels, StillSending
from mesh.weights.transfer import channels, serving
from tests.support.weights.two_stores import piped, shop
from tests.support.weights.weight_models import assignment
from transport.token_bucket import TokenBucket

ROOMY = 1 << 30


async def test_a_load_does_not_wait_for_a_fetch_of_other_layers(tmp_path):
    async with shop(tmp_path, ROOMY) as s:
        stuck = s.begin("one", assignment=assignment(2, 4))
        await s.until(lambda: piped(FetchReady(stuck)) in s.said)
        assert (await s.get("one", 0, 2))["ok"].fetched
        assert not (await s.get("one", 0, 2))["ok"].fetched


async def test_fetches_of_the_same_layers_get_each_block_once(tmp_path):
    async with shop(tmp_path, 9 << 20) as s:
        numbers = s.begin("one"), s.begin("one")
        for number in numbers:
            await s.sourced(number, "one")
        came = [(await s.answer(number))["ok"].fetched.get("there", 0) for number in numbers]
        assert sum(came) == sum(file.stat().st_size for file in (tmp_path / "one").iterdir())


async def test_a_spare_copy_gives_way_to_a_load_and_then_fetches_the_rest(tmp_path):
    async with shop(tmp_path, ROOMY) as s:
        spare = s.begin("one", spare=True)
        await s.until(lambda: piped(FetchReady(spare)) in s.said)
        s.said.clear()
        await s.get("one", 0, 2)
        await s.sourced(spare, "one", spare=True)
        assert (await s.answer(spare))["ok"].fetched["there"] >> 20 == 3
        assert s.layers() == {"one": [[0, 4]]}


async def test_a_model_is_removed_in_the_middle_of_its_spare_copy(tmp_path):
    async with shop(tmp_path, ROOMY, TokenBucket(1.0, burst=2 << 20)) as s:
        await s.sourced(spare := s.begin("one", spare=True), "one", spare=True)
        await s.until(lambda: any(each.get("done") for each in s.said))
        await s.tell(RemoveModels([s.roots["one"]]))
        assert "removed" in (await s.answer(spare))["error"] and not s.layers()


async def test_a_source_ends_a_spare_copy_in_its_middle(tmp_path):
    async with shop(tmp_path, ROOMY, TokenBucket(1.0, burst=2 << 20)) as s:
        await s.sourced(s.begin("one", spare=True), "one", spare=True)
        await s.until(lambda: any(each.get("done") for each in s.said))
        s.there.end_spares("here")
        await s.until(lambda: any("why" in each for each in s.said))


async def test_a_spare_copy_neither_keeps_its_source_awake_nor_measures_its_line(tmp_path, monkeypatch):
    monkeypatch.setattr(channels, "ACTIVE_S", 0.0)
    monkeypatch.setattr(serving, "MIN_BYTES", 1)
    async with shop(tmp_path, ROOMY) as s:
        for name, spare in ("one", True), ("two", False):
            await s.get(name, 0, 2, spare=spare)
            assert (StillSending() in s.said_there) != spare
            assert not (spare and any(isinstance(each, BytesSent) and each.seconds for each in s.said_there))
