"""Models on disk: slices are what was stored, and damage is named."""

import json

import pytest
import torch
from safetensors.torch import save_file

from mesh.errors import ModelError
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.loader.shard import Cut, Piece, fill
from mesh.worker.loader.source import open_model
from tests.support.worker.small_models import build, step, whole


@pytest.fixture
def folder(tmp_path):
    build("qwen2").save_pretrained(tmp_path)
    return tmp_path


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("dim", "start", "stop"), [(0, 3, 9), (1, 5, 6), (None, 0, 0), (0, 4, 4)])
def test_a_block_is_the_block_that_was_stored(tmp_path, dtype, dim, start, stop):
    matrix = torch.randn(12, 10)
    save_file({"w": matrix.to(dtype)}, tmp_path / "model.safetensors")
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    cut = Cut(dim, start, stop)
    out = torch.empty(cut.shape((12, 10)))
    fill(out, open_model(str(tmp_path)), "w", cut, {})
    wanted = matrix.to(dtype).float()
    torch.testing.assert_close(out, wanted if dim is None else wanted.narrow(dim, start, stop - start))


@pytest.mark.parametrize("held", [(0, 2), (3, 5), (2, 9), (0, 12), (8, 12), (10, 12)])
def test_what_is_held_is_copied_and_the_rest_is_read(tmp_path, held):
    matrix = torch.randn(12, 10)
    save_file({"w": matrix}, tmp_path / "model.safetensors")
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    out = torch.empty(6, 10)
    piece = Piece(Cut(0, *held), lambda: matrix[held[0] : held[1]])
    fill(out, open_model(str(tmp_path)), "w", Cut(0, 3, 9), {"w": piece})
    torch.testing.assert_close(out, matrix[3:9])


def test_a_model_in_several_files_is_one_model(tmp_path):
    model = build("qwen2")
    model.save_pretrained(tmp_path, max_shard_size="30KB")
    assert (tmp_path / "model.safetensors.index.json").is_file()
    logits = step(StageModel.load(whole(tmp_path)), 0, [4, 5])
    with torch.no_grad():
        torch.testing.assert_close(logits, model(torch.tensor([[4, 5]])).logits[0, -1], atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("keep", [0, 5, 200, -1])
def test_a_truncated_file_is_named(folder, keep):
    path = folder / "model.safetensors"
    path.write_bytes(path.read_bytes()[:keep])
    with pytest.raises(ModelError, match=r"model\.safetensors is damaged or truncated"):
        StageModel.load(whole(folder))


def test_a_damaged_header_is_named(folder):
    path = folder / "model.safetensors"
    data = bytearray(path.read_bytes())
    data[20:40] = b"\xff" * 20
    path.write_bytes(data)
    with pytest.raises(ModelError, match=r"model\.safetensors is damaged or truncated"):
        StageModel.load(whole(folder))


def test_numbers_that_are_not_finite_are_named(folder):
    path = folder / "model.safetensors"
    data = bytearray(path.read_bytes())
    data[-64:] = b"\xff" * 64
    path.write_bytes(data)
    with pytest.raises(ModelError, match="not finite"):
        StageModel.load(whole(folder))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_the_largest_numbers_of_a_dtype_are_finite_and_one_that_is_not_is_found_among_them(tmp_path, dtype):
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    large = torch.full((64, 3000), torch.finfo(dtype).max, dtype=dtype)
    large[::2] *= -1
    large[0] = torch.finfo(dtype).max  # their sum overflows whatever adds them up
    for wrong in (None, float("inf"), float("-inf"), float("nan")):
        if wrong is not None:
            large[40, 7] = wrong
        save_file({"w": large}, tmp_path / "model.safetensors")
        source, out = open_model(str(tmp_path)), torch.empty_like(large)
        if wrong is None:
            source.read_into(out, "w", (0, 0))
            assert torch.equal(out, large)
        else:
            with pytest.raises(ModelError, match="tensor w holds numbers that are not finite"):
                source.read_into(out, "w", (0, 0))


def test_finite_numbers_that_the_wanted_dtype_does_not_hold_are_not_called_damage(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    save_file({"w": torch.full((1500, 3), 7e4), "one": torch.tensor(7e4)}, tmp_path / "model.safetensors")
    source = open_model(str(tmp_path))
    for name, shape in (("w", (1400, 3)), ("one", ())):
        out = torch.empty(shape, dtype=torch.float16)
        with pytest.raises(ModelError, match=f"tensor {name} holds numbers too large for float16: ask for another"):
            source.read_into(out, name, (100, 0)[: out.dim()])


def test_a_file_that_shrinks_after_opening_is_an_error_and_no_crash(folder):
    source = open_model(str(folder))
    path = folder / "model.safetensors"
    path.write_bytes(path.read_bytes()[:1000])
    out = torch.empty(source.shape("lm_head.weight"))
    with pytest.raises(ModelError, match="is truncated"):
        source.read_into(out, "lm_head.weight", (0, 0))


def test_a_missing_tensor_is_named(folder):
    from safetensors.torch import load_file

    path = folder / "model.safetensors"
    tensors = {key: value for key, value in load_file(path).items() if "layers.1.mlp.up" not in key}
    save_file(tensors, path)
    with pytest.raises(ModelError, match=r"no tensor model\.layers\.1\.mlp\.up_proj\.weight"):
        StageModel.load(whole(folder))


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (None, "has no config.json"),
        ("{", "is damaged"),
        ("{}", "names no model_type"),
        ('{"model_type": "llama"}', "holds no .safetensors files"),
    ],
)
def test_a_folder_that_is_no_model_says_why(tmp_path, config, reason):
    if config is not None:
        (tmp_path / "config.json").write_text(config)
    with pytest.raises(ModelError, match=reason):
        open_model(str(tmp_path))


@pytest.mark.parametrize("name", ["nowhere", "./a/b", "/nowhere/at/all"])
def test_a_model_that_does_not_exist_says_what_to_give(name):
    with pytest.raises(ModelError, match=r"give a folder, a \.gguf file or a Hugging Face id"):
        open_model(name)


def test_the_dtype_is_the_checkpoints(folder):
    source = open_model(str(folder))
    assert source.default_dtype() == "float32"
    document = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**document, "dtype": "bfloat16"}))
    assert open_model(str(folder)).default_dtype() == "bfloat16"
