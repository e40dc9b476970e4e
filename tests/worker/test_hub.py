"""What the hub's cache holds is served when the files that are needed are there, as transformers does offline."""

import json

import numpy
import pytest
from huggingface_hub import constants
from safetensors.numpy import save_file

from mesh.errors import ModelError, ModelMissing
from mesh.models.hub import parse, revision_of, snapshot
from mesh.models.resolve import resolve
from mesh.names.reference import ModelRef
from mesh.weights.locate import candidates, locate, places
from mesh.weights.same_machine import SameMachine

ID, COMMIT = "org/model", "0123456789abcdef0123456789abcdef01234567"


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """A hub's cache with one snapshot, whose files are links to blobs."""
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)  # what was read from it when another test imported this
    home = tmp_path / "hub" / "models--org--model"
    folder = home / "snapshots" / COMMIT
    for made in (home / "blobs", home / "refs", home / "trees", folder):
        made.mkdir(parents=True)
    (home / "refs" / "main").write_text(COMMIT)
    (home / "blobs" / "config").write_text("{}")
    save_file({"w": numpy.zeros(3, numpy.float32)}, home / "blobs" / "weights")
    (folder / "config.json").symlink_to(home / "blobs" / "config")
    (folder / "model.safetensors").symlink_to(home / "blobs" / "weights")
    # What the repository has beside them, and whoever downloaded did not want.
    listing = [{"path": name} for name in ("config.json", "model.safetensors", "extra.json", "onnx/config.json")]
    (home / "trees" / f"{COMMIT}.json").write_text(json.dumps(listing))
    return folder


@pytest.mark.parametrize("name", [ID, f"{ID}@main", f"{ID}@{COMMIT}"])
def test_a_snapshot_without_the_files_that_a_filter_left_out_is_served(cache, name):
    assert resolve(name) == cache and snapshot(name) == cache and revision_of(cache) == COMMIT
    assert candidates(name, None) == places(name) == [str(cache)]


def test_a_snapshot_without_its_weights_says_which_file_is_missing(cache):
    (cache / "model.safetensors").unlink()
    (cache / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": "model-1-of-2.safetensors"}}))
    with pytest.raises(ModelError, match=r"model-1-of-2\.safetensors is missing"):
        resolve(ID)


def test_a_snapshot_of_a_gguf_file_is_that_file(cache):
    for path in cache.iterdir():
        path.unlink()
    (cache / "model-Q8_0.gguf").touch()
    assert resolve(ID) == cache / "model-Q8_0.gguf"
    (cache / "model-Q4_0.gguf").touch()
    with pytest.raises(ModelError, match=r"holds 2 GGUF models: name one of org/model:Q4_0, :Q8_0"):
        resolve(ID)


@pytest.mark.parametrize("name", ["org/other", f"{ID}@v2", "org/..", f"{ID}@../../x"])
def test_what_the_cache_does_not_have_is_refused(cache, name):
    assert snapshot(name) is None
    with pytest.raises(ModelError):
        resolve(name)


def test_ids_are_told_from_paths():
    assert parse("org/model-1.5") == ("org/model-1.5", "main")
    assert parse("org/model@refs/pr/3") == ("org/model", "refs/pr/3")
    assert [parse(name) for name in ("model", "./org/model", "/org/model", "a/b/c", "~/model", "org/..")] == [None] * 6


def test_a_path_of_another_site_is_looked_for_where_this_one_keeps_its_models(tmp_path):
    own = tmp_path / "models" / "llama"
    own.mkdir(parents=True)
    assert candidates("/mnt/elsewhere/llama/", tmp_path / "models") == [str(own)]
    assert candidates(str(own / "."), tmp_path / "models") == [str(own)]
    assert candidates("/mnt/elsewhere/other", tmp_path / "models") == []
    (tmp_path / "models" / "out").symlink_to(tmp_path)
    assert candidates("out", tmp_path / "models") == []
    with pytest.raises(ModelMissing):
        locate(ModelRef.resolved("/mnt/elsewhere/llama"), None)


def model(path):
    path.mkdir(parents=True)
    (path / "config.json").write_text("{}")
    return path


def test_another_sites_path_is_none_here(tmp_path):
    secret = model(tmp_path / "private" / "llama")
    assert candidates(str(secret), None) == []
    (tmp_path / "models").mkdir()
    assert candidates(str(secret), tmp_path / "models") == []


def test_nothing_outside_of_the_folder_of_models_is_opened_by_any_name(tmp_path, cache, monkeypatch):
    home, outside = tmp_path / "models", model(tmp_path / "outside" / "llama")
    own = model(home / "own")
    monkeypatch.chdir(tmp_path)  # where `outside/llama` reads as an id of the hub's
    (home / "link").symlink_to(outside)
    for name in (
        str(outside),
        "../outside/llama",
        "own/../../outside/llama",
        "outside/llama",
        "link",
        ID,
        ".",
        "",
        "~",
    ):
        with pytest.raises(ModelMissing, match="below this site's folder of models"):
            locate(ModelRef.resolved(name), home)
    assert locate(ModelRef.resolved("own"), home) == locate(ModelRef.resolved(str(own)), home) == str(own)
    (own / "chat_template.jinja").symlink_to("/etc/hostname")
    with pytest.raises(ModelError, match=r"chat_template\.jinja of the model own links to something"):
        locate(ModelRef.resolved("own"), home)
    assert candidates("own", home) == []


def test_the_folder_of_models_may_be_the_hubs_cache(tmp_path, cache):
    assert locate(ModelRef.resolved(ID), tmp_path / "hub") == str(cache) and candidates(ID, tmp_path / "hub") == [
        str(cache)
    ]


def test_sites_of_one_machine_and_user_find_each_others_folders_by_the_word_alone(tmp_path):
    folder, word = tmp_path / "beside", "ab" * 16
    SameMachine(folder).note(word, str(tmp_path / "m"))
    assert SameMachine(folder).find(word) == str(tmp_path / "m")
    assert [SameMachine(folder).find(other) for other in ("cd" * 16, "..", "/etc", f"../beside/{word}")] == [None] * 4
    folder.chmod(0o777)  # others could have put links there
    assert SameMachine(folder).find(word) is None
