"""Tiny vision-language models with random weights, and what transformers makes of a chat with images."""

import io
import json
from functools import cache

import numpy as np
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

LAYERS, VOCAB = 4, 320
_SPECIAL = (
    "<pad>", "<|im_start|>", "<|im_end|>", "<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>",
    "<start_of_image>", "<end_of_image>", "<image_soft_token>", "<|image>", "<|image|>", "<image|>", "<|video|>",
    "<|audio|>", "<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>",
    *(f"<row_{row}_col_{column}>" for row in range(1, 4) for column in range(1, 4)),
)  # fmt: skip
ID = {token: number for number, token in enumerate(_SPECIAL)}
#: Like the published ones, these show only the images of users, and SmolVLM's takes nothing but lists of parts.
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{% if part.type == 'text' %}{{ part.text | trim }}{% elif m.role == 'user' %}IMAGE"
    "{% endif %}{% endfor %}{% endif %}<|im_end|>{% endfor %}<|im_start|>assistant:"
)
_PARTS_TEMPLATE = (
    "{% for m in messages %}{{ m.role | capitalize }}{{ ':' if m.content[0].type == 'image' else ': ' }}"
    "{% for part in m.content %}{% if part.type == 'text' %}{{ part.text }}{% elif part.type == 'image' %}<image>"
    "{% endif %}{% endfor %}<end_of_utterance>{% endfor %}Assistant:"
)
_TEXT = {
    "vocab_size": VOCAB, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": LAYERS, "head_dim": 16,
    "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 2048, "pad_token_id": 0,
    "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
_WINDOWS = {"layer_types": ["sliding_attention", "full_attention"] * 2, "sliding_window": 12}
_SIGLIP = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
_QWEN_TOWER = {"depth": 3, "hidden_size": 32, "intermediate_size": 48, "num_heads": 2, "out_hidden_size": 64}
_DEEPSTACK = {"deepstack_visual_indexes": [0, 1, 2], "num_position_embeddings": 16}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_LINEAR = {
    "layer_types": ["linear_attention", "full_attention"] * 2, "linear_key_head_dim": 16, "linear_value_head_dim": 16,
    "linear_num_key_heads": 2, "linear_num_value_heads": 4,
}  # fmt: skip


def _qwen(processor, tower, **text):
    rope = {"rope_type": "default", "rope_theta": 100.0, "mrope_section": [4, 2, 2], "partial_rotary_factor": 1.0}
    config = {
        "text_config": {**_TEXT, "rope_parameters": rope, **text},
        "vision_config": {**tower, "patch_size": 4},
        **{f"{name}_token_id": ID[f"<|{name}_pad|>"] for name in ("image", "video")},
        **{f"vision_{name}_token_id": ID[f"<|vision_{name}|>"] for name in ("start", "end")},
    }
    images = {"patch_size": 4, "min_pixels": 16 * 16, "max_pixels": 56 * 56}
    return config, processor, "Qwen2VL", images, {}, "<|vision_start|><|image_pad|><|vision_end|>"


def _gemma4(**text):
    config = {
        "text_config": {**_TEXT, **_WINDOWS, "global_head_dim": 16, "vocab_size_per_layer_input": VOCAB, **text},
        "vision_config": {**_SIGLIP, "num_key_value_heads": 2, "head_dim": 16, "patch_size": 2},
        **{f"{name}_token_id": ID[f"<|{name}|>"] for name in ("image", "video", "audio")},
    }
    named = {"image_token": "<|image|>", "boi_token": "<|image>", "eoi_token": "<image|>"}
    return config, "Gemma4", "Gemma4", {"patch_size": 2, "max_soft_tokens": 70}, named, "<|image|>"


def _smol(images):
    config = {
        "text_config": {**_TEXT, "model_type": "llama"},
        "vision_config": {**_SIGLIP, "image_size": 24, "patch_size": 4},
        "image_token_id": ID["<image>"],
        "pad_token_id": 0,
    }
    sizes = {"size": {"longest_edge": 72}, "max_image_size": {"longest_edge": 24}}
    return config, "Idefics3", images, sizes, {}, None


#: By name: config.json, the classes of the processor and the image processor, the settings of that, the tokenizer's
#: named tokens, and what the template writes for an image. A name is its model's type, up to a "+".
MODELS = {
    "qwen2_vl": _qwen("Qwen2VL", {"depth": 2, "embed_dim": 32, "hidden_size": 64, "num_heads": 2}),
    "qwen2_5_vl": _qwen("Qwen2_5_VL", {**_QWEN_TOWER, "window_size": 16, "fullatt_block_indexes": [1]}),
    "qwen3_vl": _qwen("Qwen3VL", {**_QWEN_TOWER, **_DEEPSTACK}),
    "qwen3_vl_moe": _qwen("Qwen3VL", {**_QWEN_TOWER, **_DEEPSTACK}, **_EXPERTS),
    "qwen3_5": _qwen("Qwen3VL", {**_QWEN_TOWER, "num_position_embeddings": 16}, **_LINEAR),
    "qwen3_5_moe": _qwen(
        "Qwen3VL", {**_QWEN_TOWER, "num_position_embeddings": 16}, **_LINEAR, **_EXPERTS,
        shared_expert_intermediate_size=32,
    ),
    "gemma3": (
        {
            "text_config": {**_TEXT, **_WINDOWS, "query_pre_attn_scalar": 16, "tie_word_embeddings": False},
            "tie_word_embeddings": False,
            "vision_config": {**_SIGLIP, "image_size": 40, "patch_size": 4, "vision_use_head": False},
            "mm_tokens_per_image": 25,
            "image_token_index": ID["<image_soft_token>"],
        },
        "Gemma3", "Gemma3", {"size": {"height": 40, "width": 40}},
        {"image_token": "<image_soft_token>", "boi_token": "<start_of_image>", "eoi_token": "<end_of_image>"},
        "<start_of_image>",
    ),
    "gemma4": _gemma4(hidden_size_per_layer_input=0, use_bidirectional_attention="vision"),
    "gemma4+per_layer": _gemma4(hidden_size_per_layer_input=8),
    "idefics3": _smol("Idefics3"),
    "smolvlm": _smol("SmolVLM"),
}  # fmt: skip


def picture(seed, width=50, height=34, kind="PNG", **options):
    """A file of random pixels."""
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)
    Image.fromarray(pixels).save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def user(*pieces):
    """A user's message of texts and image files."""
    parts = [{"type": "text", "text": it} if isinstance(it, str) else {"type": "image", "image": it} for it in pieces]
    return {"role": "user", "content": parts}


@cache
def processor_of(name):
    """transformers' processor of a model. It is given nothing for videos, which would need torchvision."""
    _, kind, images, settings, named, written = MODELS[name]
    vocabulary = {
        token: number for number, token in enumerate((*_SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet())))
    }
    vocabulary |= {f"w{number}": number for number in range(len(vocabulary), VOCAB)}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.add_special_tokens(list(_SPECIAL))
    template = _TEMPLATE.replace("IMAGE", written) if written else _PARTS_TEMPLATE
    more = {"audio_token": "<|audio|>", "boa_token": "<pad>", "eoa_token": "<pad>"} if kind == "Gemma4" else {}
    parts = {
        "tokenizer": transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer,
            pad_token="<pad>",
            eos_token="<|im_end|>",
            extra_special_tokens=named | more,
            chat_template=template,
        ),
        "image_processor": getattr(transformers, f"{images}ImageProcessorPil")(**settings),
        "chat_template": template,
        **{
            "Gemma3": {"image_seq_length": 25},
            "Gemma4": {"feature_extractor": None, "video_processor": None},
            "Idefics3": {"image_seq_len": 9},
        }.get(kind, {}),
    }
    lenient = {"check_argument_for_proper_class": lambda *args: None}
    return type("Processor", (getattr(transformers, f"{kind}Processor"),), lenient)(**parts)


def write_model(name, folder):
    """Save a model as transformers does, and return it."""
    torch.manual_seed(5)
    config = transformers.AutoConfig.for_model(name.partition("+")[0], **json.loads(json.dumps(MODELS[name][0])))
    model = transformers.AutoModelForImageTextToText.from_config(config).eval().requires_grad_(False)
    for tensor in model.parameters():  # large enough that positions and masks matter
        if tensor.dim() > 1:
            tensor.normal_(std=1.5 * tensor[0].numel() ** -0.5)
    model.save_pretrained(folder)
    if name == "gemma3":  # its published checkpoints have a module more in these names
        stored = load_file(path := folder / "model.safetensors")
        renamed = {key.replace("vision_tower.", "vision_tower.vision_model."): it.clone() for key, it in stored.items()}
        save_file(renamed, path, {"format": "pt"})
    processor_of(name).tokenizer.save_pretrained(folder)
    processor_of(name).image_processor.save_pretrained(folder)
    return model


def inputs_of(name, messages):
    """What transformers' processor gives its model for a chat."""
    processor = processor_of(name)
    parts = [part for message in messages if isinstance(message["content"], list) for part in message["content"]]
    images = [transformers.image_utils.load_image(Image.open(io.BytesIO(it["image"]))) for it in parts if "image" in it]
    text = processor.tokenizer.apply_chat_template(messages, tokenize=False)
    return processor(text=[text], images=[images] if images else None, add_special_tokens=False, return_tensors="pt")


def generated(name, model, messages, count):
    """The prompt's token ids, and the `count` greedy tokens that follow with their logits [count, vocabulary]."""
    inputs = inputs_of(name, messages)
    found = model.generate(
        **inputs, max_new_tokens=count, do_sample=False, eos_token_id=[], pad_token_id=0, output_logits=True,
        return_dict_in_generate=True,
    )  # fmt: skip
    return inputs["input_ids"][0].tolist(), found.sequences[0, -count:].tolist(), torch.cat(found.logits).numpy()
