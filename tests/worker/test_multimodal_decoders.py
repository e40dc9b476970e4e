"""Decoders inside multimodal classes, from checkpoints with the settings and tensor names that their makers publish."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file

from benchmarks.families.tiny import write
from mesh.models.families import check_served
from mesh.models.files import read_config
from tests.support.worker.small_models import Ring, whole

PROMPT = [5, 17, 33, 60, 8, 91, 44, 23, 71, 12]


def kimi_k25(config, tensors):
    tensors = {
        name.replace("language_model.model.blocks", "language_model.model.layers"): each
        for name, each in tensors.items()
    }
    assert "language_model.model.layers.1.mlp.experts.3.up_proj.weight" in tensors
    config["text_config"]["model_type"] = "kimi_k2"
    return config, tensors


def kimi_k2(config, tensors):
    config, tensors = kimi_k25(config, tensors)
    text = {name.removeprefix("language_model."): each for name, each in tensors.items() if "language_model" in name}
    return config["text_config"] | {"model_type": "kimi_k2", "tie_word_embeddings": True}, text


def step3p5(config, tensors):
    assert "model.layers.1.moe.up_proj.weight" in tensors
    text = {name: each for name, each in tensors.items() if name.startswith(("model.", "lm_head."))}
    return config["text_config"] | {"model_type": "step3p5", "architectures": ["Step3p5ForCausalLM"]}, text


def qwen2_5_vl(config, tensors):
    """Its text settings lie at the top level."""
    assert "model.layers.0.mlp.up_proj.weight" in tensors
    text = config.pop("text_config")
    rope = {"type": "mrope", "mrope_section": text.pop("rope_parameters")["mrope_section"]}
    return text | config | {"rope_scaling": rope, "rope_theta": 1e4}, tensors


def qwen3_vl_moe(config, tensors):
    """Its experts are stored as [experts, inputs, outputs]."""
    name = "model.language_model.layers.{}.mlp.experts.down_proj"
    for layer in range(4):
        if tensors[name.format(layer)].shape[1] == config["text_config"]["hidden_size"]:
            tensors[name.format(layer)] = tensors[name.format(layer)].transpose(1, 2).contiguous()
    return config, tensors


@pytest.mark.parametrize(
    ("family", "published"),
    [
        ("kimi_k25", kimi_k25),
        ("kimi_k25", kimi_k2),
        ("step3p7", step3p5),
        ("qwen2_5_vl", qwen2_5_vl),
        ("qwen3_vl_moe", qwen3_vl_moe),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_a_published_layout_gives_the_logits_of_transformers_in_two_stages(tmp_path, family, published):
    model = write(family, tmp_path)
    settings, weights = tmp_path / "config.json", tmp_path / "model.safetensors"
    config, tensors = published(json.loads(settings.read_text()), load_file(weights))
    settings.write_text(json.dumps(config))
    save_file({name: each.clone() for name, each in tensors.items()}, weights)
    check_served(read_config(tmp_path), tmp_path)
    ring = Ring(
        [
            [
                whole(
                    tmp_path, stage=stage, stages=2, start=2 * stage, end=2 * stage + 2, kv_heads=(0, 1), columns=(0, 1)
                )
            ]
            for stage in (0, 1)
        ]
    )
    torch.testing.assert_close(ring.step(0, PROMPT), model(torch.tensor([PROMPT])).logits[0, -1], atol=1e-4, rtol=0)
