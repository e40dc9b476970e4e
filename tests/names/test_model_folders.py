"""Which GGUF files a site finds, and under which names."""

import json
from pathlib import Path

import pytest

from mesh.daemon.host.weights.local_models import LocalModels
from mesh.errors import ModelError
from mesh.models.gguf_parts import projector_of
from mesh.names.folders import find_models, read_modelfile, unreadable_stores
from mesh.protocol.modelfile import MAX_MODELFILE_BYTES, Modelfile
from tests.support.weights.ollama_store import create


def write(path, text="GGUF"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def manifest(store, name, digest, kinds=("template", "model")):
    layers = [{"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"} for kind in kinds]
    return write(store / "manifests/registry.ollama.ai" / name, json.dumps({"layers": layers}))


def test_each_whole_model_in_the_folder_is_found_once(tmp_path):
    whole = ("gull.Q4_0.gguf", "own/repo/Tern.GGUF", "big-00001-of-00002.gguf", "big-00002-of-00002.gguf")
    others = ("half-00001-of-00002.gguf", "mmproj-gull.gguf", "gull-eagle3.gguf", ".hidden.gguf", "a/gull.Q4_0.gguf")
    for name in (*whole, *others, "taken/config.json", "taken.gguf"):
        write(tmp_path / "models" / name)
    (tmp_path / "models/outside.gguf").symlink_to(write(tmp_path / "private.gguf"))
    found = find_models(tmp_path / "models", (), tmp_path / "links")
    sizes = {name: each.size_bytes for name, each in found.items()}
    assert sizes == {"gull.Q4_0": 4, "Tern": 4, "big-00001-of-00002": 8}
    assert found["gull.Q4_0"].path == str(tmp_path / "models/gull.Q4_0.gguf")


def test_other_programs_models_are_found_only_on_request_and_stay_where_they_are(tmp_path, monkeypatch):
    store, links = tmp_path / "ollama", tmp_path / "links"
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("OLLAMA_MODELS", str(store))
    write(tmp_path / ".lmstudio/models/own/repo/tern-Q8_0.gguf")
    old, new = (write(store / "blobs" / f"sha256-{digit * 64}") for digit in "ab")
    for name in ("library/gull/3b", "library/gull/latest", "ada/gull/3b"):
        last = manifest(store, name, "a" * 64)
    manifest(store, "library/tuned/1b", "a" * 64, ("model", "adapter"))
    manifest(store, "library/absent/1b", "c" * 64)
    manifest(store, "library/astray/1b", "../../x")
    write(store / "manifests/registry.ollama.ai/library/damaged/1b", "[")
    assert find_models(None, (), links) == {}
    found = find_models(None, ("ollama", "lmstudio"), links)
    assert set(found) == {"gull:3b", "gull", "ada-gull:3b", "tern-Q8_0"} and Path(found["gull"].path).samefile(old)
    last.unlink()
    manifest(store, "library/gull/latest", "b" * 64)
    found = find_models(None, (str(store),), links)
    assert set(found) == {"gull:3b", "gull"} and Path(found["gull"].path).samefile(new)
    assert find_models(None, (), links) == {} and not any(links.iterdir()) and old.exists()


@pytest.mark.parametrize("pattern", ["clinic", "clinic.gguf", "*/private"])
def test_a_withheld_file_is_not_announced_before_or_after_a_job_has_opened_it(tmp_path, pattern):
    file, _ = write(tmp_path / "models/private/clinic.gguf"), write(tmp_path / "models/gull.gguf")
    opened = write(tmp_path / "7951d53a/config.json").parent
    (opened / "model.gguf").symlink_to(file)
    entries = []
    local = LocalModels("a", withhold=[pattern], publish=entries.append, held=dict)
    local.found_changed(find_models(tmp_path / "models", (), tmp_path / "links"))
    local.note_opened(str(opened), "clinic")
    assert [[row["name"] for row in entry["models"]] for entry in entries] == [["gull"], ["gull"]]


def test_a_found_file_takes_no_name_that_is_another_models_path(tmp_path):
    for name in ("gull/model.safetensors", "gull/gull.gguf", "old/tern.gguf", "auk/auk.gguf"):
        write(tmp_path / name)
    (tmp_path / "tern.gguf").symlink_to(write(tmp_path / "tern-2.gguf"))
    assert set(find_models(tmp_path, (), tmp_path / "links")) == {"auk", "tern-2"}


def test_a_projector_in_ollamas_store_goes_with_its_model_alone(tmp_path):
    blob = write(tmp_path / "blobs" / f"sha256-{'a' * 64}")
    manifest(tmp_path, "library/llava/7b", "a" * 64, ("model", "projector"))
    manifest(tmp_path, "library/gull/7b", "a" * 64)
    found = {
        name: projector_of(Path(each.path))
        for name, each in find_models(None, (str(tmp_path),), tmp_path / "links").items()
    }
    assert found.keys() == {"llava:7b", "gull:7b"} and found["llava:7b"].samefile(blob) and found["gull:7b"] is None


def test_a_modelfile_is_read_from_its_layers_and_a_damaged_one_is_an_error(tmp_path):
    said = [{"role": "user", "content": "Ahoy?"}]
    flint = create(tmp_path, "flint", b"GGUF", system="Arr.", messages=said, params={"top_k": 3}, template="T")
    assert read_modelfile(flint, "flint") == Modelfile("Arr.", (("user", "Ahoy?"),), {"top_k": 3}, "T")
    assert read_modelfile(create(tmp_path, "base", b"GGUF", license="MIT"), "base") is None
    found = find_models(None, (str(tmp_path),), tmp_path / "links")
    assert found["flint"].modelfile_version and not found["base"].modelfile_version
    layers = ({"params": "["}, {"params": [1]}, {"params": '{"seed": NaN}'}, {"messages": [{"role": 1}]})
    for damaged in (*layers, {"messages": [7]}, {"system": "x" * (MAX_MODELFILE_BYTES + 1)}):
        with pytest.raises(ModelError, match="Modelfile"):
            read_modelfile(create(tmp_path, "damaged", b"GGUF", **damaged), "damaged")


def test_lm_studios_models_are_found_wherever_its_home_is_and_a_missing_store_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (line,) = unreadable_stores(["lmstudio", str(tmp_path)])
    assert f"no folder {tmp_path}/.lmstudio/models" in line
    write(tmp_path / ".lmstudio-home-pointer", f"{tmp_path}/moved\n")
    write(tmp_path / "moved/settings.json", json.dumps({"downloadsFolder": str(tmp_path / "disk")}))
    for name in ("moved/models/a/b/gull", ".cache/lm-studio/models/a/b/tern", "disk/a/b/auk"):
        write(tmp_path / f"{name}.gguf")
    assert set(find_models(None, ("lmstudio",), tmp_path / "links")) == {"gull", "tern", "auk"}
    assert not list(unreadable_stores(["lmstudio"]))
    (tmp_path / "loop").symlink_to("loop")
    assert "cannot be read" in next(unreadable_stores([str(tmp_path / "loop")]))
