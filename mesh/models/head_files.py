"""Recognises and checks the GGUF files of draft heads: EAGLE-3, DFlash and its variants, and MTP layers on their own.

Keys and tensor names are those of llama.cpp's converter.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from mesh.errors import ModelError
from mesh.models.gguf_header import Header

_EMBEDDING, _LM_HEAD = "token_embd.weight", "output.weight"
#: By architecture, the names of the heads that read taps.
_KINDS: Final = {"eagle3": "EAGLE-3", "dflash": "DFlash"}
#: What marks a head among the `architectures` of a config.json, such as DFlashDraftModel and LlamaForCausalLMEagle3.
_HEAD_CLASS: Final = re.compile(r"Eagle3|DFlash|DSpark")
#: The most taps that a ring carries, and llama.cpp's limit of layers.
MAX_TAPS, MAX_LAYERS = 32, 512


@dataclass(frozen=True, slots=True)
class TappingHeadFile:
    """An EAGLE-3 or DFlash head."""

    header: Header
    #: For people: "EAGLE-3", "DFlash", "DFlash2" or "DSpark".
    kind: str
    #: The model's layers whose inputs it reads, in its own order. One may be named twice.
    target_layers: tuple[int, ...]
    #: The hidden size and the vocabulary size of the model.
    target_hidden: int
    vocab: int
    #: The drafts of one block; 0 for a head that drafts one token at a time.
    block_drafts: int = 0
    mask_token: int = 0
    #: Whether a block's first row, which holds the last known token, gives a draft too.
    drafts_at_anchor: bool = False
    #: Whether a block's rows attend only to earlier ones.
    causal: bool = False
    #: For DFlash2, the candidates at each position of a block.
    selector_tokens: int = 0

    @property
    def taps(self) -> tuple[int, ...]:
        """`target_layers` as a ring carries them: ascending, and each once."""
        return tuple(sorted(set(self.target_layers)))

    @property
    def runs_in_group(self) -> bool:
        """Whether a GPU group can compute it.

        A group splits logits by token, and llama.cpp aborts over a graph that goes on with them: to choose among them
        (DFlash2, DSpark; its issues 27819 and 28777), or to widen a reduced vocabulary.
        """
        return self.kind in _KINDS.values() and "d2t" not in self.header.tensors

    @property
    def borrowed(self) -> tuple[str, ...]:
        """The model's tensors that it uses for lack of its own."""
        return tuple(name for name in (_EMBEDDING, _LM_HEAD) if name not in self.header.tensors)


def is_head_file(headers: Sequence[Header], mtp: Header | None) -> bool:
    """Whether the result of `parts_and_head` is a draft head without its model."""
    has_layers = any(name.startswith("blk.") for header in headers for name in header.tensors)
    return headers[0].fields.get("general.architecture") in tuple(_KINDS) or (mtp is not None and not has_layers)


def is_head_checkpoint(config: Mapping[str, Any]) -> bool:
    """Whether a config.json is that of an EAGLE-3 or DFlash head. Its `model_type` is that of a whole model."""
    return bool(_HEAD_CLASS.search(str(config.get("architectures"))))


def tapping_head_file(headers: Sequence[Header]) -> TappingHeadFile | None:
    """Describe an EAGLE-3 or DFlash head; None for other architectures. Raises ModelError for invalid settings."""
    header = replace(headers[0], tensors={name: info for each in headers for name, info in each.tensors.items()})
    fields, family = header.fields, str(header.fields.get("general.architecture"))
    if family not in _KINDS:
        return None

    def number(key: str, least: int, most: int = 1 << 24, default: int | None = None) -> int:
        value = fields.get(key, default)
        if type(value) is not int or not least <= value <= most:
            raise _invalid(header, key, value)
        return value

    layers = fields.get(f"{family}.target_layers")
    is_list = isinstance(layers, list) and 0 < len(layers) <= MAX_TAPS
    if not (isinstance(layers, list) and is_list and all(type(n) is int and 0 <= n <= MAX_LAYERS for n in layers)):
        raise _invalid(header, f"{family}.target_layers", layers)
    hidden, tokens = number(f"{family}.embedding_length", 1), fields.get("tokenizer.ggml.tokens")
    vocab = len(tokens) if isinstance(tokens, list) else number(f"{family}.vocab_size", 1)
    target_hidden = number("eagle3.target_hidden_size", 1) if family == "eagle3" else hidden
    found = TappingHeadFile(header, _KINDS[family], tuple(layers), target_hidden, vocab)
    _check_tensors(found, hidden)
    if family == "eagle3":
        return found
    is_dspark, has_selector = (name in header.tensors for name in ("markov_w1.weight", "selector_hidden.weight"))
    at_anchor = is_dspark and not has_selector and bool(fields.get("dflash.sample_from_anchor", True))
    return replace(
        found,
        kind="DFlash2" if has_selector else "DSpark" if is_dspark else found.kind,
        block_drafts=number("dflash.block_size", 2, default=16) - (not at_anchor),
        mask_token=number("tokenizer.ggml.mask_token_id", 0, vocab - 1),
        drafts_at_anchor=at_anchor,
        causal=bool(fields.get("dflash.attention.causal")),
        selector_tokens=number("dflash.selector_top_k", 1, vocab) if has_selector else 0,
    )


def check_token_map(file: TappingHeadFile) -> None:
    """Raise ModelError if a head with a reduced vocabulary names a token that the model lacks: llama.cpp aborts."""
    if (stored := file.header.tensors.get("d2t")) is None:
        return
    with stored.path.open("rb") as source:
        source.seek(stored.offset)
        tokens = struct.iter_unpack("<q", source.read(stored.nbytes))
        if not all(0 <= token < file.vocab for (token,) in tokens):
            raise ModelError(f"{stored.path}: d2t names tokens outside the vocabulary of {file.vocab}: fetch it again")


def _check_tensors(file: TappingHeadFile, hidden: int) -> None:
    """Raise ModelError for shapes that llama.cpp loads, and aborts over when it computes."""
    tensors = file.header.tensors
    embedding, token_map = tensors.get(_EMBEDDING), tensors.get("d2t")
    faults = {
        f"it has no {' and no '.join(file.borrowed)} of its width": file.borrowed and hidden != file.target_hidden,
        "its embedding lacks tokens": embedding is not None and embedding.shape[0] < file.vocab,
        "d2t is not of 64-bit integers": token_map is not None and token_map.kind != "I64",
        f"it has d2t and no {_LM_HEAD}": token_map is not None and _LM_HEAD in file.borrowed,
    }
    if fault := next((text for text, applies in faults.items() if applies), ""):
        raise ModelError(f"{file.header.path} is no usable {file.kind} head: {fault}")


def _invalid(header: Header, key: str, value: Any) -> ModelError:
    said = "missing" if value is None else f"{value!r:.40}"
    return ModelError(f"{header.path} is no usable draft head: {key} is {said}")
