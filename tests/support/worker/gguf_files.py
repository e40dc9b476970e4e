"""Small GGUF files, written with llama.cpp's own library as its converter would."""

import gguf
import numpy as np

from tests.support.worker.small_models import BASE, VOCAB, build

#: Families of `small_models` by the architecture that llama.cpp's converter gives them.
FAMILIES = {
    "gemma": "gemma",
    "gemma2": "gemma2",
    "gemma3": "gemma3",
    "llama": "llama 3 rotary, tied",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
}
WORDS = ["t", "1", *(f"t{index}" for index in range(VOCAB - 2))]


def write_gguf(
    path, family="llama", *, kind=None, model=None, keys=None, tensors=None, drop=(), split=0, tokenizer=True
):
    """Write a random model; `keys` are set as they are, "{arch}." before those of the architecture. None leaves out."""
    model = build(FAMILIES[family]) if model is None else model
    config = model.config
    writer = gguf.GGUFWriter(path, family, split_max_tensors=split)
    fields = {
        f"{family}.context_length": config.max_position_embeddings,
        f"{family}.embedding_length": config.hidden_size,
        f"{family}.block_count": config.num_hidden_layers,
        f"{family}.feed_forward_length": config.intermediate_size,
        f"{family}.attention.head_count": config.num_attention_heads,
        f"{family}.attention.head_count_kv": config.num_key_value_heads,
        f"{family}.attention.layer_norm_rms_epsilon": float(config.rms_norm_eps),
        f"{family}.rope.freq_base": float(_rope(config, "full_attention")["rope_theta"]),
    }
    if family in ("gemma2", "gemma3"):
        fields |= {
            f"{family}.attention.sliding_window": config.sliding_window,
            f"{family}.attention.sliding_window_pattern": [each == "sliding_attention" for each in config.layer_types],
            f"{family}.attn_logit_softcapping": config.attn_logit_softcapping,
            f"{family}.final_logit_softcapping": config.final_logit_softcapping,
        }
    if family == "gemma3":
        fields[f"{family}.rope.freq_base_swa"] = float(_rope(config, "sliding_attention")["rope_theta"])
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    if head_dim != config.hidden_size // config.num_attention_heads:
        fields |= {f"{family}.attention.key_length": head_dim, f"{family}.attention.value_length": head_dim}
    if tokenizer:
        fields |= {
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": "gpt-2",
            "tokenizer.ggml.tokens": WORDS,
            "tokenizer.ggml.merges": ["t 1"],
        }
    fields |= {key.replace("{arch}", family): value for key, value in (keys or {}).items()}
    for key, value in fields.items():
        _add(writer, key, value)
    names = gguf.get_tensor_name_map(_architecture(family), BASE["num_hidden_layers"])
    stored = {}
    for name, tensor in model.state_dict().items():
        if name == "lm_head.weight" and config.tie_word_embeddings:
            continue
        module, suffix = name.rsplit(".", 1)
        data = tensor.numpy()
        if family == "llama" and ("q_proj" in name or "k_proj" in name):
            heads = data.shape[0] // head_dim
            data = data.reshape(heads, 2, head_dim // 2, *data.shape[1:]).swapaxes(1, 2).reshape(data.shape)
        if family.startswith("gemma") and name.endswith("norm.weight"):
            data = data + 1
        stored[f"{names.get_name(module)}.{suffix}"] = np.ascontiguousarray(data)
    for name, data in (stored | (tensors or {})).items():
        if name in drop:
            continue
        if kind is not None and data.ndim == 2 and data.shape[1] % 32 == 0:
            writer.add_tensor(name, gguf.quantize(data, kind), raw_dtype=kind)
        else:
            writer.add_tensor(name, data)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def with_words(path, source):
    """A copy of a file without a tokenizer that has one."""
    reader = gguf.GGUFReader(source)
    fields = {key: field.contents() for key, field in reader.fields.items() if "." in key}
    writer = gguf.GGUFWriter(path, fields.pop("general.architecture"))
    fields |= {"tokenizer.ggml.model": "gpt2", "tokenizer.ggml.tokens": WORDS, "tokenizer.ggml.merges": ["t 1"]}
    for key, value in fields.items():
        _add(writer, key, value)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _rope(config, kind):
    return config.rope_parameters.get(kind, config.rope_parameters)


def _add(writer, key, value):
    kinds = {bool: "bool", float: "float32", str: "string", list: "array"}
    if value is not None:
        getattr(writer, f"add_{kinds.get(type(value), 'uint32')}")(key, value)


def _architecture(family):
    return next(key for key, value in gguf.MODEL_ARCH_NAMES.items() if value == family)


def rope_factors(parameters, head_dim):
    """What llama.cpp's converter writes for rotary embeddings of Llama 3: the divisor of each frequency, F32."""
    found = []
    for index in range(0, head_dim, 2):
        wavelength = 2 * np.pi * parameters["rope_theta"] ** (index / head_dim)
        ratio = parameters["original_max_position_embeddings"] / wavelength
        low, high = parameters["low_freq_factor"], parameters["high_freq_factor"]
        smooth = min(1.0, max(0.0, (ratio - low) / (high - low)))
        found.append(1 / ((1 - smooth) / parameters["factor"] + smooth))
    return np.array(found, dtype=np.float32)
