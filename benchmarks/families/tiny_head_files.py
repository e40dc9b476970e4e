"""Writes tiny draft heads in files of their own, and compares their drafts with those of llama.cpp's own server.

python -m benchmarks.families.tiny_head_files [ARCHITECTURE:KIND ...]
"""

from __future__ import annotations

import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from gguf import GGUFWriter

from benchmarks.families import tiny_heads
from benchmarks.families.architectures import cuts_of
from benchmarks.families.gguf_settings import LAYERS, VOCAB, prefixed
from benchmarks.families.tiny_gguf import random_values, save, write
from benchmarks.families.tiny_heads import report
from mesh.models.gguf_header import read_header
from mesh.models.gguf_parts import parts
from mesh.models.head_files import tapping_head_file

#: By kind, its architecture and the value of the server's `--spec-type`.
KINDS: Final = {
    "eagle3": ("eagle3", "EAGLE3"),
    "eagle3-reduced": ("eagle3", "EAGLE3"),
    "dflash": ("dflash", "DFLASH"),
    "dspark": ("dflash", "DSPARK"),
    "dflash2": ("dflash", "DFLASH"),
}
#: What `main` compares: an architecture, a kind of head, and the layers whose inputs that reads.
CASES: Final = (
    *(("llama", kind, (1, 3, 4)) for kind in KINDS),
    ("qwen3", "eagle3", (2, 2, 1)),
    ("qwen3moe", "dflash", (1, 2, 3, 4)),
    ("qwen35", "dflash", (1, 3)),
    ("qwen35moe", "eagle3", (1, 2, 4)),
    ("gemma4", "dflash", (1, 3)),
    ("gpt-oss", "eagle3-reduced", (2, 4, LAYERS)),
    ("minimax-m2", "eagle3", (1, 2, 4)),
    ("deepseek4", "dspark", (2, 4, LAYERS)),
)
_HEAD_DIM, _COLUMNS, _RANK = 16, 96, 8
_MASK, _BLOCK = 2, 9
#: A low base gives each position in a short text an angle of its own.
_ROPE_BASE: Final = 10.0


def write_model(
    architecture: str, path: Path, count: int, *, vocab: int = VOCAB, noise: float | None = None
) -> list[int]:
    """Write a model with a tokenizer and without a head, and return llama.cpp's `count` greedy tokens.

    With `noise` it tends to the next token id, as for `tiny_heads.write_with_head`.
    """

    def adjust(tensors: dict[str, np.ndarray]) -> None:
        if noise is not None:
            tensors |= {name: tiny_heads.counting(name, values.shape, noise) for name, values in tensors.items()}
            tensors["token_embd.weight"][:, 0], tensors["output.weight"][:, 0] = 3, 0  # a constant for `_attending`

    return write(architecture, path, tiny_heads.PROMPT, count, tiny_heads.tokenizer_settings(vocab), adjust=adjust)[0]


def write_head(
    kind: str,
    path: Path,
    taps: tuple[int, ...],
    *,
    vocab: int = VOCAB,
    hidden: int = 64,
    counts: bool = False,
    **changes: Any,
) -> Path:
    """Write a head of one of `KINDS` as llama.cpp's converter lays it out. `changes` are those of its settings.

    Its weights are random, unless it `counts` as a model with `noise` does.
    """
    family = KINDS[kind][0]
    settings: dict[str, Any] = {
        "block_count": 1 if family == "eagle3" or counts else 2,
        "context_length": 128,
        "embedding_length": hidden,
        "feed_forward_length": _COLUMNS,
        "attention.head_count": hidden // _HEAD_DIM,
        "attention.head_count_kv": hidden // _HEAD_DIM,
        "attention.layer_norm_rms_epsilon": 1e-5,
        "rope.freq_base": _ROPE_BASE,
        "target_layers": list(taps),
        **({"target_hidden_size": hidden} if family == "eagle3" else {"block_size": _BLOCK}),
    }
    if kind == "dflash2":
        settings |= {"conv_kernel_size": 2, "conv_group_size": 16, "selector_rank": _RANK, "selector_top_k": 4}
    shapes = _shapes(kind, len(taps), settings["block_count"], vocab, hidden)
    tensors = {name: random_values(f"head.{name}", shape) for name, shape in shapes.items()}
    # Sharper attention would turn the rounding of taps into other drafts.
    tensors |= {name: each / 5 for name, each in tensors.items() if name.endswith(("attn_q.weight", "attn_k.weight"))}
    if kind == "eagle3-reduced":
        tensors["d2t"] = np.arange(0, 2 * (vocab // 2), 2, dtype=np.int64)
    if counts:
        tensors |= _attending(family, tensors, vocab, hidden)
    writer = GGUFWriter(path, family)
    adders = {bool: writer.add_bool, int: writer.add_uint32, float: writer.add_float32, str: writer.add_string}
    tokenizer = {key: value for key, value in tiny_heads.tokenizer_settings(vocab).items() if key[0] == "/"}
    own = {key: value for key, value in prefixed(family, settings | tokenizer | changes).items() if value is not None}
    for key, value in {**own, "tokenizer.ggml.mask_token_id": _MASK}.items():
        adders.get(type(value), writer.add_array)(key, value)
    for name, values in tensors.items():
        writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _shapes(kind: str, taps: int, layers: int, vocab: int, hidden: int) -> dict[str, tuple[int, ...]]:
    is_eagle, vector = KINDS[kind][0] == "eagle3", (hidden,)
    outer: dict[str, tuple[int, ...]] = {"fc.weight": (hidden, taps * hidden), "output_norm.weight": vector}
    layer: dict[str, tuple[int, ...]] = {f"attn_{part}.weight": (hidden, (1 + is_eagle) * hidden) for part in "qkv"}
    layer |= {"attn_norm.weight": vector, "ffn_norm.weight": vector, "attn_output.weight": (hidden, hidden)}
    layer |= {f"ffn_{part}.weight": (_COLUMNS, hidden) for part in ("gate", "up")}
    layer["ffn_down.weight"] = (hidden, _COLUMNS)
    if is_eagle:
        layer["attn_norm_2.weight"] = vector
    else:
        outer["enc.output_norm.weight"] = vector
        layer |= {f"attn_{part}_norm.weight": (_HEAD_DIM,) for part in "qk"}
    if kind == "eagle3-reduced":
        outer |= {"token_embd.weight": (vocab, hidden), "output.weight": (vocab // 2, hidden)}
    if kind == "dspark":
        outer |= {f"markov_w{side}.weight": (vocab, _RANK) for side in "12"}
    if kind == "dflash2":
        outer |= {f"selector_{side}.weight": (vocab, _RANK) for side in ("predecessor", "successor")}
        outer["selector_hidden.weight"] = (_RANK, hidden)
        for part in ("attn", "ffn"):
            layer |= {f"{part}_conv_base": (2, 2, hidden), f"{part}_conv_proj.weight": (hidden // 4, hidden)}
    return outer | {f"blk.{index}.{name}": shape for index in range(layers) for name, shape in layer.items()}


def _attending(family: str, tensors: dict[str, np.ndarray], vocab: int, hidden: int) -> dict[str, np.ndarray]:
    """Weights with which each row attends to one position, and counts on from what it finds there.

    EAGLE-3 reads its own token. DFlash reads the taps of a whole block before, so it is right only if they all are.
    """
    back, half = 0 if family == "eagle3" else _BLOCK, _HEAD_DIM // 2
    found = {name: np.ones_like(each) if "norm" in name else 0 * each for name, each in tensors.items()}
    angles = back * _ROPE_BASE ** (-np.arange(half) / half)
    found["blk.0.attn_q.weight"][:, 0] = 3 * np.tile([*np.cos(angles), *-np.sin(angles)], hidden // _HEAD_DIM)
    found["blk.0.attn_k.weight"][:, 0] = 3 * np.tile([1] * half + [0] * half, hidden // _HEAD_DIM)
    found["blk.0.attn_v.weight"][:, :hidden] = np.eye(hidden)
    found["blk.0.attn_output.weight"][:] = 100 * np.eye(hidden)
    if family == "dflash":
        found["blk.0.attn_q_norm.weight"] *= 20
        found["fc.weight"][:] = np.tile(np.eye(hidden), found["fc.weight"].shape[1] // hidden)
        found["output.weight"] = np.roll(random_values("token_embd.weight", (vocab, hidden)), back, axis=0)
        found["output.weight"][:, 0] = 0
    return found


def split_off_mtp(source: Path, model: Path, head: Path) -> None:
    """Write a model with an MTP layer as two files, as the converter's `--no-mtp` and `--mtp` do."""
    header, trunk = read_header(source), parts(source)[0]
    family, raw = header.fields["general.architecture"], source.read_bytes()
    del trunk.fields[f"{family}.nextn_predict_layers"]
    ends = ("token_embd.weight", "output_norm.weight", "output.weight")
    own = [name for name in header.tensors if name in ends or name not in trunk.tensors]
    for path, fields, names in ((model, trunk.fields, list(trunk.tensors)), (head, header.fields, own)):
        stored = {name: header.tensors[name] for name in names}
        values = {
            name: np.frombuffer(raw, np.float32, each.nbytes // 4, each.offset).reshape(each.shape)
            for name, each in stored.items()
        }
        save(path, fields, values)


def assigned(head: Path) -> dict[str, Any]:
    """The fields of an assignment with which a ring uses the head in the file `head`."""
    file = tapping_head_file(parts(head))
    return {"head": True, "head_model": str(head), "taps": file.taps if file else ()}


def compared(architecture: str, kind: str, taps: tuple[int, ...], folder: Path) -> str:
    """Compare the drafts of one stage, of as many as can be, and of the server. Returns "equal", or what differs."""
    expected = write_model(architecture, model := folder / "model.gguf", tiny_heads.TOKENS)
    block: dict[str, Any] = {"block_size": tiny_heads.DRAFTS + (kind != "dspark")} if KINDS[kind][0] == "dflash" else {}
    head = write_head(kind, folder / "head.gguf", taps, **block)
    whole, split = (
        tiny_heads.own_drafts(tiny_heads.load(model, cuts, **assigned(head))) for cuts in ((0, LAYERS), cuts_of(model))
    )
    if whole != split:
        return f"wrong: one stage has {whole}, and several have {split}"
    return tiny_heads.difference(expected, *split, tiny_heads.servers_drafts(model, head=head, kind=KINDS[kind][1]))


def main() -> int:
    """Print a line for each case, or for those that are named. Returns 1 if any is wrong."""
    with tempfile.TemporaryDirectory() as folder:
        return report(
            (f"{architecture:12} {kind:16}", partial(compared, architecture, kind, taps, Path(folder)))
            for architecture, kind, taps in CASES
            if not sys.argv[1:] or f"{architecture}:{kind}" in sys.argv[1:]
        )


if __name__ == "__main__":
    raise SystemExit(main())
