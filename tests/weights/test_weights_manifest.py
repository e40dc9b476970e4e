"""What names a model: the same bytes give the same root, and nothing that was changed on the way is believed."""

import hashlib
import json
import os
import shutil
import struct
import tracemalloc

import msgpack
import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import save_file

from mesh.errors import ModelError
from mesh.models.blocks.manifest import BLOCK_BYTES, FileEntry, Manifest, TensorRange, blocks_in, safe_name
from mesh.models.pooling import pooling_settings
from mesh.models.text.tokenizer_files import templates_of
from mesh.weights.scan import content_id, remember, remembered, scan, stats
from mesh.weights.texts import keep
from mesh.weights.transfer.serving import LocalModel


def folder(path, rows=700):
    path.mkdir()
    (path / "config.json").write_text(json.dumps({"num_attention_heads": 8, "num_key_value_heads": 4}))
    (path / "tokenizer.json").write_text("{}")
    (path / "notes.pdf").write_bytes(b"private")
    tensors = {f"model.layers.{i}.self_attn.q_proj.weight": numpy.full((rows, 512), i, numpy.float32) for i in range(3)}
    save_file(tensors, path / "model.safetensors")
    return path


def test_the_same_files_have_the_same_root_and_another_byte_gives_another(tmp_path):
    first, second = scan(folder(tmp_path / "a"), "m"), scan(folder(tmp_path / "b"), "another name")
    assert first.root == second.root
    path = tmp_path / "b" / "model.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    assert scan(tmp_path / "b", "m").root != first.root


def test_the_pooling_in_its_subfolder_travels_with_a_model(tmp_path):
    path = folder(tmp_path / "a", rows=1)
    (path / "1_Pooling").mkdir()
    (path / "1_Pooling" / "config.json").write_text('{"pooling_mode": "cls"}')
    served = LocalModel(path, scan(path, "m"))
    manifest = Manifest.decode(served.manifest.encoded, served.manifest.root, "m")
    (tmp_path / "b").mkdir()
    for block, file in enumerate(manifest.files):
        (tmp_path / "b" / file.name).write_bytes(served.read(block))
    assert pooling_settings(keep(tmp_path / "b", tmp_path / "kept")).pooling == "cls"
    assert scan(tmp_path / "b", "m").root == manifest.root


def test_the_template_for_tools_travels_and_the_model_keeps_its_former_root(tmp_path):
    path = folder(tmp_path / "a", rows=1)
    (path / "chat_template.jinja").write_text("plain")
    former = scan(path, "m")
    remember(tmp_path / "hashes", path, former, stats(path))
    (path / "additional_chat_templates").mkdir()
    (path / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    served = LocalModel(path, remembered(tmp_path / "hashes", path))
    manifest = Manifest.decode(served.manifest.encoded, served.manifest.root, "m")
    (tmp_path / "b").mkdir()
    for block, file in enumerate(manifest.files):
        (tmp_path / "b" / file.name).write_bytes(served.read(block))
    assert templates_of(keep(tmp_path / "b", tmp_path / "kept"), {}) == {"default": "plain", "tool_use": "tools"}
    assert scan(tmp_path / "b", "m") == scan(path, "m") == manifest != former == served.former.manifest


def test_the_poolings_defaults_are_content_only_if_they_change_results(tmp_path):
    path = folder(tmp_path / "a", rows=1)
    former, files, defaults = scan(path, "m"), content_id(path), path / "config_sentence_transformers.json"
    remember(tmp_path / "kept", path, former, stats(path))
    defaults.write_text('{"prompts": {"query": "query: "}, "default_prompt_name": null}')
    assert (scan(path, "m"), content_id(path)) == (former, files)
    defaults.write_text('{"prompts": {"query": "query: "}, "default_prompt_name": "query"}')
    served = LocalModel(path, remembered(tmp_path / "kept", path))
    assert served.manifest == scan(path, "m") != former == served.former.manifest and content_id(path) != files


def test_only_weights_settings_and_vocabularies_are_in_it(tmp_path):
    manifest = scan(folder(tmp_path / "a"), "m")
    assert [file.name for file in manifest.files] == ["model.safetensors", "config.json", "tokenizer.json"]
    assert (manifest.heads, manifest.kv_heads) == (8, 4)
    assert [tensor.rows for tensor in manifest.tensors] == [700] * 3


def test_what_nobody_reads_makes_no_other_model(tmp_path):
    first, second = folder(tmp_path / "a"), folder(tmp_path / "b")
    for name in ("README.md", "LICENSE.txt", "trainer_state.json", "optimizer.pt", "pytorch_model.bin", ".hidden.json"):
        (second / name).write_text("{}")
    (second / ".git").mkdir()
    # The index is not read where all weights are in one file.
    (second / "model.safetensors.index.json").write_text("{}")
    assert scan(first, "m").root == scan(second, "m").root
    (second / "chat_template.jinja").write_text("{{ messages }}")
    assert scan(first, "m").root != scan(second, "m").root


def test_an_edit_that_keeps_size_and_time_is_found_out(tmp_path):
    path, kept = folder(tmp_path / "a"), tmp_path / "kept"
    known = stats(path)
    remember(kept, path, scan(path, "m"), known)
    weights = path / "model.safetensors"
    before = weights.stat()
    with weights.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"\x7f")
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert remembered(kept, path) is None


def test_files_that_gain_or_lose_a_name_are_the_same(tmp_path):
    path = folder(tmp_path / "a")
    before = content_id(path)
    os.link(path / "model.safetensors", tmp_path / "another name")
    assert content_id(path) == before
    (tmp_path / "another name").unlink()
    assert content_id(path) == before
    (path / "model.safetensors").rename(path / "old")
    shutil.copyfile(path / "old", path / "model.safetensors")
    assert content_id(path) != before


def test_a_file_that_changes_while_it_is_hashed_is_an_error(tmp_path):
    path = folder(tmp_path / "a")

    def write(done, total):
        (path / "config.json").write_text("{} ")

    with pytest.raises(ModelError, match="change while they are read"):
        scan(path, "m", write)


def test_the_same_files_by_other_names_of_the_folder_are_the_same_and_a_copy_is_not(tmp_path):
    path = folder(tmp_path / "a")
    (tmp_path / "link").symlink_to(path)
    (tmp_path / "links").mkdir()
    for each in path.iterdir():
        (tmp_path / "links" / each.name).symlink_to(each)
    shutil.copytree(path, tmp_path / "copy")
    assert content_id(path) == content_id(tmp_path / "link") == content_id(tmp_path / "links")
    assert content_id(path) != content_id(tmp_path / "copy")


@pytest.mark.parametrize("inner", [b"\x90", b"\x80"])
def test_a_manifest_of_lists_where_values_belong_is_refused_before_they_take_memory(inner):
    many = 4 << 20
    data = b"\x96\x01" + msgpack.packb(BLOCK_BYTES) + b"\x91\x94\xdd" + many.to_bytes(4, "big") + inner * many
    tracemalloc.start()
    try:
        with pytest.raises(ModelError, match="is not one"):
            Manifest.decode(data, hashlib.sha256(data).digest(), "m")
        assert tracemalloc.get_traced_memory()[1] < 3 * many
    finally:
        tracemalloc.stop()


def test_every_block_fits_its_hash_and_no_other_does(tmp_path):
    path = folder(tmp_path / "a")
    manifest = scan(path, "m")
    data = (path / "model.safetensors").read_bytes()
    assert manifest.blocks == blocks_in(len(data)) + 2
    for block in range(blocks_in(len(data))):
        part = data[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES]
        assert manifest.fits(block, part)
        assert not manifest.fits(block, part[:-1])
        assert not manifest.fits(block, bytes([part[0] ^ 1]) + part[1:])


def test_what_was_read_once_is_read_again_only_when_a_file_changed(tmp_path):
    path, kept = folder(tmp_path / "a"), tmp_path / "kept"
    assert remembered(kept, path) is None
    manifest = scan(path, "m")
    remember(kept, path, manifest, stats(path))
    assert remembered(kept, path) == manifest
    (path / "config.json").write_text('{"num_key_value_heads": 2}')
    assert remembered(kept, path) is None


@pytest.mark.parametrize("damage", [b"", b"\xff" * 20, struct.pack("<Q", 1 << 60)])
def test_a_file_that_is_no_model_is_an_error_of_one_line(tmp_path, damage):
    path = folder(tmp_path / "a")
    (path / "model.safetensors").write_bytes(damage)
    with pytest.raises(ModelError) as caught:
        scan(path, "m")
    assert "\n" not in str(caught.value)


def example():
    return Manifest("m", (FileEntry("w", BLOCK_BYTES + 5, 9, b"d" * 64),), (TensorRange("t", 0, 9, 40, 4),), 4, 2)


def test_a_manifest_survives_its_encoding_and_is_refused_under_another_root():
    manifest = example()
    assert Manifest.decode(manifest.encoded, manifest.root, "m") == manifest
    with pytest.raises(ModelError, match="another's"):
        Manifest.decode(manifest.encoded, bytes(32), "m")


names = st.sampled_from(["w", "../w", "/etc/passwd", "", ".hidden", "a/b", 7, None])
numbers = st.sampled_from([0, 1, 5, -1, BLOCK_BYTES, 1 << 62, 1.5, None, "3"])
hostile = {"name": names, "digests": st.sampled_from([b"", b"d" * 32, b"d" * 33, None])}
hostile |= dict.fromkeys(("size", "head", "at"), numbers)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.one_of(st.tuples(st.just(key), values) for key, values in hostile.items()), max_size=2))
def test_a_hostile_manifest_is_refused_in_one_way(changes):
    import hashlib

    valid = {"name": "w", "size": 5, "head": 0, "digests": b"d" * 32, "at": 0}
    name, size, head, digests, at = (valid | dict(changes)).values()
    document = [1, BLOCK_BYTES, [[name, size, head, digests]], [["t", 0, at, 1, 1]], 0, 0]
    data = msgpack.packb(document)
    try:
        manifest = Manifest.decode(data, hashlib.sha256(data).digest(), "m")
    except ModelError:
        return
    assert all("/" not in file.name and not file.name.startswith(".") for file in manifest.files)
    assert all(0 <= tensor.offset < manifest.files[0].size for tensor in manifest.tensors)


@given(st.text(max_size=300))
@settings(max_examples=50, deadline=None)
def test_any_name_becomes_one_of_a_folder(name):
    made = safe_name(name)
    assert made and "/" not in made and not made.startswith(".") and len(made) <= 120
