"""Where a site looks for draft models, and which of them it takes for relatives of a model."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from mesh.daemon.host.weights.draft_search import DraftSearch
from mesh.daemon.host.weights.holdings import of_folder
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.daemon.jobs.model import ModelInfo
from mesh.errors import ModelError, ModelMissing
from mesh.names.catalog import catalog
from mesh.names.drafts import billions_of, likeness, listed_draft, listed_head
from mesh.names.shapes import catalog_shape
from topology.model import DraftHeadSpec, Format, ModelSpec

SPEC = ModelSpec("Qwen3-32B-Q4_K_M", 64, 5120, 64, 8, 128, 25600, 151936, False, "bfloat16", 4096)
GGUF = replace(SPEC, formats=(Format("q4_k", True, 1, 1, 1, 1),))
GB = 10**9


def write(path, size):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.truncate(size)
    return path


@pytest.fixture
def info(tmp_path):
    """A GGUF model as the inspector gives it: a folder of symlinks in the cache, named by a hash."""
    model = write(tmp_path / "models" / "Qwen3-32B-Q4_K_M.gguf", 20 * GB)
    folder = write(tmp_path / "cache" / "3f9a" / "config.json", 2).parent
    (folder / "model.gguf").symlink_to(model)
    return ModelInfo(GGUF, folder, frozenset(), path=str(folder), is_private=True)


def search(held=None, *, downloads=False, hub=(), incomplete=(), ask_to_hash=None):
    local = LocalModels("a", withhold=(), publish=lambda entry: None, held=lambda: held or {})
    local.alive = lambda site: True
    local.hub_changed(dict(hub), (), {})
    names = SimpleNamespace(is_at_hub=lambda name: name in incomplete)
    return DraftSearch(local, names, downloads=downloads, trusted=lambda site: site != "evil", ask_to_hash=ask_to_hash)


async def found(searching, info):
    return {Path(each.name).name: set(each.sites) for each in await searching.candidates(info)}


async def test_smaller_relatives_beside_a_gguf_file_are_found(info, tmp_path):
    sizes = {
        "Qwen3-0.6B-Q8_0.gguf": GB,
        "Qwen3-4B-Q8_0-00001-of-00002.gguf": GB,
        "Qwen3-4B-Q8_0-00002-of-00002.gguf": GB,
        "Qwen3-1.7B/config.json": 2,
        "Qwen3-1.7B/model.safetensors": 4 * GB,
        "Qwen3-30B-A3B-Q4_K_M.gguf": 18 * GB,
        "Qwen3-Embedding-0.6B-Q8_0.gguf": GB,
        "Qwen3-32B-mmproj-F16.gguf": GB,
        "Llama-3.2-1B-Q8_0.gguf": GB,
    }
    for name, size in sizes.items():
        write(tmp_path / "models" / name, size)
    names = ("Qwen3-0.6B-Q8_0.gguf", "Qwen3-4B-Q8_0-00001-of-00002.gguf", "Qwen3-1.7B")
    assert await found(search(), info) == {name: {"a"} for name in names}


async def test_complete_models_of_the_hubs_cache_are_found(info):
    hub = {"Qwen/Qwen3-0.6B": GB, "Qwen/Qwen3-1.7B": GB, "google/gemma-3-1b-it": GB}
    assert await found(search(hub=hub, incomplete={"Qwen/Qwen3-1.7B"}), info) == {"Qwen3-0.6B": {"a"}}


async def test_private_files_draft_only_at_their_home_and_only_for_a_private_model(info, tmp_path):
    write(tmp_path / "models" / "Qwen3-0.6B-Q8_0.gguf", GB)
    searching = search({"b": {"models": [of_folder("Qwen3-0.6B-Q8_0", GB)]}}, hub={"Qwen/Qwen3-1.7B": GB})
    assert [(each.is_private, each.sites) for each in await searching.candidates(info)] == [(True, {"a"})] * 2
    assert await found(searching, replace(info, is_private=False)) == {"Qwen3-0.6B-Q8_0": {"b"}}


async def test_only_the_catalog_names_downloads_and_only_where_they_are_allowed(info):
    held = {"b": {"hub": [["Qwen/Qwen3-1.7B", 4 * GB]]}}
    assert await found(search(held), info) == {}
    assert await found(search(held, downloads=True), info) == {"Qwen3-0.6B-GGUF:Q8_0": set()}


GPT_OSS = ModelInfo(replace(GGUF, name="unsloth/gpt-oss-120b-GGUF:F16"), Path(), frozenset(), outline="at the hub")
HEAD = "eagle3-gpt-oss-120b-Q8_0.gguf"


async def test_the_catalogs_head_is_a_download_for_a_model_without_one_within_the_limit(monkeypatch):
    assert await found(search(downloads=True), GPT_OSS) == {HEAD: set()}
    assert await found(search(), GPT_OSS) == {}
    with_head = replace(GPT_OSS, spec=replace(GPT_OSS.spec, head=DraftHeadSpec(1, 1, 1, True)))
    assert await found(search(downloads=True), with_head) == {}
    monkeypatch.setattr("mesh.names.drafts.MAX_DOWNLOAD_BYTES", GB // 2)
    assert await found(search(downloads=True), GPT_OSS) == {}


def test_every_head_of_the_catalog_may_be_downloaded_and_reads_layers_of_its_model():
    for entry in (each for each in catalog() if each.head):
        assert listed_head(entry.model) == listed_head(entry.head.file.rpartition("/")[0]) == entry.head
        assert max(entry.head.taps, default=1) <= catalog_shape(entry.model).layers


async def test_a_trusted_sites_model_is_opened_by_the_root_that_it_is_asked_for(info, monkeypatch):
    monkeypatch.setattr("mesh.daemon.host.weights.draft_search.GOSSIP_S", 0.0)
    row = of_folder("Qwen3-0.6B", GB)
    held = {"b": {"models": [row]}, "evil": {"models": [of_folder("Qwen3-1.7B", GB)]}}

    async def ask_to_hash(site, name):
        assert (site, name) == ("b", "Qwen3-0.6B")
        row["root"] = b"\1" * 32
        raise ModelMissing("no such root")

    searching = search(held, ask_to_hash=ask_to_hash)
    (candidate,) = await searching.candidates(info)
    assert await searching.located(candidate) == "root:" + "01" * 32
    held.clear()
    with pytest.raises(ModelError, match="b does not send"):
        await searching.located(candidate)


@pytest.mark.parametrize(
    ("model", "other", "related"),
    [
        ("SmolLM2-1.7B-Instruct.Q4_0.gguf", "HuggingFaceTB/SmolLM2-360M-Instruct", True),
        ("Meta-Llama-3.1-70B-Instruct-IQ4_XS-00001-of-00002.gguf", "Llama-3.2-3B-Instruct-Q8_0.gguf", True),
        ("meta-llama/Llama-2-70b-chat-hf", "TinyLlama-1.1B-Chat-v1.0", True),
        ("unsloth/Qwen3-Coder-480B-A35B-Instruct-GGUF:UD-Q4_K_XL", "Qwen3-1.7B", True),
        ("Qwen2.5-72B-Instruct", "SmolLM2-135M-Instruct", False),
        ("Qwen3-Reranker-8B", "Qwen3-0.6B", False),
    ],
)
def test_relatives_are_known_by_their_names(model, other, related):
    assert bool(likeness(model, other)) == related


def test_a_tuned_model_prefers_a_tuned_relative():
    assert likeness("Qwen2.5-72B-Instruct", "Qwen2.5-1.5B-Instruct") > likeness("Qwen2.5-72B-Instruct", "Qwen2.5-1.5B")


def test_sizes_are_read_from_names():
    names = ("SmolLM2-135M-Instruct.Q4_0.gguf", "Qwen/Qwen3-30B-A3B", "gemma-3-1b-it", "phi-4")
    assert [billions_of(name) for name in names] == [0.135, 30, 1, None]


def test_every_draft_of_the_catalog_is_in_it_and_much_smaller():
    for entry in catalog():
        draft = listed_draft(entry.model)
        assert bool(draft) == bool(entry.draft), entry.model
        assert draft is None or draft.billions < entry.billions / 2
