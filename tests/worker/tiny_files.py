"""Tiny GGUF files with random weights that llama-server takes too: decoders that chat, encoders, and rerankers."""

import string

import gguf
import numpy as np

from benchmarks.families.tiny_gguf import random_values, save, write
from mesh.models.gguf_header import read_header
from mesh.models.text.bpe import spelled

HIDDEN = 64
_SPECIAL = [
    "<|endoftext|>", "<|im_start|>", "<|im_end|>", "<|vision_start|>", "<|vision_end|>", "<start_of_image>",
    "<end_of_image>", "<fake_token_around_image>", "<global-img>",
]  # fmt: skip
_TOKENS = [*_SPECIAL, *(spelled(bytes([byte])) for byte in range(128)), "ab"]
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_TOKENIZER = {
    "tokenizer.ggml.model": "gpt2",
    "tokenizer.ggml.pre": "qwen2",
    "tokenizer.ggml.tokens": _TOKENS,
    "tokenizer.ggml.token_type": [3 if each in _SPECIAL else 1 for each in _TOKENS],
    "tokenizer.ggml.merges": ["a b"],
    "tokenizer.ggml.bos_token_id": 0,
    "tokenizer.ggml.eos_token_id": 2,
    "tokenizer.ggml.add_bos_token": False,
    "tokenizer.chat_template": _TEMPLATE,
}
_DENSE = {"expert_count": 0, "expert_used_count": 0}


def tensors_of(path):
    return {each.name: np.array(each.data) for each in gguf.GGUFReader(path).tensors}


def decoder(path, architecture="llama", changes=(), *, settings=(), tensors=()):
    """A decoder with a chat template. `changes` are to the architecture's settings, and `settings` are added."""
    sizes = {"vocab_size": len(_TOKENS), "context_length": 1024, **_DENSE, **dict(changes)}
    write(architecture, path, [1], 1, sizes)
    found = {name: each for name, each in tensors_of(path).items() if not name.startswith(("cls.", "rope_"))}
    found = {name: each for name, each in found.items() if not name.endswith("scale") or "layer_output" in name}
    save(path, read_header(path).fields | _TOKENIZER | dict(settings), found | dict(tensors))
    return path


def qwen3_reranker(path):
    """As llama.cpp's converter writes Qwen3-Reranker: the rows of "yes" and "no" as a classifier, and a template."""
    settings = {
        "qwen3.pooling_type": 4,
        "qwen3.classifier.output_labels": ["yes", "no"],
        "tokenizer.chat_template.rerank": "<|im_start|>user\nQ: {query}\nD: {document}<|im_end|>\n<|im_start|>",
    }
    return decoder(path, "qwen3", settings=settings, tensors={"cls.output.weight": random_values("cls", (2, HIDDEN))})


def bert(path, *, ranks=False):
    """As that converter writes MiniLM: with mean pooling, or with a classifier and no pooling."""
    letters = [*string.ascii_lowercase, *(f"\u2581{each}" for each in string.ascii_lowercase)]
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters]
    sizes = {"block_count": 2, "context_length": 64, "embedding_length": HIDDEN, "feed_forward_length": 96}
    sizes |= {"attention.head_count": 4, "attention.layer_norm_epsilon": 1e-12, "attention.causal": False}
    sizes |= {"classifier.output_labels": ["LABEL_0"]} if ranks else {"pooling_type": 1}
    ids = {f"{name}_token_id": at for at, name in enumerate(("padding", "unknown", "bos", "seperator", "mask"))}
    tokenizer = {"model": "bert", "tokens": tokens, "token_type": [3] * 5 + [1] * 52, "token_type_count": 2, **ids}
    shapes = {"token_embd.weight": (len(tokens), HIDDEN), "token_types.weight": (2, HIDDEN)}
    shapes |= {"position_embd.weight": (64, HIDDEN), **modules({"token_embd_norm": (HIDDEN,)})}
    layer = dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (HIDDEN, HIDDEN))
    layer |= {"ffn_up": (96, HIDDEN), "ffn_down": (HIDDEN, 96)}
    layer |= dict.fromkeys(("attn_output_norm", "layer_output_norm"), (HIDDEN,))
    shapes |= (
        modules(layer, "blk.0.") | modules(layer, "blk.1.") | modules({"cls.output": (1, HIDDEN)} if ranks else {})
    )
    settings = {"general.architecture": "bert", **prefixed("bert", sizes), **prefixed("tokenizer.ggml", tokenizer)}
    save(path, settings, {name: random_values(name, shape) for name, shape in shapes.items()})
    return path


def modules(shapes, prefix=""):
    """The shapes of each module's weight and bias."""
    kinds = {"weight": slice(None), "bias": slice(1)}
    return {f"{prefix}{name}.{kind}": shape[part] for name, shape in shapes.items() for kind, part in kinds.items()}


def prefixed(prefix, settings):
    return {f"{prefix}.{key}": value for key, value in settings.items()}
