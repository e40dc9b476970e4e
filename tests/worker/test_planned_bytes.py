"""What a plan counts is what workers hold: every plain decoder, cut in several ways, in two dtypes."""

import itertools
import json
from dataclasses import replace

import pytest
import torch

from mesh.models.families import PLAIN
from mesh.protocol.assignment import assignments, weight_bytes
from mesh.worker.inspect import _spec
from mesh.worker.loader.llama import FAMILIES as FUSED
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from tests.support.worker.small_models import BASE, COLUMNS, LAYERS, VOCAB, Ring, shards, whole
from topology import Device, Link, Site, Snapshot, partition
from topology.files.model_shape import read_model
from topology.model import ModelSpec, ties_embeddings

PROMPT = [5, 17, 33, 60, 8, 91, 44, 23]
#: Settings besides `BASE` that bring out what a family has besides matrices.
MORE = {
    "cohere": {"use_qk_norm": True},
    "llama": {"attention_bias": True, "mlp_bias": True},
    "helium": {"head_dim": 8},
    "olmo": {},
    "gemma2": {"query_pre_attn_scalar": 16},
}
FOLDERS = [(family, tied) for family in sorted(PLAIN) for tied in (False, True)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The folder of a family, made once, and transformers' logits after the prompt."""
    import transformers

    made = {}

    def get(family, tied):
        if (family, tied) not in made:
            head_dim = {} if family in ("olmo", "helium") else {"head_dim": 16}
            settings = {**BASE, **head_dim, **MORE.get(family, {}), "tie_word_embeddings": tied}
            config = transformers.CONFIG_MAPPING[family](**settings)
            torch.manual_seed(0)
            model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32).eval()
            with torch.no_grad():
                for name, parameter in model.named_parameters():
                    if name.endswith("bias") or "norm" in name:
                        parameter.add_(torch.randn_like(parameter) * 0.2)
                logits = model(torch.tensor([PROMPT])).logits[0, -1]
            path = tmp_path_factory.mktemp(family)
            model.save_pretrained(path)
            made[family, tied] = (path, logits)
        return made[family, tied]

    return get


def layouts(path):
    """One device, two shards, two stages; and two stages of two shards and of three."""
    first, last = whole(path, stages=2, end=1), whole(path, stage=1, stages=2, start=1, end=LAYERS)
    two = {"cuts": [0, 2, 3], "columns": [0, 50, COLUMNS], "vocabulary": [0, 40, VOCAB]}
    three = {"cuts": [0, 1, 2, 3], "columns": [0, 10, 10, COLUMNS], "vocabulary": [0, 40, 40, VOCAB]}
    return [
        [[whole(path)]],
        [shards(whole(path), **two)],
        [[first], [last]],
        [shards(first, **two), shards(last, **three)],
    ]


@pytest.mark.parametrize(("family", "tied"), FOLDERS)
@pytest.mark.in_ci(rows=14)
def test_workers_hold_what_was_counted_and_compute_the_same(folder, family, tied):
    path, logits = folder(family, tied)
    spec = _spec(open_model(str(path)), path)
    assert spec.tied_embeddings == tied
    assert ModelSpec.from_dict(spec.to_dict()) == spec
    every = layouts(path)
    for layout in every if family in FUSED else every[3:] if tied else every[:2]:
        for general in (False, True) if family in FUSED else (True,):
            ring = Ring(layout, general=general)
            torch.testing.assert_close(ring.step(0, PROMPT), logits, atol=1e-4, rtol=1e-4)
            for shard in itertools.chain(*ring.stages):
                _check(shard, spec)
    for a in (whole(path, dtype="bfloat16"), layouts(path)[3][0][0], layouts(path)[3][1][1]):
        _check(Ring([[replace(a, dtype="bfloat16")]]).stages[0][0], replace(spec, dtype="bfloat16"))


def _check(stage, spec):
    a = stage.assignment
    counted = weight_bytes(spec, a)
    looks_up = stage._model is not None and getattr(stage._model, "_looks_up", False)
    if looks_up and a.shard.vocabulary != (0, VOCAB):  # rows of the head, and embeddings from the file
        counted -= (VOCAB - a.shard.vocabulary[1] + a.shard.vocabulary[0]) * spec.row_bytes
    assert stage.weight_bytes == counted, (a, stage.weight_bytes, counted)
    assert stage._model.spec.layer_bytes == spec.layer_bytes
    assert stage._model.spec.kv_bytes_per_token(1) == spec.kv_bytes_per_token(1)


@pytest.mark.parametrize("family", ["gemma2", "gemma3_text", "llama", "qwen2"])
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("devices", [1, 2])
def test_a_plan_grants_what_its_workers_ask_for(folder, family, tied, devices):
    """The grants of a plan, made as tight as it can be, are enough: no plan is refused by those it is for."""
    path, _ = folder(family, tied)
    spec = _spec(open_model(str(path)), path)
    for shape in ({}, {"stages": 2, "shards": 1}, {"stages": 1, "shards": 2})[: 3 if devices == 2 else 1]:
        sites = tuple(
            Site(
                name,
                "",
                tuple(
                    Device(f"cpu{n}", "cpu", "x", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9, 0.0) for n in range(devices)
                ),
            )
            for name in ("a", "b")[:devices]
        )
        links = (Link("a", "b", 1e-3, bandwidth=1e9), Link("b", "a", 1e-3, bandwidth=1e9))[: 2 * (devices - 1)]
        plan = partition(Snapshot(sites, links), spec, {"context": 32, "concurrency": 2, **shape})
        for a in assignments(plan, job="job", epoch=(1, "a"), model=str(path)).values():
            stage = load_stage(replace(a, device="cpu", threads=1), None, lambda done, total: None)
            assert stage.weight_bytes < a.memory_bytes


@pytest.mark.parametrize("family", sorted(PLAIN))
def test_a_plan_by_config_json_alone_counts_the_matrices_that_there_are(folder, family):
    path, _ = folder(family, False)
    known = _spec(open_model(str(path)), path)
    guessed = read_model(json.loads((path / "config.json").read_text()), "")
    assert guessed.besides.mlp_matrices == known.besides.mlp_matrices
    assert (guessed.head_dim, guessed.kv_heads, guessed.context) == (known.head_dim, known.kv_heads, known.context)


def test_families_tie_by_default_as_transformers_says():
    import transformers

    for family in PLAIN:
        config = transformers.CONFIG_MAPPING[family]()
        assert ties_embeddings({"model_type": family}) == bool(config.tie_word_embeddings), family


@pytest.mark.parametrize("family", sorted(PLAIN))
def test_every_plain_decoder_can_be_cut(folder, family):
    path, _ = folder(family, False)
    looked = look(open_model(str(path)), torch.float32, family)
    assert not looked.parts.whole and not looked.plan.why


@pytest.mark.parametrize("cut", [True, False])
def test_of_experts_those_count_for_speed_that_a_token_is_sent_to(tmp_path, monkeypatch, cut):
    import transformers

    config = transformers.MixtralConfig(**BASE, num_local_experts=8, num_experts_per_tok=2)
    transformers.MixtralForCausalLM(config).save_pretrained(tmp_path)
    if not cut:
        monkeypatch.setattr(transformers.MixtralConfig, "base_model_tp_plan", None)
    source = open_model(str(tmp_path))
    spec = look(source, torch.float32, "mixtral").spec(name="mixtral", dtype="float32", tied=False, where="")
    assert (spec.heads > 1) == cut
    experts = 8 * 3 * BASE["hidden_size"] * COLUMNS
    assert spec.idle_parameters == pytest.approx(0.75 * experts)
