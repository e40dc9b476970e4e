"""Sites get their own blocks of a model of the hub, verified, from the hub or from each other. No daemon runs."""

import json
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from safetensors.numpy import load_file, save

from mesh.common.codec import encode
from mesh.daemon.host.requests import check
from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.host.weights.holdings import read_layers
from mesh.daemon.host.weights.hub_models import Downloader, share_out
from mesh.daemon.host.weights.opening import open_weights
from mesh.daemon.jobs.fetch import ignore_progress
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import unheard
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import MeshError, ModelError, NotAllowed, RequestError
from mesh.models.hub import HubName, snapshot
from mesh.models.pooling import pooling_settings
from mesh.models.remote.outline import fetch_outline, find_outline, prune_outlines
from mesh.models.resolve import pull_model, resolve
from mesh.names import hub_cache
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import GetAddress, RemoveModels
from mesh.weights.hub.hashing import HashBook
from mesh.weights.hub.listings import listing_of
from mesh.weights.hub.staging import provisional_manifest
from mesh.weights.scan import scan
from mesh.wire.v1 import peer_pb2
from tests.support.weights.mock_hub import MockHub, files_of
from tests.support.weights.weight_models import assignment, write_folder
from topology.model import ModelSpec
from transport.place import LOOPBACK

ID, MIB = "Org/Model", 1 << 20
LAYERS, SIZE = 8, 16 * MIB
FIRST, SECOND = "model-1.safetensors", "model-2.safetensors"
JOB = new_id("a", lambda size: "0" * 2 * size)
HALVES = {"a": (0, 4), "b": (4, 8)}


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A hub with a model of eight layers in two files; `folder` is a copy."""
    folder = write_folder(tmp_path / "copy", layers=LAYERS)
    tensors = load_file(folder / "model.safetensors")
    (folder / "model.safetensors").unlink()
    places = {name: FIRST if int(name.split(".")[2]) < 4 else SECOND for name in tensors}
    for file in (FIRST, SECOND):
        (folder / file).write_bytes(save({name: each for name, each in tensors.items() if places[name] == file}))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": places}))
    with MockHub() as hub:
        hub.repositories[ID], hub.folder = files_of(folder), folder
        hub.use(monkeypatch, tmp_path / "hf")
        yield hub


class Sites:
    """Sites with real stores, whose calls to each other are direct. Those in `old` lack the call HubFiles."""

    def __init__(self, stack, folder):
        self._stack, self._folder = stack, folder
        self.weights, self.held, self.old, self.live = {}, {}, set(), {JOB}

    async def start(self, site, *, limit=12 * MIB, models=None, trust=("*",), rate=0):
        home = self._folder / site

        async def inspector(model):
            outline = find_outline(model, home / "outlines")
            spec = ModelSpec(ID, LAYERS, 64, 4, 2, 16, 128, 128, False, "float32", 256)
            if outline is None:
                folder = snapshot(model) or Path(model)
                return ModelInfo(spec, folder, frozenset(), str(folder))
            return ModelInfo(
                spec, outline.path, frozenset(), str(outline.path), outline.content, outline=str(outline.home)
            )

        home.mkdir(exist_ok=True)
        opening = open_weights(
            site, home / "weights", inspector, place=LOOPBACK, limit_bytes=limit, rate_bytes_per_s=rate, models=models,
            texts=home / "texts", published=home / "published", withhold=(),
            delay_s=lambda site: 0.0, publish=partial(self.held.__setitem__, site), held=lambda: self.held,
            sent=lambda *_: None, trust_weights=trust, trust_texts=(), outlines=home / "outlines",
        )  # fmt: skip
        weights = self.weights[site] = await self._stack.enter_async_context(opening)
        view = SimpleNamespace(
            alive=lambda site: True, recent=lambda: SimpleNamespace(links=()), via=lambda one, other: ""
        )
        weights.attach(view, self._peer)
        weights.sharing.live_jobs, weights.sharing.owns = self.live.copy, lambda job: site == "a"

    def _peer(self, site):
        async def hub_files(request, listener):
            if site in self.old:
                raise MeshError("it does not know download")
            check(request, "a")
            return await self.weights[site].hub_models.answer(request, listener)

        return SimpleNamespace(
            weights=lambda request, timeout_s: self.weights[site].ticket(request), hub_files=hub_files
        )

    async def download(self, layers, owner="a", listener_of=lambda site: ignore_progress):
        await trio.to_thread.run_sync(fetch_outline, HubName(ID), self._folder / owner / "outlines")
        self.content = (await self.weights[owner].inspect(ID)).content
        await self.weights[owner].download(
            self.content, {site: [self.part(each)] for site, each in layers.items()}, listener_of
        )
        self.offer = await self.weights[owner].offer(ID, self.content, job=JOB)

    def part(self, layers):
        return Assignment.from_dict({**assignment(*layers, LAYERS), "model": ID, "content": self.content})

    async def check(self, site, layers, folder):
        """The site gets these layers, with the right numbers."""
        async with self.weights[site].place(self.part(layers), self.offer, unheard) as placed:
            for file in (FIRST, SECOND):
                there, right = load_file(f"{placed.path}/{file}"), load_file(folder / file)
                mine = [name for name in right if layers[0] <= int(name.split(".")[2]) < layers[1]]
                assert all((there[name] == right[name]).all() for name in mine)


@asynccontextmanager
async def sites(folder, *names):
    failure = None
    async with AsyncExitStack() as stack:
        found = Sites(stack, folder)
        try:
            for name in names:
                await found.start(name)
            yield found
        except Exception as error:
            failure = error  # an error that crossed the nurseries would come out in groups
    if failure is not None:
        raise failure


async def test_each_file_is_downloaded_once_by_the_site_that_needs_it(hub, tmp_path):
    async with sites(tmp_path, "a", "b") as s:
        await s.download(HALVES)
        for site, layers in HALVES.items():
            await s.check(site, layers, hub.folder)
            (row,) = s.held[site]["models"]
            assert row["root"] == scan(hub.folder, ID).root and row["layers"] == [list(layers)]
        assert SIZE < hub.weights_sent() < SIZE + 3 * MIB, "and the block with the header of the other file"
        for content in (s.content, ""):  # a job that runs, and one that is being looked at
            job = OwnedJob("j", ID, "auto", {}, owner="a", content=content)
            assert await s.weights["a"].serves(ID.lower(), job) and not await s.weights["a"].serves(f"{ID}-2", job)
        # Another owner finds the hashes at the sites, and the blocks too.
        hub.sent.clear()
        await s.download(HALVES, owner="b")
        assert hub.weights_sent() < 2000


async def test_a_site_without_the_hub_gets_its_blocks_through_one_that_has_no_room_for_them(hub, tmp_path, monkeypatch):
    async with sites(tmp_path, "a") as s:
        (tmp_path / "empty").mkdir()
        await s.start("b", models=tmp_path / "empty")
        with monkeypatch.context() as environment:  # c learns only in the middle that the hub refuses it
            environment.setenv("HF_TOKEN", "hf_expired")
            await s.start("c")
            await s.weights["c"].store.ensure_running()
        layers = {"a": (0, 4), "b": (4, 5), "c": (5, 8)}
        await s.download(layers)
        for site, each in layers.items():
            await s.check(site, each, hub.folder)
        assert s.held["a"]["models"][0]["layers"] == [[0, 4]]


async def test_blocks_come_from_the_hub_where_the_site_that_has_them_is_slow(hub, tmp_path, monkeypatch):
    resolve(ID)
    hub.sent.clear()
    async with sites(tmp_path) as s:
        await s.start("a", rate=MIB // 2)
        s.content = (await s.weights["a"].inspect(ID)).content
        s.offer, s.content = await s.weights["a"].offer(ID, s.content, job=JOB), "as on another machine"
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "empty"))
        await s.start("b")
        await s.check("b", HALVES["b"], hub.folder)
        assert 0 < hub.weights_sent() < SIZE


async def test_a_sites_token_serves_only_the_jobs_that_were_submitted_there(hub, tmp_path, monkeypatch):
    hub.gated, hub.token = {ID}, "hf_right"
    async with sites(tmp_path) as s:
        for site, token in (("b", "hf_other"), ("a", hub.token)):
            monkeypatch.setenv("HF_TOKEN", token)
            await s.start(site)
            await s.weights[site].store.ensure_running()
        await s.download(HALVES)
        for site, layers in HALVES.items():
            await s.check(site, layers, hub.folder)
        assert "hf_other" not in str(hub.requests)
        # Neither does a relay with it for a job that has ended, nor for one that it does not know.
        hub.requests.clear()
        s.live.clear()
        await s.weights["b"].store.call(RemoveModels([scan(hub.folder, ID).root]), 10)
        with trio.move_on_after(1) as starved:
            await s.check("b", HALVES["b"], hub.folder)
        assert starved.cancelled_caught and not hub.requests


async def test_a_repository_that_another_program_has_downloaded_stays_at_home(hub, tmp_path):
    home = resolve(ID).parent.parent
    assert hub_cache.downloaded(home.parent) == {ID: home}
    (home / ".downloaded").unlink()
    assert not hub_cache.downloaded(home.parent)
    async with sites(tmp_path, "a") as s:
        request = peer_pb2.HubFilesRequest(name=ID, listing=listing_of(snapshot(ID)).packed(), files=[0, 1])
        for own in (False, True):
            (event,) = await s.weights["a"].hub_models.answer(request, ignore_progress, own=own)
            assert list(event.cached) == [0, 1] * own
        with pytest.raises(NotAllowed, match="does not share"):
            s.weights["a"].names.check(ID, administrator=False)
        with pytest.raises(ModelError, match="does not share"):
            await s.weights["a"].inspect(ID, is_foreign=True)
    (home / ".public").write_bytes(b"")  # as release 0.6 has left it
    assert hub_cache.downloaded(home.parent)
    (home / ".public").rename(home / ".gated")
    assert not hub_cache.downloaded(home.parent)
    pull_model(ID)
    assert hub_cache.downloaded(home.parent)


async def test_a_private_file_and_its_copies_go_only_to_the_sites_of_its_live_job(hub, tmp_path):
    async def is_sent(site, key):
        with suppress(NotAllowed):
            return bool(await s.weights[site].ticket(peer_pb2.WeightsRequest(root=root, site="c", job_key=key)))
        return False

    root = scan(hub.folder, ID).root
    async with sites(tmp_path, "a", "b", "c") as s:
        s.content = (await s.weights["a"].inspect(str(hub.folder))).content
        s.offer, s.content = await s.weights["a"].offer(ID, s.content, job=JOB), "as on another machine"
        await s.check("b", HALVES["b"], hub.folder)
        key = WeightsOffer.read(s.offer).key
        assert [await is_sent(site, each) for site in "ab" for each in (key, b"")] == [True, False] * 2
        assert ID not in str(s.held) and root not in encode(s.held)
        assert [read_layers(s.weights[site].local.entries()["b"], root) for site in "abc"] == [[(4, 8)]] * 2 + [None]
        for site in "ab":
            with pytest.raises(ModelError, match="no site shares"):
                await s.weights[site].inspect(f"root:{root.hex()}")
    async with sites(tmp_path, "a", "b") as s:
        assert [await is_sent(site, key) for site in "ab"] == [True] * 2
        s.live.clear()
        assert [await is_sent(site, key) for site in "ab"] == [False] * 2
        assert not s.weights["b"].local.describe() and not s.weights["b"].local.holdings(private=True)[0]["models"]


async def test_a_copy_that_release_0_6_has_left_is_private_until_a_site_lists_it(hub, tmp_path):
    async with sites(tmp_path, "a", "b") as s:
        await s.download(HALVES)
        await s.check("b", HALVES["b"], hub.folder)
    for site in "ab":
        (tmp_path / site / "weights" / "sharing").unlink()
    async with sites(tmp_path, "a", "b") as s:
        for site, listed in (("b", []), ("a", [ID]), ("b", [ID])):  # a has the outline, so it has downloaded it
            await s.weights[site].store.call(GetAddress(), 10)
            await s.weights[site].note_downloads()
            assert [row["name"] for row in s.held[site]["models"]] == listed


async def interrupt(s, hub, layers, stop):
    """Begin a download, and call `stop` when three blocks of the second file have come."""

    def refuse(method, path):
        is_halfway = SECOND in path and sum(count for name, _, count in hub.sent if name == SECOND) > 3 * MIB
        return (429, {"Retry-After": "600"}) if is_halfway else None

    hub.sent, hub.cut_after, hub.refuse = [], 7 * MIB // 2, refuse
    try:
        await s.download(layers, listener_of=lambda site: lambda done, total, waiting="": waiting and stop())
    finally:
        hub.sent, hub.cut_after, hub.refuse = [], None, lambda method, path: None


def offsets(hub):
    """Where the pieces begin that were sent of the second file."""
    return [offset for name, offset, _ in hub.sent if name == SECOND]


async def test_damaged_bytes_are_refused_and_a_cancelled_download_resumes(hub, tmp_path):
    async with sites(tmp_path, "a", "b") as s:
        s.old = {"b"}
        hub.damaged = {SECOND}
        with pytest.raises(ModelError, match=f"{SECOND} of {ID} does not have the hash that the hub publishes"):
            await s.download(HALVES)
        hub.damaged = set()
        with trio.CancelScope() as scope:
            await interrupt(s, hub, HALVES, scope.cancel)
        await s.download(HALVES)
        assert offsets(hub)[0] == 3 * MIB
        # A block that is damaged once, after the file was hashed, comes again.
        middle = len(hub.repositories[ID][SECOND]) // 2
        hub.sent, hub.damaged = [], {SECOND}
        hub.refuse = lambda *_: hub.damaged.clear() if any(0 <= middle - at < 1 << 16 for at in offsets(hub)) else None
        await s.check("b", HALVES["b"], hub.folder)
        assert not hub.damaged


async def test_after_a_kill_the_blocks_that_a_site_kept_do_not_come_again(hub, tmp_path):
    async with sites(tmp_path) as s:
        await s.start("a", limit=20 * MIB)
        with pytest.raises(ModelError):
            await interrupt(s, hub, {"a": (0, LAYERS)}, s.weights["a"].store.kill)
        await s.download({"a": (0, LAYERS)})
        await s.check("a", (0, LAYERS), hub.folder)
        assert min(offsets(hub)) == 3 * MIB
        assert len(list((tmp_path / "a" / "weights" / "models").iterdir())) == 1, "nothing staged is left"


async def test_a_model_is_not_removed_while_it_is_downloaded(hub, tmp_path):
    async with sites(tmp_path) as s:
        await s.start("a", limit=20 * MIB)
        begun, resume = threading.Event(), threading.Event()

        def hold(method, path):
            begun.set()
            resume.wait(30)

        listing = fetch_outline(HubName(ID), tmp_path / "a" / "outlines").listing
        hub.refuse = hold
        async with trio.open_nursery() as nursery:
            nursery.start_soon(s.download, {"a": (0, LAYERS)})
            assert await trio.to_thread.run_sync(begun.wait, 30)
            try:
                with pytest.raises(ModelError, match="is in use"):
                    await s.weights["a"].store.call(RemoveModels([provisional_manifest(listing, ID).root]), 30)
            finally:
                resume.set()
        await s.check("a", (0, LAYERS), hub.folder)


async def test_room_is_checked_first_and_a_hub_without_ranges_or_with_a_limit_will_do(hub, tmp_path):
    async with sites(tmp_path, "a") as s:
        await s.start("b", limit=7 * MIB)
        with pytest.raises(ModelError, match=r"b has no room for its layers: .* need 9 MiB more"):
            await s.download(HALVES)
        assert hub.weights_sent() < 2000
        refusals, waits = [(429, {"Retry-After": "0"})], []
        hub.has_ranges, hub.refuse = False, lambda method, path: refusals.pop() if refusals and FIRST in path else None
        await s.download(
            {"a": (0, 3), "b": (3, 5)}, listener_of=lambda site: lambda done, total, waiting="": waits.append(waiting)
        )
        await s.check("b", (3, 5), hub.folder)
        assert any("rate limit" in each for each in waits) and not waits[-1]


async def test_another_site_has_to_know_a_files_hash_to_have_it_read(hub, tmp_path):
    listing = fetch_outline(HubName(ID), tmp_path / "outlines").listing
    blind = listing._replace(weights=(listing.weights[0]._replace(etag="unknown"),))
    async with sites(tmp_path, "a") as s:
        answer = s.weights["a"].hub_models.answer
        hub.sent.clear()
        request = peer_pb2.HubFilesRequest(name=ID, listing=blind.packed(), files=[0], download=True)
        assert await answer(request, ignore_progress) == [] and not hub.sent
        for wrong in ({"files": [1]}, {"listing": b"[]"}, {"name": ""}):
            fields = {"name": ID, "listing": request.listing, **wrong}
            with pytest.raises(RequestError, match="request for files of the hub is invalid"):
                await answer(peer_pb2.HubFilesRequest(**fields), ignore_progress)


def test_a_file_goes_to_who_has_it_then_to_who_needs_most_of_it_then_to_the_least_busy():
    everything = {0, 1, 2, 3}
    a = Downloader("a", b"", [5, 5, 0, 0], everything)
    b = Downloader("b", b"", [1, 1, 0, 0], everything, cached={1})
    offline = Downloader("c", b"", [0, 0, 9, 9])
    assert share_out(everything, [10, 20, 30, 5], [a, b, offline]) == {"a": [0, 2], "b": [1, 3]}


async def test_a_download_that_ends_before_its_first_hash_does_not_pin_the_commit(hub, tmp_path):
    folder = tmp_path / "a" / "outlines"
    outline = fetch_outline(HubName(ID), folder)
    async with sites(tmp_path, "a") as s:
        with trio.CancelScope() as scope:
            await s.download({"a": (0, 4)}, listener_of=lambda site: lambda *_: scope.cancel())
    assert scope.cancelled_caught and not outline.hashes.exists()
    outline.hashes.mkdir()  # as a peer leaves it that is killed
    prune_outlines(folder)
    assert find_outline(ID, folder) is None


@pytest.mark.parametrize("download", [False, True])
async def test_the_hashes_of_a_model_may_together_exceed_the_pipes_limit(hub, tmp_path, monkeypatch, download):
    monkeypatch.setattr("mesh.processes.pipe_calls.MAX_MESSAGE_BYTES", MIB)
    listing = fetch_outline(HubName(ID), tmp_path / "outlines").listing
    listing = listing._replace(weights=tuple(file._replace(size=20 << 30) for file in listing.weights))
    hashes = [bytes([number]) * (640 << 10) for number in (1, 2)]
    for file, each in zip(listing.weights, hashes, strict=True):
        HashBook(tmp_path / "a" / "weights" / "hashes").put(file, each)
    async with sites(tmp_path, "a") as s:
        request = peer_pb2.HubFilesRequest(name=ID, listing=listing.packed(), files=[0, 1], download=download)
        events = await s.weights["a"].hub_models.answer(request, ignore_progress)
    assert {event.file: event.hashes for event in events if event.HasField("file")} == dict(enumerate(hashes))


async def test_a_default_prompt_reaches_other_sites_and_the_root_of_release_0_2_is_still_served(hub, tmp_path):
    former = scan(hub.folder, ID).root
    (hub.folder / "config_sentence_transformers.json").write_text(
        '{"prompts": {"q": "q: "}, "default_prompt_name": "q"}'
    )
    async with sites(tmp_path) as s:
        await s.start("a", models=tmp_path)
        await s.start("b")
        a, b = s.weights.values()
        info = await a.inspect(str(hub.folder))
        await a.offer(ID, info.content)
        for root, prompt in ((scan(hub.folder, ID).root, "q: "), (former, "")):
            assert pooling_settings((await b.inspect(f"root:{root.hex()}")).tokenizer).prompt == prompt
            assert (await a.inspect(f"root:{root.hex()}")).path == str(hub.folder)
        assert len(s.held["a"]["models"]) == 1
