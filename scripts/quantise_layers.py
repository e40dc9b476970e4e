"""Write tests/support/worker/quantised_layers.safetensors: small matrices as each format's library stores them.

    pip download --no-deps auto-gptq==0.7.1 autoawq==0.2.9 compressed-tensors==0.12.2 loguru
    (unpack them into one folder)
    PYTHONPATH=FOLDER python scripts/quantise_layers.py

For each case NAME there are the stored tensors `NAME/layer.*` and, as `NAME/expected`, what the library itself makes of
them in float32. The metadata have the `quantization_config` of each.
"""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from safetensors.torch import save_file

OUT = Path(__file__).resolve().parents[1] / "tests" / "support" / "worker" / "quantised_layers.safetensors"
ROWS, COLUMNS, GROUP = 32, 64, 16


def module(path: str) -> ModuleType:
    """One file of a library: importing all of it takes accelerators."""
    place = next(Path(each, path) for each in sys.path if Path(each, path).is_file())
    spec = importlib.util.spec_from_file_location(place.stem, place)
    assert spec is not None and spec.loader is not None
    found = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(found)
    return found


def affine(weight: torch.Tensor, bits: int, groups: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Scales (float16 numbers) and zeros [rows, groups] of a matrix whose columns belong to `groups`."""
    scales, zeros = [], []
    for group in range(int(groups.max()) + 1):
        part = weight[:, groups == group]
        low, high = part.amin(1).clamp(max=0), part.amax(1).clamp(min=0)
        scale = ((high - low) / (2**bits - 1)).half().float()
        scales.append(scale)
        zeros.append((-low / scale).round().clamp(1, 2**bits - 1))
    return torch.stack(scales, 1), torch.stack(zeros, 1)


def gptq(bits: int, *, act_order: bool) -> dict[str, torch.Tensor]:
    """By AutoGPTQ's own layer."""
    layers = module("auto_gptq/nn_modules/qlinear/qlinear_cuda.py")
    linear = torch.nn.Linear(COLUMNS, ROWS, bias=False)
    groups = torch.arange(COLUMNS) // GROUP
    groups = groups[torch.randperm(COLUMNS)] if act_order else groups
    scales, zeros = affine(linear.weight.data, bits, groups)
    layer = layers.QuantLinear(bits, GROUP, COLUMNS, ROWS, False, weight_dtype=torch.float32)
    layer.pack(linear, scales.clone(), zeros.clone(), groups.int())
    expected = layer(torch.eye(COLUMNS)).T.contiguous()
    return {**layer.state_dict(), "scales": layer.scales.half(), "expected": expected}


def awq() -> dict[str, torch.Tensor]:
    """By AutoAWQ's own functions; its layer packs as the loop below does."""
    packing = module("awq/utils/packing_utils.py")
    weight = torch.randn(ROWS, COLUMNS)
    groups = torch.arange(COLUMNS) // GROUP
    scales, zeros = (each.T.contiguous() for each in affine(weight, 4, groups))
    codes = ((weight.T / scales[groups]) + zeros[groups]).round().clamp(0, 15).int()
    packed = []
    for numbers in (codes, zeros.int()):
        words = torch.zeros(len(numbers), ROWS // 8, dtype=torch.int32)
        for place, column in enumerate(packing.AWQ_ORDER):
            words |= numbers[:, column::8] << (4 * place)
        packed.append(words)
    expected = packing.dequantize_gemm(*packed, scales, 4, GROUP).T.contiguous()
    return {"qweight": packed[0], "qzeros": packed[1], "scales": scales.half(), "expected": expected}


def compressed(kind: str, **settings: Any) -> tuple[dict[str, torch.Tensor], dict[str, Any]]:
    """By the compressors of compressed-tensors."""
    from compressed_tensors.compressors import BaseCompressor
    from compressed_tensors.quantization import QuantizationArgs
    from compressed_tensors.quantization.lifecycle.forward import dequantize, quantize
    from compressed_tensors.quantization.utils import calculate_qparams

    args = QuantizationArgs(**settings)
    weight = torch.randn(ROWS, COLUMNS)
    size = args.group_size or COLUMNS
    groups = torch.arange(COLUMNS) // size
    order = groups[torch.randperm(COLUMNS)] if args.actorder else None
    parts = [weight[:, (groups if order is None else order) == each] for each in range(COLUMNS // size)]
    if args.strategy == "tensor":
        parts = [weight.reshape(1, -1)]
    low, high = (torch.stack([getattr(part, name)(1) for part in parts], 1) for name in ("amin", "amax"))
    scale, zero = calculate_qparams(low, high, args)
    scale = scale.half().float()
    scale, zero = (each.reshape(-1) if args.strategy == "tensor" else each for each in (scale, zero))
    if args.symmetric:
        zero = None
    given = {"weight": weight, "scale": scale, "zero_point": zero, "g_idx": order, "quantization_args": args}
    compressor = BaseCompressor.load_from_registry(kind)
    stored = compressor.compress_weight(**given)
    codes = quantize(weight, scale, zero, args, dtype=args.pytorch_dtype(), g_idx=order)
    expected = dequantize(codes, scale, zero, args, g_idx=order)
    named = {"weight_scale": scale, "weight_zero_point": zero, "weight_g_idx": None if order is None else order.int()}
    stored = {**{key: value for key, value in named.items() if value is not None}, **stored}
    stored["weight_scale"] = scale.half()
    groups_ = {"group_0": {"targets": ["Linear"], "weights": json.loads(args.model_dump_json())}}
    told = {"quant_method": "compressed-tensors", "format": kind, "config_groups": groups_, "ignore": ["lm_head"]}
    return {**stored, "expected": expected}, told


def nvfp4() -> tuple[dict[str, torch.Tensor], dict[str, Any]]:
    """The same for four bits with scales of eight, and one more for all of them."""
    from compressed_tensors.compressors import BaseCompressor
    from compressed_tensors.compressors.quantized_compressors.nvfp4_quantized import unpack_fp4_from_uint8
    from compressed_tensors.quantization import QuantizationArgs

    args = QuantizationArgs(num_bits=4, type="float", strategy="tensor_group", group_size=GROUP)
    weight = torch.randn(ROWS, COLUMNS)
    most = weight.abs().unflatten(1, (-1, GROUP)).amax(2)
    divisor = (448 * 6 / most.max()).reshape(1)
    scale = (most / 6 * divisor).to(torch.float8_e4m3fn).float()
    compressor = BaseCompressor.load_from_registry("nvfp4-pack-quantized")
    stored = compressor.compress_weight(weight, scale, divisor, quantization_args=args)
    stored = {**stored, "weight_scale": scale.to(torch.float8_e4m3fn), "weight_global_scale": divisor}
    codes = unpack_fp4_from_uint8(stored["weight_packed"], ROWS, COLUMNS, dtype=torch.float32)
    expected = (codes.unflatten(1, (-1, GROUP)) * (scale / divisor)[..., None]).flatten(1)
    return {**stored, "expected": expected}, {"quant_method": "compressed-tensors", "format": "nvfp4-pack-quantized"}


def main() -> None:
    """Write the file."""
    torch.manual_seed(0)
    found = {
        f"gptq {bits} bits{', act-order' if act_order else ''}": (
            gptq(bits, act_order=act_order),
            {"quant_method": "gptq", "bits": bits, "group_size": GROUP, "desc_act": act_order},
        )
        for bits, act_order in ((4, False), (4, True), (8, False), (2, False))
    }
    found["awq"] = awq(), {"quant_method": "awq", "bits": 4, "group_size": GROUP, "version": "gemm"}
    group = {"strategy": "group", "group_size": GROUP}
    for name, kind, settings in (
        ("packed 4 bits by group", "pack-quantized", {"num_bits": 4, **group}),
        ("packed 4 bits with zeros", "pack-quantized", {"num_bits": 4, "symmetric": False, **group}),
        ("packed 4 bits, act-order", "pack-quantized", {"num_bits": 4, "actorder": "group", **group}),
        ("packed 8 bits by channel", "pack-quantized", {"num_bits": 8, "strategy": "channel"}),
        ("8 bits by channel", "int-quantized", {"num_bits": 8, "strategy": "channel"}),
        ("float8 by channel", "float-quantized", {"num_bits": 8, "type": "float", "strategy": "channel"}),
        ("float8 by group", "float-quantized", {"num_bits": 8, "type": "float", **group}),
        ("float8 by tensor", "float-quantized", {"num_bits": 8, "type": "float", "strategy": "tensor"}),
    ):
        found[name] = compressed(kind, **settings)
    found["nvfp4"] = nvfp4()
    tensors = {
        f"{name}/{key if key == 'expected' else f'layer.{key}'}": tensor.detach().contiguous()
        for name, (stored, _) in found.items()
        for key, tensor in stored.items()
    }
    save_file(tensors, OUT, {name: json.dumps(config) for name, (_, config) in found.items()})


if __name__ == "__main__":
    main()
