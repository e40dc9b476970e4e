"""Mutated model files: every decoder takes them or refuses them with a ModelError of one line, and takes little memory.

A few thousand in all by default; `ISTHMUS_FUZZ=1000000 python -m pytest tests/worker/test_model_file_fuzz.py` does a
million of each kind.
"""

import hashlib
import json
import os
import random
import tracemalloc

import gguf
import numpy
import pytest
from safetensors.numpy import save_file
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from mesh.errors import ModelError
from mesh.frontend.calls import OpenTokenizer
from mesh.frontend.operations import HelperOperations
from mesh.models.blocks.manifest import Manifest
from mesh.models.families import check_served
from mesh.models.files import read_config, weight_files
from mesh.models.gguf_config import config_of, names
from mesh.models.gguf_header import read_header as read_gguf
from mesh.models.safetensors_header import read_header as read_safetensors
from mesh.models.text.gguf_tokenizer import check_tokenizer
from mesh.weights.scan import scan

ROUNDS = int(os.environ.get("ISTHMUS_FUZZ", "600"))
#: What decoding a file of some kilobytes may take.
MEMORY_BYTES = 32 << 20
#: Values that stand where others belong.
STRANGE = (
    None, True, -1, 0, 2**63, 10**400, 1e308, float("nan"), "", "x" * 5000, "\x1b[2J\n", "../..", [], {}, [[]] * 99,
    {"a": {"a": []}}, list(range(300)),
)  # fmt: skip


def spoilt(data, chance):
    """Bytes that went wrong in one of several ways."""
    way, found = chance.randrange(6), bytearray(data)
    at = chance.randrange(len(found))
    if way == 0:
        return bytes(found[:at])
    if way == 1:
        return bytes(found[:at]) + chance.randbytes(chance.randrange(40)) + bytes(found[at:])
    if way == 2:  # a length or a count, as large as can be or a little off
        found[at : at + 8] = chance.choice((2**64 - 1, 2**63, 2**40, 2**31, len(data), 0)).to_bytes(8, "little")
    elif way == 3:
        other = chance.randrange(len(found))
        found[at : at + 16] = found[other : other + 16]
    for _ in range(chance.randrange(1, 4)):
        found[chance.randrange(len(found))] ^= 1 << chance.randrange(8)
    return bytes(found)


def changed(document, chance):
    """A JSON document, as bytes, in which one value somewhere is another, or some bytes are."""
    if chance.random() < 0.3:
        return spoilt(json.dumps(document).encode(), chance)
    document = json.loads(json.dumps(document))
    place = document
    while True:
        key = chance.choice(list(place) if isinstance(place, dict) else range(len(place)))
        if not (isinstance(place[key], dict | list) and place[key] and chance.random() < 0.8):
            break
        place = place[key]
    place[key] = chance.choice(STRANGE)
    return json.dumps(document).encode()


def make_gguf(path):
    """A llama of one layer with a vocabulary."""
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(1)
    writer.add_context_length(64)
    writer.add_embedding_length(16)
    writer.add_feed_forward_length(32)
    writer.add_head_count(2)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_token_list(["a", "b", "ab", "<s>"])
    writer.add_token_types([1, 1, 1, 3])
    writer.add_token_merges(["a b"])
    matrices = {"attn_q": (16, 16), "attn_k": (16, 16), "attn_v": (16, 16), "attn_output": (16, 16)}
    matrices |= {"ffn_gate": (32, 16), "ffn_up": (32, 16), "ffn_down": (16, 32), "attn_norm": (16,), "ffn_norm": (16,)}
    tensors = {f"blk.0.{name}.weight": shape for name, shape in matrices.items()}
    for name, shape in {"token_embd.weight": (4, 16), "output_norm.weight": (16,), **tensors}.items():
        writer.add_tensor(name, numpy.zeros(shape, numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


CONFIG = {
    "model_type": "llama", "architectures": ["LlamaForCausalLM"], "hidden_size": 16, "num_hidden_layers": 1,
    "num_attention_heads": 2, "num_key_value_heads": 2, "vocab_size": 4, "eos_token_id": [3],
    "rope_scaling": {"rope_type": "linear", "factor": 2.0}, "quantization_config": None,
}  # fmt: skip


def make_tokenizer():
    """tokenizer.json of a few words."""
    tokenizer = Tokenizer(models.BPE({"a": 0, "b": 1, "ab": 2}, [("a", "b")]))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(), decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken("<s>", special=True)])
    return json.loads(tokenizer.to_str())


def of_gguf(folder):
    path = folder / "model.gguf"
    make_gguf(path)
    good = path.read_bytes()
    header = read_gguf(path).data

    def decode(chance):
        path.write_bytes(spoilt(good[:header], chance) + good[header:])
        found = read_gguf(path)
        names([found])
        config_of([found])
        check_tokenizer(found)

    return decode


def of_safetensors(folder):
    path = folder / "model.safetensors"
    save_file({name: numpy.zeros((2, 3), numpy.float32) for name in "abc"}, path)
    good = path.read_bytes()
    header = json.loads(good[8:-72])

    def decode(chance):
        if chance.random() < 0.5:
            path.write_bytes(spoilt(good, chance))
        else:
            text = changed(header, chance)
            path.write_bytes(len(text).to_bytes(8, "little") + text + good[-72:])
        for entry in read_safetensors(path).values():
            assert 8 <= entry.offset <= entry.offset + entry.nbytes <= path.stat().st_size

    return decode


def of_config(folder):
    def decode(chance):
        (folder / "config.json").write_bytes(changed(CONFIG, chance))
        check_served(read_config(folder), folder)

    return decode


def of_index(folder):
    (folder / "one.safetensors").write_bytes(b"")
    index = {"metadata": {"total_size": 1}, "weight_map": {"a": "one.safetensors", "b": "one.safetensors"}}

    def decode(chance):
        (folder / "model.safetensors.index.json").write_bytes(changed(index, chance))
        assert all(path.parent == folder for path in weight_files(folder))

    return decode


def of_tokenizer(folder):
    files = {
        "tokenizer.json": make_tokenizer(),
        "tokenizer_config.json": {"bos_token": "<s>", "eos_token": {"content": "<s>"}, "chat_template": "{{ 1 }}"},
        "generation_config.json": {"eos_token_id": [3, "<s>"]},
        "config.json": CONFIG,
    }

    def decode(chance):
        wrong = chance.choice(list(files))
        for name, document in files.items():
            (folder / name).write_bytes(changed(document, chance) if name == wrong else json.dumps(document).encode())
        answer = HelperOperations().answer(OpenTokenizer(str(folder)).message())
        if "error" in answer:
            assert answer["error"] == ModelError.code
            raise ModelError(answer["message"])

    return decode


def of_manifest(folder):
    (folder / "config.json").write_text(json.dumps(CONFIG))
    save_file({f"model.layers.{i}.w": numpy.zeros((2, 3), numpy.float32) for i in range(3)}, folder / "m.safetensors")
    good = scan(folder, "m").encoded

    def decode(chance):
        data = spoilt(good, chance)
        manifest = Manifest.decode(data, hashlib.sha256(data).digest(), "m")
        assert all(tensor.offset + tensor.size <= manifest.files[tensor.file].size for tensor in manifest.tensors)
        assert sum(manifest.size_of(block) for block in range(manifest.blocks)) == manifest.total_bytes

    return decode


@pytest.mark.parametrize("make", [of_gguf, of_safetensors, of_config, of_index, of_tokenizer, of_manifest])
def test_a_mutated_file_is_read_or_refused_in_one_line_with_little_memory(tmp_path, make):
    decode, chance, refused = make(tmp_path), random.Random(12), 0
    tracemalloc.start()
    try:
        for number in range(ROUNDS):
            try:
                decode(chance)
            except ModelError as error:
                refused += 1
                assert "\n" not in str(error) and len(str(error)) < 3000, number
        assert tracemalloc.get_traced_memory()[1] < MEMORY_BYTES
    finally:
        tracemalloc.stop()
    assert refused > ROUNDS // 10


def test_a_gguf_file_that_ends_anywhere_in_its_header_is_called_truncated(tmp_path):
    make_gguf(path := tmp_path / "model.gguf")
    for size in range(read_gguf(path).data, 4, -1):
        os.truncate(path, size)
        with pytest.raises(ModelError, match="truncated"):
            read_gguf(path)
