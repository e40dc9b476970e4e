"""What a site opens for a shard: the owner's very files, files of the same content, or what it fetches."""

import shutil
import threading
from dataclasses import astuple, replace
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.host.weights.contents import ModelContent, WeightsOffer, is_replaced, read_content_id
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import ModelError, ModelMissing, NotAllowed, PeerUnreachable, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import (
    FetchModel,
    FetchReady,
    ScanFolder,
)
from tests.support.host.site_weights import OTHER, ROOT, FakeStore, site
from tests.support.weights.weight_models import assignment, write_folder
from topology.snapshot import Snapshot

OFFER = WeightsOffer(ROOT, "m", "owner", ("owner",), revision="abcdef", job=assignment(0, 4)["job"], key=b"k").packed()


def shard(model, content=""):
    return Assignment.from_dict({**assignment(0, 4), "model": str(model), "content": content})


async def place(weights, a, offer=b""):
    async with weights.place(a, offer, lambda done, total, verifying=False: None) as placed:
        return placed


async def test_the_owner_opens_its_own_files_without_hashing_them(tmp_path):
    folder = write_folder(tmp_path / "m")
    async with site(tmp_path) as s:
        info = await s.weights.inspect(str(folder))
        placed = await place(s.weights, shard("any name", info.content))
        assert (placed.path, placed.cached) == (str(folder), False) and not s.store.calls
        await s.weights.confirm(placed)
        (folder / "config.json").write_text("{}")
        with pytest.raises(WorkerError, match="changed while they were read"):
            await s.weights.confirm(placed)


async def test_a_disk_on_which_a_model_is_looked_for_may_be_slow(tmp_path):
    folder, threads = write_folder(tmp_path / "m"), []
    async with site(tmp_path) as s:
        located = s.weights.names.located

        def look(model):
            threads.append(threading.current_thread())
            return located(model)

        s.weights.names.located = look
        await s.weights.inspect(str(folder))
    assert threads and threading.current_thread() not in threads


async def test_a_peer_that_sees_the_owners_very_files_does_not_hash_them_either(tmp_path):
    folder = write_folder(tmp_path / "m")
    async with site(tmp_path, "owner") as owner, site(tmp_path) as s:
        info = await owner.weights.inspect(str(folder))
        placed = await place(s.weights, shard("any name", info.content))
        assert placed.path == str(folder) and not s.store.calls


async def test_files_that_changed_under_a_job_are_not_opened_for_it(tmp_path):
    folder = write_folder(tmp_path / "m")
    async with site(tmp_path) as s:
        info = await s.weights.inspect(str(folder))
        (folder / "model.safetensors").unlink()
        shutil.copy(write_folder(tmp_path / "other", seed=1) / "model.safetensors", folder)
        with pytest.raises(ModelError, match="changed since the job began"):
            await place(s.weights, shard(folder, info.content))
        with pytest.raises(ModelError, match="changed since the job began"):
            await s.weights.offer("m", info.content)
        again = await s.weights.inspect(str(folder))
        assert again.content != info.content
        # Where it was hashed before, others may have it.
        await s.weights.offer("m", again.content)
        (folder / "config.json").write_text("{}")
        s.store.error = "nothing came"
        with pytest.raises(ModelError, match=r"changed since the job began.* cannot be had: "):
            await place(s.weights, shard(folder, again.content), WeightsOffer(ROOT, "m", "here", ()).packed())


async def test_another_site_hashes_what_it_has_and_asks_for_the_content(tmp_path):
    folder = write_folder(tmp_path / "m")
    async with site(tmp_path, models=tmp_path) as s:
        with pytest.raises(ModelMissing, match="by its content"):
            await place(s.weights, shard(folder, "the owner's content"))
        await trio.testing.wait_all_tasks_blocked()
        assert [body["path"] for body in s.store.asked(ScanFolder)] == [str(folder)]
        assert (await place(s.weights, shard(folder, "the owner's content"), OFFER)).path == "/cache/m"
        (asked,) = s.store.asked(FetchModel)
        assert (asked["root"], asked["own"], asked["alone"]) == (ROOT, [str(folder)], False)


@pytest.mark.parametrize("announcing", [[], ["a-site-with-other-layers"]])
async def test_a_successor_that_lacks_blocks_asks_the_owner_for_its_offer(tmp_path, announcing):
    async with site(tmp_path) as s:
        s.weights.fetches.holders = lambda root, name, first: [*first, *announcing]
        s.store.filled = str(write_folder(tmp_path / "cache" / "m"))
        info = await s.weights._inspector(s.store.filled)
        await s.weights.adopt("m", replace(info, content="w"), OFFER)
        s.store.error = "no site sends the weights of m"
        with pytest.raises(ModelMissing, match="no site sends"):
            await place(s.weights, shard("m", "w"))
        with pytest.raises(ModelError, match="no site sends") as final:
            await place(s.weights, shard("m", "w"), OFFER)
        assert not isinstance(final.value, ModelMissing)
        assert [each["alone"] for each in s.store.asked(FetchModel)[-2:]] == [True, False]


async def test_a_site_that_has_another_model_and_cannot_fetch_names_both(tmp_path):
    folder = write_folder(tmp_path / "snapshots" / "0123abcd")
    async with site(tmp_path, models=tmp_path / "snapshots") as s:
        s.store.error = "nothing came"
        row = {"root": OTHER, "name": "m", "path": str(folder), "cached": False, "bytes": 1, "total_bytes": 1}
        s.weights.local.store_changed([{**row, "layers": [], "in_use": False}], {})
        with pytest.raises(ModelError) as caught:
            await place(s.weights, shard(folder, "w"), OFFER)
        line = str(caught.value)
        assert f"here has another m than owner, which owns the job: root {OTHER.hex()[:12]} (revision 0123abcd)" in line
        assert f"not root {ROOT.hex()[:12]} (revision abcdef)" in line and line.endswith("nothing came")
        assert str(tmp_path) not in line


async def test_a_path_in_another_sites_request_is_neither_hashed_nor_opened(tmp_path):
    folder = write_folder(tmp_path / "private" / "m")
    async with site(tmp_path) as s:
        with pytest.raises(ModelMissing):
            await place(s.weights, shard(folder, "ab" * 16))
        await trio.testing.wait_all_tasks_blocked()
        assert not s.store.calls
        assert (await place(s.weights, shard(folder, "ab" * 16), OFFER)).path == "/cache/m"
        assert s.store.asked(FetchModel)[0]["own"] == [] and s.weights.local.describe() == []


def told(root, name="m"):
    sizes = {"layers": [[0, 4]], "whole": True, "bytes": 1, "total": 1}
    return {"models": [{"root": root, "name": name, "cached": False, **sizes}]}


async def test_a_name_that_leads_nowhere_is_filled_by_a_root_that_was_named_alone(tmp_path):
    held, filled = {"lima": told(OTHER), "oslo": told(ROOT)}, str(write_folder(tmp_path / "cache" / "m"))
    async with site(tmp_path, held=held) as s:
        s.store.filled = filled
        with pytest.raises(ModelError, match=f"here has no model m\\. .* that of lima is root:{OTHER.hex()}"):
            await s.weights.inspect("/models/m")
        assert not s.store.calls
        await s.weights.inspect(f"root:{OTHER.hex()}")
        assert s.store.asked(FetchModel)[0]["root"] == OTHER
        with pytest.raises(ModelError, match="no model at nothing"):
            await s.weights.inspect("nothing")
    async with site(tmp_path, held=held, trust_texts=("os*",)) as s:
        s.store.filled = filled
        await s.weights.inspect("/models/m")
        assert s.store.asked(FetchModel)[0]["root"] == ROOT
    async with site(tmp_path, held=held, trust_texts=("*",)) as s:
        with pytest.raises(ModelError, match=r"that of lima .* that of oslo"):
            await s.weights.inspect("/models/m")


async def test_a_user_who_is_no_administrator_cannot_find_out_which_paths_exist(tmp_path):
    there, absent = str(write_folder(tmp_path / "m")), str(tmp_path / "absent")
    async with site(tmp_path) as s:
        refused = []
        for name in (there, absent, "m", "~", "/etc/passwd"):
            s.weights.names.check(name, administrator=True)
            with pytest.raises(NotAllowed) as caught:
                s.weights.names.check(name, administrator=False)
            refused.append(str(caught.value))
        assert len(set(refused)) == 1
        for name in ("nobody/nothing-there", f"root:{ROOT.hex()}"):
            s.weights.names.check(name, administrator=False)
        with pytest.raises(NotAllowed, match="needs the role 'submit'"):  # who only looks has no disk filled
            s.weights.names.check("nobody/nothing-there", administrator=False, fetches=False)
    async with site(tmp_path, models=tmp_path / "models") as s:
        lines = set()
        for path in (there, absent):
            s.weights.names.check(path, administrator=False)
            with pytest.raises(ModelError) as caught:
                await s.weights.inspect(path)
            lines.add(str(caught.value).replace(path, "PATH"))
        assert len(lines) == 1


async def test_a_long_fetch_asks_for_no_new_snapshot_of_the_mesh_twice_a_second(tmp_path, autojump_clock):
    class Slow(FakeStore):
        async def call(self, request, deadline_s, on_event=None):
            if isinstance(request, FetchModel):
                on_event(FetchReady(1))
                await trio.sleep(60)
            return await super().call(request, deadline_s, on_event)

    def nobody(site):
        raise PeerUnreachable(f"nobody answers at {site}")

    async with site(tmp_path, store=Slow()) as s:
        view = SimpleNamespace(alive=lambda site: True, recent=lambda: Snapshot((), ()))
        s.weights.attach(view, nobody)
        assert (await place(s.weights, shard("m", "w"), OFFER)).path == "/cache/m"


async def test_weights_are_taken_from_trusted_sites_alone(tmp_path):
    async with site(tmp_path, held={"lima": told(ROOT), "oslo": told(ROOT)}, trust_weights=("oslo",)) as s:
        assert s.weights.fetches.holders(ROOT, "m", ("lima", "here")) == ["here", "oslo"]


async def test_a_withheld_model_is_offered_by_its_root_alone(tmp_path):
    folder = write_folder(tmp_path / "m")
    async with site(tmp_path, "owner", withhold=("m",)) as owner, site(tmp_path / "elsewhere") as s:
        info = await owner.weights.inspect(str(folder))
        offer = await owner.weights.offer("m", info.content)
        assert astuple(WeightsOffer.read(offer))[:4] == (ROOT, "m", "owner", ()) and WeightsOffer.read(offer).withheld
        s.store.error = "nobody"
        with pytest.raises(ModelError, match="owner withholds the weights of m"):
            await place(s.weights, shard("elsewhere", info.content), offer)
        assert s.store.asked(FetchModel)[0]["alone"]


async def test_a_job_serves_what_a_name_leads_to_now(tmp_path):
    folder = write_folder(tmp_path / "m")
    (tmp_path / "current").symlink_to(folder)
    copy = shutil.copytree(folder, tmp_path / "copy")
    async with site(tmp_path) as s:
        job = OwnedJob("j", str(folder), "auto", {}, "here")
        assert await s.weights.serves(str(folder), job)  # it is being looked at
        job.content = (await s.weights.inspect(str(folder))).content
        assert await s.weights.serves(f"{tmp_path}/current/", job)
        assert not await s.weights.serves(str(copy), job)
        assert not await s.weights.serves("nothing/here", job)
        # Once both were hashed, a copy is known for one.
        for path in (folder, copy):
            await s.weights.offer("m", (await s.weights.inspect(str(path))).content)
        assert await s.weights.serves(str(copy), job)
        (tmp_path / "current").unlink()
        (tmp_path / "current").symlink_to(write_folder(tmp_path / "newer", seed=2))
        assert not await s.weights.serves(f"{tmp_path}/current", job)
        (folder / "config.json").write_text("{}")
        assert not await s.weights.serves(str(folder), job)


async def test_a_job_of_a_gguf_file_is_found_by_the_file(tmp_path):
    made = write_folder(tmp_path / "made")
    (tmp_path / "m.gguf").write_bytes(b"GGUF")
    (made / "model.safetensors").unlink()
    (made / "model.gguf").symlink_to(tmp_path / "m.gguf")
    async with site(tmp_path) as s:
        job = OwnedJob("j", str(tmp_path / "m.gguf"), "auto", {}, "here")
        job.content = (await s.weights.inspect(str(made))).content
        assert await s.weights.serves(str(tmp_path / "m.gguf"), job)
        (tmp_path / "m.gguf").write_bytes(b"GGUF2")
        assert not await s.weights.serves(str(tmp_path / "m.gguf"), job)


async def test_text_is_made_with_the_files_that_the_job_began_with(tmp_path):
    folder = write_folder(tmp_path / "m")
    (folder / "tokenizer.json").write_text("first")
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates" / "tools.jinja").write_text("tools")
    async with site(tmp_path) as s:
        info = await s.weights.inspect(str(folder))
        assert info.tokenizer.name == "m" and (info.tokenizer / "additional_chat_templates" / "tools.jinja").is_file()
        assert (await s.weights.inspect(str(folder))).tokenizer == info.tokenizer
        twin = shutil.copytree(folder, tmp_path / "twin")
        assert ((await s.weights.inspect(str(twin))).tokenizer / "tokenizer.json").is_file()
        (folder / "tokenizer.json").write_text("other")
        assert (info.tokenizer / "tokenizer.json").read_text() == "first"
        assert ((await s.weights.inspect(str(folder))).tokenizer / "tokenizer.json").read_text() == "other"


async def test_a_copy_under_its_former_root_does_not_make_a_name_ambiguous(tmp_path):
    held = {"lima": told(OTHER), "oslo": told(ROOT)}
    held["oslo"]["models"][0]["former_root"] = OTHER.hex()
    async with site(tmp_path, held=held, trust_texts=("*",)) as s:
        assert s.weights.names.root("m", "missing") == (ROOT, "m")


async def test_a_file_that_is_only_missing_does_not_count_as_replaced(tmp_path):
    file, folder = tmp_path / "model.gguf", tmp_path / "view"
    folder.mkdir()
    file.write_bytes(b"old")
    (folder / "config.json").write_text("{}")
    (folder / file.name).symlink_to(file)
    known = ModelContent(await read_content_id(str(folder)), str(folder), "model")
    assert not await is_replaced(known)
    file.unlink()
    assert not await is_replaced(known)
    file.write_bytes(b"newer")
    assert await is_replaced(known)
