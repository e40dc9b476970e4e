"""Writes tiny quantised checkpoints."""

import json
import re
from dataclasses import replace

import torch
from safetensors.torch import load_file, save_file

from benchmarks.families.tiny import write
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from tests.support.worker.quantised_layers import AWQ_ORDER, words
from tests.support.worker.small_models import build, whole
from topology.model import PACKED

WIDE = {"hidden_size": 256, "intermediate_size": 384, "num_attention_heads": 4, "num_key_value_heads": 2}
GROUP = 128
METHODS = {
    "fp8": {"quant_method": "fp8", "weight_block_size": [GROUP, GROUP]},
    "fp4": {"quant_method": "fp8", "weight_block_size": [GROUP, GROUP], "scale_fmt": "ue8m0"},
    "gptq": {"quant_method": "gptq", "bits": 4, "group_size": GROUP, "sym": True, "desc_act": False},
    "act-order": {"quant_method": "gptq", "bits": 4, "group_size": GROUP, "sym": True, "desc_act": True},
    "awq": {"quant_method": "awq", "bits": 4, "group_size": GROUP},
    "mxfp4": {"quant_method": "mxfp4"},
}


def random_matrix(method, module, rows, columns):
    """The tensors of a quantised matrix whose weights are about 0.05."""
    group = min(GROUP, columns)
    if method == "fp8":
        scales = torch.rand(-(-rows // GROUP), -(-columns // GROUP)) * 0.05 + 0.02
        return {
            f"{module}.weight": torch.randn(rows, columns).to(torch.float8_e4m3fn),
            f"{module}.weight_scale_inv": scales,
        }
    codes, scales = torch.randint(1, 16, (columns, rows)), (torch.rand(columns // group, rows) * 0.01 + 0.005).half()
    if method == "awq":
        parts = {
            "qweight": words(codes, 1, AWQ_ORDER),
            "qzeros": words(torch.randint(7, 10, scales.shape), 1, AWQ_ORDER),
        }
    else:
        order = torch.randperm(columns) if method == "act-order" else torch.arange(columns)
        parts = {
            "qweight": words(codes, 0),
            "qzeros": words(torch.full(scales.shape, 7), 1),
            "g_idx": (order // group).int(),
        }
    return {f"{module}.{kind}": part.contiguous() for kind, part in {**parts, "scales": scales}.items()}


def as_deepseek_v4(module, rows, columns):
    """A matrix as DeepSeek publishes it: fp8, or FP4 for an expert, with scales that are powers of two."""
    if ".experts." in module:
        codes, groups = torch.randint(-128, 128, (rows, columns // 2), dtype=torch.int8), (rows, columns // 32)
    else:
        codes, groups = torch.randn(rows, columns).to(torch.float8_e4m3fn), (-(-rows // GROUP), -(-columns // GROUP))
    scales = torch.randint(122, 125, groups, dtype=torch.uint8)
    return {f"{module}.weight": codes, f"{module}.scale": scales.view(getattr(torch, "float8_e8m0fnu", torch.uint8))}


def quantise(folder, method):
    """Replace the matrices of a saved model's layers by random quantised ones. Returns the bytes of its file."""
    torch.manual_seed(0)
    tensors = {}
    for name, tensor in load_file(folder / "model.safetensors").items():
        if method == "mxfp4" and name.endswith("_proj"):
            count, columns, rows = tensor.shape
            tensors[f"{name}_blocks"] = torch.randint(0, 256, (count, rows, columns // 32, 16), dtype=torch.uint8)
            tensors[f"{name}_scales"] = torch.randint(120, 123, (count, rows, columns // 32), dtype=torch.uint8)
        elif method == "fp4" and re.search(r"\.(w[123]|wq_[ab]|wo_[ab]|attn\.wkv)\.weight$", name):
            tensors |= as_deepseek_v4(name.removesuffix(".weight"), *tensor.shape)
        elif method not in ("mxfp4", "fp4") and name.endswith("_proj.weight"):
            tensors |= random_matrix(method, name.removesuffix(".weight"), *tensor.shape)
        else:
            tensors[name] = tensor.bfloat16() if tensor.is_floating_point() else tensor
    save_file(tensors, folder / "model.safetensors")
    settings = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(
        json.dumps({**settings, "dtype": "bfloat16", "quantization_config": METHODS[method]})
    )
    return (folder / "model.safetensors").stat().st_size


def checkpoint(folder, family, method):
    """A quantised model, the bytes of its file, its spec with `packing`, and the assignment of all of it, packed."""
    if family == "qwen2":
        build(family, **WIDE, initializer_range=0.05).save_pretrained(folder)
    else:
        write(family, folder)
    size = quantise(folder, method) if method else 0
    opened = open_model(str(folder))
    looked = look(opened, torch.float32, "")
    spec = looked.spec(name=family, dtype="bfloat16", tied=opened.tied, where="")
    spec = replace(spec, packing=looked.packing(opened, spec))
    return size, spec, whole(folder, kv_heads=(0, spec.kv_heads), columns=(0, spec.intermediate), format=PACKED)
