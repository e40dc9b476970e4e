"""A GGUF file is one in any letter case of its suffix."""

import gguf
import numpy as np
import pytest

from mesh.client.spec import model_name
from mesh.models.gguf_parts import is_bare, part_files
from mesh.models.hub import HubName, snapshot
from mesh.models.resolve import resolve
from mesh.names.drafts import beside, weight_bytes
from mesh.names.hub_cache import cached_models
from mesh.weights.scan import content_id, scan

SUFFIXES = pytest.mark.parametrize("suffix", [".GGUF", ".Gguf"])


@SUFFIXES
def test_a_file_is_found_opened_and_hashed(tmp_path, monkeypatch, suffix):
    file = tmp_path / f"gull{suffix}"
    writer = gguf.GGUFWriter(file, "llama")
    writer.add_tensor("blk.0.attn_q.weight", np.zeros((32, 32), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    assert resolve(str(file)) == resolve(str(tmp_path)) == file and is_bare(str(file))
    monkeypatch.chdir(tmp_path)
    assert model_name(f"folder/absent{suffix}") == str(tmp_path / f"folder/absent{suffix}")
    assert model_name(f"absent{suffix}") == f"absent{suffix}"  # another site may serve it
    (tmp_path / "config.json").write_text('{"num_hidden_layers": 1}')
    assert scan(tmp_path, "gull").weight_files == {file.name}
    before = content_id(tmp_path)
    file.write_bytes(b"other")
    assert content_id(tmp_path) != before


@SUFFIXES
def test_a_split_model_is_found_in_the_hubs_cache(tmp_path, suffix):
    folder = tmp_path / "models--a--m" / "snapshots" / "main"
    folder.mkdir(parents=True)
    parts = [folder / f"m-Q8_0-0000{part}-of-00002{suffix}" for part in (1, 2)]
    for part in parts:
        part.write_text("weights")
    assert part_files(parts[0]) == parts
    assert snapshot("a/m:Q8_0", tmp_path) == snapshot(f"a/m/{parts[1].name}", tmp_path) == parts[0]
    assert HubName("a/m").choose_gguf(part.name for part in parts) == [part.name for part in parts]
    assert [model.files for model in cached_models(tmp_path)] == [tuple(parts)]


@SUFFIXES
def test_a_smaller_file_may_draft(tmp_path, suffix):
    large, small = tmp_path / f"gull-8B{suffix}", tmp_path / f"gull-1B{suffix}"
    large.write_bytes(bytes(8))
    small.write_bytes(bytes(1))
    assert beside(large) == [small] and weight_bytes(small) == 1
