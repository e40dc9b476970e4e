"""Decoders of every kind give the tokens of transformers: whole, over two stages and, where cut, over two shards."""

import json
import subprocess
import sys

import pytest

from mesh.models.families import MULTIMODAL, REFUSED, UNCUT, causal

#: One of each kind: experts, latent attention, recurrent layers, learned positions, fused matrices, norms over heads.
KINDS = ("mixtral", "deepseek_v2", "qwen3_next", "gpt2", "phi3", "olmo2")


@pytest.fixture(scope="module")
def rows():
    command = [sys.executable, "-m", "benchmarks.families", *KINDS, "--json"]
    found = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert found.returncode == 0, found.stderr[-2000:] + found.stdout
    return {row["type"]: row for row in map(json.loads, found.stdout.splitlines())}


@pytest.mark.parametrize("family", KINDS)
def test_a_family_gives_the_tokens_of_transformers_in_every_layout_that_it_has(rows, family):
    row = rows[family]
    assert row["whole"] == row["stages"] == "equal"
    expected = "refused: transformers publishes no tensor-parallel plan for it" if family == "gpt2" else "equal"
    assert row["shards"] == row["unequal"] == expected


@pytest.mark.long
def test_architectures_of_llama_cpp_give_its_own_tokens_whole_and_cut():
    """Windows of some layers, scaled embeddings, states with M-RoPE, experts, a head of its own; and a refused one."""
    kinds = ("gemma2", "gemma3", "glm4", "qwen2moe", "bert")
    command = [sys.executable, "-m", "benchmarks.families", "--gguf", *kinds, "--json"]
    found = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert found.returncode == 0, found.stderr[-2000:] + found.stdout
    *cut, refused = map(json.loads, found.stdout.splitlines())
    assert all(row["whole"] == row["stages"] == "equal" for row in cut), cut
    reason = "architecture bert is an encoder, not a decoder of text"
    assert refused["whole"] == refused["stages"] == f"refused: {reason}"


def test_what_is_said_of_families_is_said_of_those_that_transformers_has():
    from transformers import CONFIG_MAPPING

    assert set(REFUSED) <= set(causal()) and all(family in CONFIG_MAPPING for family in UNCUT | MULTIMODAL)
