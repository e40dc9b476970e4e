"""What a name may resolve to at a peer, by who asks and by who published it."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from mesh.app.peer import _entry
from mesh.common.codec import convert
from mesh.daemon.host.weights.holdings import of_folder
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.daemon.host.weights.names import ModelNames
from mesh.daemon.host.weights.published import PublishedModels
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.jobs.sleepers import NoSleepers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.services.model_directory import LISTING_S, ModelDirectory
from mesh.errors import JobNotFound, ModelError, RequestError
from mesh.names import hub_cache
from mesh.names.entries import JobLocation
from mesh.names.fingerprint import fingerprint
from mesh.names.folders import FoundModel
from mesh.names.listing import listing
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex, choose
from tests.support.paths import SMOLLM
from topology.constraints import PRIORITIES
from topology.explain.eviction import RunningJob

ADMIN, ADA, BOB = User("root", administrator=True), User("ada"), User("bob")


@pytest.fixture(autouse=True)
def _empty_hub_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)


def directory(tmp_path, *, jobs=(), opened=(), remote=(), models=None, publish=lambda entry: None, elsewhere=dict):
    held = {"lima": {"models": [of_folder(name, 1) for name in remote]}}
    local = LocalModels("here", withhold=(), publish=publish, held=lambda: held)
    local.alive, local.opened = (lambda site: True), dict(opened)
    weights = SimpleNamespace(site="here", local=local, published=PublishedModels(tmp_path / "published"))
    weights.names = SimpleNamespace(trusts=lambda site: False)
    weights.forget_outline = lambda model: None
    registry = Mock(__iter__=lambda _: (SimpleNamespace(job=job) for job in jobs), is_open=lambda: False)
    return ModelDirectory(
        registry, weights, SimpleNamespace(running=dict, sleepers=NoSleepers()), elsewhere, models=models, aliases={}
    )


async def test_a_folder_that_a_job_opened_is_found_by_its_name_for_administrators_alone(tmp_path):
    folder = tmp_path / "own" / "Parrot"
    folder.mkdir(parents=True)
    found = directory(tmp_path, opened={str(folder): "Parrot"})
    assert await found.resolve("parrot", ADMIN) == str(folder)
    assert list(await found.held(ADMIN)) == ["Parrot"] and not await found.held(ADA)
    with pytest.raises(ModelError, match="no model is called 'parrot': give"):
        await found.resolve("parrot", ADA)


async def test_a_site_whose_gossip_entries_are_full_still_lists_its_hub_cache(tmp_path, monkeypatch, caplog):
    def full(entry):
        raise ValueError("a site may publish 65536 bytes in all")

    monkeypatch.setattr(hub_cache, "cached_models", lambda cache: [hub_cache.HubCacheModel("own/parrot", 1, ())])
    (site, *_) = (await directory(tmp_path, publish=full).describe(ADMIN))["sites"]
    assert [row["name"] for row in site["models"]] == ["own/parrot"] and "65536 bytes" in caplog.text


async def test_an_opened_gguf_model_resolves_to_its_file_and_not_to_a_hash(tmp_path):
    links = tmp_path / "7951d53a68a77bfc"
    links.mkdir()
    (links / "model.gguf").symlink_to(tmp_path / "gull-Q4_0.gguf")
    found = directory(tmp_path, opened={str(links): "gull-Q4_0"})
    assert await found.resolve("gull:q4_0", ADMIN) == str(tmp_path / "gull-Q4_0.gguf")


async def test_the_name_of_another_users_job_changes_no_short_name(tmp_path):
    job = OwnedJob(new_id("here"), "bob/own", "auto", {}, "here", names=["gpt2"], rights=Rights("bob"))
    found = directory(tmp_path, jobs=[job])
    assert await found.resolve("gpt2", BOB) == "bob/own"
    assert await found.resolve("gpt2", ADA) == "openai-community/gpt2"


@pytest.mark.parametrize("published", ["/srv/parrot", "../parrot", "own/parrot", "https://example.org/parrot"])
async def test_no_name_of_another_site_leads_to_a_path_here(tmp_path, published):
    (tmp_path / "own" / "parrot").mkdir(parents=True)
    with pytest.raises(ModelError, match="no model is called 'parrot'"):
        await directory(tmp_path, remote=[published]).resolve("parrot", ADMIN)


async def test_a_short_name_finds_the_folder_of_its_repository_below_models(tmp_path):
    (tmp_path / "models" / "SmolLM2-360M-Instruct").mkdir(parents=True)
    (tmp_path / "models" / "gull.Q4_0.gguf").touch()
    found = directory(tmp_path, models=tmp_path / "models")
    assert await found.resolve("smollm2:360m", ADA) == "SmolLM2-360M-Instruct"
    assert await found.resolve("Gull:q4_0", ADA) == "gull.Q4_0.gguf"


@pytest.mark.parametrize(
    ("served", "removed"),
    [("a/m:Q4_0", "a/m/m-Q4_0.gguf"), ("a/m/m-Q4_0.gguf", "a/m:Q4_0"), ("a/m", "a/m:Q4_0"), ("a/m@c0ffee", "a/m:Q4_0")],
)
async def test_a_file_that_a_job_uses_is_not_removed_by_another_of_its_names(tmp_path, served, removed):
    home = tmp_path / "hub" / "models--a--m"
    file = home / "snapshots" / "c0ffee" / "m-Q4_0.gguf"
    for path, text in ((file, "weights"), (home / "refs" / "main", "c0ffee")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    found = directory(tmp_path, jobs=[OwnedJob("j", served, "auto", {}, "here")])
    with pytest.raises(RequestError, match="is in use: end job j first"):
        await found.remove(removed, ADMIN)
    assert file.exists()
    with pytest.raises(ModelError, match="has no copy of a/m:Q8_0"):
        await found.remove("a/m:Q8_0", ADMIN)


@pytest.mark.parametrize("removed", ["a/m", "a/m:Q4_0", "a/m/m-Q4_0.gguf"])
async def test_a_file_of_the_hubs_cache_is_not_removed_while_a_job_uses_it_by_its_path(tmp_path, removed):
    home = tmp_path / "hub" / "models--a--m"
    used, other = (home / "snapshots" / "c0ffee" / f"m-{tag}.gguf" for tag in ("Q4_0", "Q8_0"))
    for path, text in ((home / "blobs" / "1", "weights"), (other, "others"), (home / "refs" / "main", "c0ffee")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    used.symlink_to(home / "blobs" / "1")
    found = directory(tmp_path, jobs=[OwnedJob("j", str(used), "auto", {}, "here")])
    with pytest.raises(RequestError, match="is in use: end job j first"):
        await found.remove(removed, ADMIN)
    assert (await found.remove("a/m:Q8_0", ADMIN))["freed_bytes"] and used.exists()


@pytest.mark.parametrize("removed", ["a/m", "a/m:Q4_0"])
@pytest.mark.parametrize("use", ["draft", "another peer's", "another peer's draft", "another peer's adapters"])
async def test_a_path_in_the_hubs_cache_is_in_use_as_a_draft_and_by_another_peers_job(tmp_path, use, removed):
    home = tmp_path / "hub" / "models--a--m"
    file = home / "snapshots" / "c0ffee" / "m-Q4_0.gguf"
    for path, text in ((file, "weights"), (file.with_stem("m-Q8_0"), "others"), (home / "refs" / "main", "c0ffee")):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    entry = PublishedJob(model=file.name, fingerprint=fingerprint(file).sampled, held={"here/cpu0": 1})
    users = {
        "draft": {"jobs": [OwnedJob("j", "other/large", "auto", {"draft": str(file)}, "here")]},
        "another peer's": {"elsewhere": lambda: {"j": ("lima", entry)}},
    }
    for key in ("draft", "adapters"):
        job = OwnedJob("j", "other/large", "auto", {key: str(file)}, "lima")
        gossip = {"j": ("lima", convert(_entry(job) | {"held": entry.held}, PublishedJob))}
        users[f"another peer's {key}"] = {"elsewhere": gossip.copy}
    models = directory(tmp_path, **users[use])
    with pytest.raises(RequestError, match="is in use: end job j first"):
        await models.remove(removed, ADMIN)
    assert (await models.remove("a/m:Q8_0", ADMIN))["freed_bytes"] and file.exists()


@pytest.mark.parametrize(("answers", "said"), [(True, "that of lima is root:7272"), (False, "but lima holds it")])
async def test_a_site_that_alone_holds_a_model_is_asked_for_its_root(tmp_path, monkeypatch, answers, said):
    row = of_folder("Parrot", 1)
    held = {"lima": {"models": [row]}}
    local = LocalModels("here", withhold=(), publish=lambda entry: None, held=lambda: held)
    local.alive = lambda site: True
    published = PublishedModels(tmp_path / "published")
    names = ModelNames(
        "here", None, published, announced=lambda: [("lima", [row])], trust_texts=(), holdings=local.holdings
    )

    async def ticket(request, timeout_s):
        if answers and request.name == "Parrot":
            row["root"] = b"r" * 32
        raise ModelError("nothing of that root is here")

    view = SimpleNamespace(alive=lambda site: True, remote=lambda site: SimpleNamespace(weights=ticket))
    if not answers:
        monkeypatch.setattr("mesh.daemon.services.model_directory.HASH_S", 0.0)
    await ModelDirectory([], SimpleNamespace(site="here", names=names), view, dict, models=None, aliases={}).find_root(
        "Parrot"
    )
    with pytest.raises(ModelError, match=said):
        names.root("Parrot", "no model")


@pytest.mark.parametrize(
    ("trust_texts", "is_open", "is_taken"),
    [(None, True, True), (None, False, False), ((), True, False), (("oslo",), True, False), (("li*",), False, True)],
)
async def test_another_sites_model_is_offered_by_name_only_if_its_texts_are_trusted(
    tmp_path, trust_texts, is_open, is_taken
):
    found = directory(tmp_path, remote=["llama3.2:3b"])
    names = found._weights.names = ModelNames(
        "here", None, found._weights.published, announced=list, trust_texts=trust_texts
    )
    names.is_open = lambda: is_open
    assert list(await found.held(ADA)) == ["llama3.2:3b"] * is_taken
    assert await found.resolve("llama3.2:3b", ADA) == (
        "llama3.2:3b" if is_taken else "meta-llama/Llama-3.2-3B-Instruct"
    )


LONG, FILE = "an-organisation/" + "long-" * 9 + "GGUF", "m-" * 40 + "Q4_0.gguf"


def drafted_by(name):
    """A job whose plan has chosen a draft model by itself."""
    sizes = {"vocab": 1, "hidden": 1, "tied_embeddings": True, "layers": 1, "layer_parameters": 1}
    plan = SimpleNamespace(model=SimpleNamespace(drafting=SimpleNamespace(name=name), adapters=(), **sizes))
    return OwnedJob("j", "other/large", "auto", {}, "here", plan=plan)


@pytest.mark.parametrize("own", [True, False])
@pytest.mark.parametrize("removed", [LONG, f"{LONG}:Q4_0"])
@pytest.mark.parametrize(
    "job",
    [
        OwnedJob("j", f"{LONG}:Q4_0", "auto", {}, "here"),
        OwnedJob("j", f"{LONG}@c0ffee", "auto", {}, "here"),
        OwnedJob("j", f"{LONG}/{FILE}", "auto", {}, "here"),
        OwnedJob("j", "other/large", "auto", {"draft": f"{LONG}:Q4_0"}, "here"),
        drafted_by(LONG),
    ],
)
async def test_a_model_that_drafts_or_has_a_long_name_is_not_removed_under_a_job(
    tmp_path, monkeypatch, job, removed, own
):
    monkeypatch.setattr(OwnedJob, "held_bytes", {"here/cpu0": 1})
    used, unused = (tmp_path / "hub" / f"models--{each.replace('/', '--')}" for each in (LONG, f"{LONG}-2"))
    for home in (used, unused):
        for path, text in ((home / "snapshots" / "c0ffee" / "m-Q4_0.gguf", "w"), (home / "refs" / "main", "c0ffee")):
            path.parent.mkdir(parents=True)
            path.write_text(text)
    (used / "snapshots" / "c0ffee" / "m-Q4_0.gguf").rename(used / "snapshots" / "c0ffee" / FILE)
    gossip = {} if own else {"j": ("lima", convert(_entry(job), PublishedJob))}
    found = directory(tmp_path, jobs=[job] if own else [], elsewhere=lambda: gossip)
    with pytest.raises(RequestError, match="is in use: end job j first"):
        await found.remove(removed, ADMIN)
    assert (await found.remove(f"{LONG}-2", ADMIN))["freed_bytes"] and used.exists()


@pytest.mark.parametrize(("is_blob", "name"), [(False, "gull.gguf"), (True, "gull")])
async def test_a_held_model_has_the_name_that_its_job_gets(tmp_path, is_blob, name):
    found = directory(tmp_path)
    found._find_files = lambda: {"gull": FoundModel("/store/gull.gguf", 1, is_blob)}
    assert list(await found.held(ADA)) == [name]
    assert {await found.resolve(typed, ADA) for typed in ("gull", "gull.gguf")} == {name}


@pytest.mark.parametrize(("priority", "fits"), [(PRIORITIES[0], True), (0, False)])
async def test_a_model_fits_the_memory_that_idle_models_give_up(tmp_path, priority, fits):
    found = directory(tmp_path, remote=["gull"])
    found._view.running = lambda: {"j": ("lima", RunningJob("j", priority, {"lima/cpu0": 10}))}
    listed = listing((), await found.describe(ADMIN), 0)
    assert (listed["free_bytes"], listed["models"][0]["fits"]) == (0, fits)


def test_a_members_folder_does_not_stand_in_for_a_model_of_the_hub(tmp_path):
    rows = [("lima", [of_folder("Parrot", 1) | {"root": b"r" * 32}])]
    names = ModelNames("here", None, PublishedModels(tmp_path), announced=lambda: rows, trust_texts=None)
    names.is_open = lambda: True
    assert names.root("Parrot", "") == (b"r" * 32, "Parrot")
    with pytest.raises(ModelError, match="Submit it by that root"):
        names.root("makers/Parrot", "")


def test_a_folder_and_a_file_of_one_name_have_different_ids():
    jobs = [OwnedJob(name, f"/models/{name}", "auto", {}, "a") for name in ("gull", "gull.gguf")]
    ids = [_entry(job)["model"] for job in jobs]
    known = [JobLocation(str(len(each)), (each,), "", "ready", False, True, True) for each in ids]
    assert [choose(ModelIndex(jobs=known).route(parse(each))).names[-1] for each in ids] == ids == ["gull", "gull.gguf"]


def test_a_model_is_listed_with_the_size_of_its_weights_and_not_of_what_was_made_from_them(tmp_path):
    file, kept = tmp_path / "gull.gguf", tmp_path / "kept"
    file.write_bytes(bytes(1000))
    kept.mkdir()
    (kept / "model.gguf").symlink_to(file)
    for name in ("config.json", "tokenizer.json"):
        (kept / name).write_text("{}")
    lima = LocalModels("lima", withhold=(), publish=lambda entry: None, held=dict, folders=[tmp_path])
    lima.note_opened(str(kept), "gull")
    assert [row["bytes"] for row in listing((), {"sites": lima.holdings()}, 0)["models"]] == [1000]


async def test_a_site_without_pytorch_knows_which_models_of_another_site_need_it(tmp_path, monkeypatch):
    held = {}
    lima = LocalModels(
        "lima", withhold=(), publish=lambda entry: held.update(lima=entry), held=dict, folders=[tmp_path, SMOLLM]
    )
    for name, file in ("parrot", "model.safetensors"), ("gull", "model.gguf"):
        (tmp_path / name).mkdir()
        (tmp_path / name / file).touch()
        lima.note_opened(str(tmp_path / name), name)
    lima.note_opened(str(SMOLLM), "converted")
    downloaded = dict.fromkeys(("own/tern", "own/tern-GGUF", "own/llama"), tmp_path / "hub")
    lima.hub_changed({"own/tern": 1, "own/tern-GGUF:Q4_0": 1, "own/llama": 1}, ["own/llama"], downloaded)
    found = directory(tmp_path)
    found._weights.local._held = lambda: held
    assert not found.lacking_pytorch()
    monkeypatch.setattr("mesh.daemon.services.model_directory.has_pytorch", lambda: False)
    rows = listing((), await found.describe(ADMIN), 0)["models"]
    assert {row["name"] for row in rows if row["needs_pytorch"]} == found.lacking_pytorch() == {"parrot", "own/tern"}


@pytest.mark.parametrize(("is_awake", "listed_at_s", "waited_s"), [(True, 3, 3), (True, 99, LISTING_S), (False, 3, 0)])
async def test_a_site_that_has_just_woken_gets_time_to_list_its_model(autojump_clock, is_awake, listed_at_s, waited_s):
    lima = {"site": "lima", "models": [{"name": "parrot"}]}
    local = SimpleNamespace(holdings=lambda private: [lima] * (trio.current_time() >= listed_at_s))
    view = SimpleNamespace(alive=lambda site: is_awake)
    models = ModelDirectory([], SimpleNamespace(local=local), view, dict, models=None, aliases={})
    await models.wait_listed("parrot", {"lima"})
    assert trio.current_time() == waited_s


def test_a_misspelt_model_is_named_in_its_refusal_while_no_job_runs():
    with pytest.raises(JobNotFound, match=r"serves 'parot'.*/v1/models"):
        ModelIndex(startable=["parrot"], loads=True).route(parse("parot"))
