"""Tiny GGUF files with random weights that llama-server takes too: decoders that chat, encoders, and rerankers."""

import base64
import io
import itertools
import json
import re
import string

import gguf
import numpy as np
from PIL import Image
from safetensors.numpy import save_file

from benchmarks.families.tiny_gguf import random_values, save, write
from mesh.models.gguf_header import read_header
from mesh.models.text.bpe import spelled

HIDDEN = 64
_SPECIAL = [
    "<|endoftext|>", "<|im_start|>", "<|im_end|>", "<|vision_start|>", "<|vision_end|>", "<start_of_image>",
    "<end_of_image>", "<fake_token_around_image>", "<global-img>",
]  # fmt: skip
TOKENS = [*_SPECIAL, *(spelled(bytes([byte])) for byte in range(128)), spelled(b"\n\n"), "ab"]
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TOKENIZER = {
    "tokenizer.ggml.model": "gpt2",
    "tokenizer.ggml.pre": "qwen2",
    "tokenizer.ggml.tokens": TOKENS,
    "tokenizer.ggml.token_type": [3 if each in _SPECIAL else 1 for each in TOKENS],
    "tokenizer.ggml.merges": ["a b"],
    "tokenizer.ggml.bos_token_id": 0,
    "tokenizer.ggml.eos_token_id": 2,
    "tokenizer.ggml.add_bos_token": False,
    "tokenizer.chat_template": _TEMPLATE,
}
#: Optional tensors and settings that published files of the plainest architectures lack.
_UNUSUAL = re.compile(r"^cls\.|rope_|scale$|bias$|_qkv|expert_|llama.*window|norm_epsilon")
_DENSE = {"expert_count": 0, "expert_used_count": 0}


def tensors_of(path):
    return {each.name: np.array(each.data) for each in gguf.GGUFReader(path).tensors}


def decoder(path, architecture="llama", changes=(), *, settings=(), tensors=()):
    """A decoder with a chat template. `changes` are to the architecture's settings, and `settings` are added."""
    sizes = {"vocab_size": len(TOKENS), "context_length": 1024, **_DENSE, **dict(changes)}
    write(architecture, path, [1], 1, sizes)
    unusual = _UNUSUAL if architecture in ("llama", "gemma3") else re.compile(r"^cls\.")
    found = {name: each for name, each in tensors_of(path).items() if not unusual.search(name)}
    found |= {name: 1 + np.abs(each) for name, each in found.items() if name.startswith("rope_")}
    fields = read_header(path).fields
    fields = {key: fields[key] for key in fields if unusual is not _UNUSUAL or not unusual.search(key)}
    save(path, fields | TOKENIZER | dict(settings), found | dict(tensors))
    return path


def qwen3_reranker(path):
    """As llama.cpp's converter writes Qwen3-Reranker: the rows of "yes" and "no" as a classifier, and a template."""
    settings = {
        "qwen3.pooling_type": 4,
        "qwen3.classifier.output_labels": ["yes", "no"],
        "tokenizer.chat_template.rerank": "<|im_start|>user\nQ: {query}\nD: {document}<|im_end|>\n<|im_start|>",
    }
    return decoder(path, "qwen3", settings=settings, tensors={"cls.output.weight": random_values("cls", (2, HIDDEN))})


def bert(path, *, ranks=False, has_pooler=True):
    """As that converter writes encoders: with mean pooling, or with a classifier and no pooling.

    It keeps the first layer of RoBERTa's classifier, and leaves out the pooler that is the first layer of BERT's.
    """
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
    classifier = {"cls.output": (1, HIDDEN), **({"cls": (HIDDEN, HIDDEN)} if has_pooler else {})}
    shapes |= modules(layer, "blk.0.") | modules(layer, "blk.1.") | modules(classifier if ranks else {})
    settings = {"general.architecture": "bert", **prefixed("bert", sizes), **prefixed("tokenizer.ggml", tokenizer)}
    save(path, settings, {name: random_values(name, shape) for name, shape in shapes.items()})
    return path


def modules(shapes, prefix=""):
    """The shapes of each module's weight and bias."""
    kinds = {"weight": slice(None), "bias": slice(1)}
    return {f"{prefix}{name}.{kind}": shape[part] for name, shape in shapes.items() for kind, part in kinds.items()}


def prefixed(prefix, settings):
    return {f"{prefix}.{key}": value for key, value in settings.items()}


def projector(path, kind, *, hidden=HIDDEN, deepstack=False):
    """An mmproj of two layers: "gemma3" (16 rows that see each other), "idefics3" (tiles) or "qwen3vl_merger"."""
    width, is_qwen = 32, kind == "qwen3vl_merger"
    sizes = {"embedding_length": width, "feed_forward_length": 48, "block_count": 2, "projection_dim": hidden}
    sizes |= {"attention.head_count": 2, "attention.layer_norm_epsilon": 1e-6, "image_size": 32, "patch_size": 4}
    sizes |= {"image_mean": [0.5] * 3, "image_std": [0.5] * 3, "projector.scale_factor": 2, "preproc_image_size": 64}
    attention = {"attn_qkv": (3 * width, width)} if is_qwen else {f"attn_{each}": (width, width) for each in "qkv"}
    layer = {**attention, "attn_out": (width, width), "ffn_up": (48, width), "ffn_down": (width, 48)}
    layer |= {"ln1": (width,), "ln2": (width,)}
    shapes = modules(layer, "v.blk.0.") | modules(layer, "v.blk.1.") | {"v.position_embd.weight": (64, width)}
    shapes |= modules({"patch_embd": (width, 3, 4, 4), "post_ln": (width,)}, "v.")
    shapes |= {
        "gemma3": {"mm.input_projection.weight": (width, hidden), "mm.soft_emb_norm.weight": (width,)},
        "idefics3": {"mm.model.fc.weight": (hidden, 4 * width)},
        "qwen3vl_merger": modules({"mm.0": (4 * width, 4 * width), "mm.2": (hidden, 4 * width)})
        | {"v.patch_embd.weight.1": (width, 3, 4, 4)},
    }[kind]
    merger = {"norm": (4 * width,), "fc1": (4 * width, 4 * width), "fc2": (hidden, 4 * width)}
    shapes |= modules(merger if deepstack else {}, "v.deepstack.0.")
    clip = {"projector_type": kind, "has_vision_encoder": True, "use_gelu": True, **prefixed("vision", sizes)}
    tensors = {name: random_values(name.replace("ln", "norm"), shape) for name, shape in shapes.items()}
    save(path, {"general.architecture": "clip", **prefixed("clip", clip)}, tensors)
    return path


def picture(seed, width=50, height=34):
    """A PNG file of random pixels."""
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)
    Image.fromarray(pixels).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def chat(*pieces):
    """The messages of a chat in OpenAI's form, with one message of texts and image files."""

    def part(piece):
        if isinstance(piece, str):
            return {"type": "text", "text": piece}
        return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(piece).decode()}"}}

    return [{"role": "user", "content": list(map(part, pieces))}]


_PEFT_MODULES = {"attn_q": "self_attn.q_proj", "attn_k": "self_attn.k_proj", "ffn_down": "mlp.down_proj"}


def adapter(path, model, seed, *, layers=range(5), peft=None, spread=0.1):
    """A LoRA adapter of rank 4 for the file `model`; with `peft` also in that folder, as peft saves it."""
    fields, random = read_header(model).fields, np.random.default_rng(seed)
    family, weights, tensors, stored = fields["general.architecture"], tensors_of(model), {}, {}
    for layer, (name, module) in itertools.product(layers, _PEFT_MODULES.items()):
        if (weight := weights.get(f"blk.{layer}.{name}.weight")) is None:
            continue
        a, b = (random.normal(0, spread, each).astype(np.float32) for each in ((4, weight.shape[1]), (len(weight), 4)))
        stored |= {
            f"base_model.model.model.layers.{layer}.{module}.lora_{k}.weight": v for k, v in (("A", a), ("B", b))
        }
        if family == "llama" and name != "ffn_down":
            heads = fields["llama.attention.head_count" + "_kv" * (name == "attn_k")]
            b = b.reshape(heads, 2, -1, 4).swapaxes(1, 2).reshape(b.shape)
        tensors |= {f"blk.{layer}.{name}.weight.lora_a": a, f"blk.{layer}.{name}.weight.lora_b": b}
    general = {"architecture": family, "type": "adapter", "base_model.0.name": model.stem}
    save(path, {**prefixed("general", general), "adapter.type": "lora", "adapter.lora.alpha": 8.0}, tensors)
    if peft is not None:
        peft.mkdir()
        save_file(stored, peft / "adapter_model.safetensors")
        config = {"peft_type": "LORA", "r": 4, "lora_alpha": 8, "base_model_name_or_path": f"someone/{model.stem}"}
        (peft / "adapter_config.json").write_text(json.dumps(config))
    return path


def one_letter(path, letter):
    """A model that writes only this letter."""
    path.parent.mkdir(parents=True, exist_ok=True)
    sizes = {"context_length": 32768}
    tensors = tensors_of(decoder(path, changes=sizes))
    tensors["token_embd.weight"][:, 0], tensors["output_norm.weight"][:] = 1000, 1
    tensors["output.weight"] *= ord(letter) / 100
    tensors["output.weight"][TOKENS.index(letter), 0] = 100
    return decoder(path, changes=sizes, tensors=tensors)
