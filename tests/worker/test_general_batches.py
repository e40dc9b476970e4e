"""The general path computes the streams of a step in one forward pass, and each gets what it gets alone."""

import numpy as np
import pytest
import torch

from benchmarks.families.layouts import batch_cost
from benchmarks.families.tiny import write
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch import experts
from mesh.worker.backends.pytorch.passes import MAX_GATHERED_BYTES, Batching
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.loader.skeleton import look, skeleton
from mesh.worker.loader.source import open_model
from mesh.worker.ring.group import TimedGroup
from tests.support.worker.small_models import COLUMNS, VOCAB, Ring, ThreadGroup, build, shards, whole
from transport.collectives.ranks import Group

#: One family for each module of `mesh.worker.backends.pytorch.adapters`, and for each cache of sparse attention.
ADAPTED = ["bart", "llama4_text", "dbrx", "qwen4_exp_text", "minimax_m3_vl_text", "deepseek_v4"]


@pytest.mark.parametrize(
    "family", ["qwen3_moe", "gemma3_text", "phi3", "gpt_oss", "deepseek_v3", "qwen3_next", *ADAPTED]
)
@pytest.mark.in_ci(rows=4)
def test_sixteen_streams_take_at_most_one_and_a_half_times_the_operators_of_one(tmp_path, family):
    write(family, tmp_path)
    source = open_model(str(tmp_path))
    spec = look(source, torch.float32, family).spec(name=family, dtype="float32", tied=source.tied, where=family)
    ratio, apart = batch_cost(tmp_path, spec)
    assert ratio <= 1.5
    assert apart < 1e-4


@pytest.mark.parametrize(
    "rope",
    [
        {"rope_type": "dynamic", "factor": 3.0},
        {
            "rope_type": "longrope",
            "short_factor": [1.0] * 4,
            "long_factor": [5.0] * 4,
            "original_max_position_embeddings": 8,
        },
    ],
    ids=lambda rope: rope["rope_type"],
)
def test_streams_of_one_pass_keep_the_rotary_embedding_of_their_own_length(tmp_path, rope):
    longest = 8 if rope["rope_type"] == "dynamic" else 64
    build("qwen2", max_position_embeddings=longest, rope_parameters={"rope_theta": 1e4, **rope}).save_pretrained(
        tmp_path
    )
    prompts = [list(range(3, 3 + length)) for length in (2, 6, 11, 14)]
    ring = Ring([[whole(tmp_path, requests=4)]])
    assert ring.greedy_together(prompts, 5) == [Ring([[whole(tmp_path)]]).greedy(prompt, 5) for prompt in prompts]


def test_a_step_of_prompts_drafts_and_streams_keeps_the_order_of_its_rows(tmp_path):
    build("gemma2").save_pretrained(tmp_path)
    stage = StageModel.load(whole(tmp_path, requests=8))
    for number, length in enumerate((3, 9, 5, 12)):
        stage.forward([BatchSlice(number, 0, length)], tokens=list(range(number, number + length)))
    parts = [(0, 3, 1, 1), (1, 9, 3, 3), (4, 0, 4, 1), (2, 5, 3, 3), (5, 0, 2, 0), (3, 12, 1, 1)]
    parts = [BatchSlice(*part) for part in parts]
    tokens = [[20 + part.seq_id + row for row in range(part.num_tokens)] for part in parts]
    alone = [stage.forward([part], tokens=own).logits for part, own in zip(parts, tokens, strict=True)]
    together = stage.forward(parts, tokens=[token for own in tokens for token in own]).logits
    np.testing.assert_allclose(together, np.concatenate([each for each in alone if each is not None]), atol=1e-4)


def test_the_streams_of_a_sharded_step_share_their_sums(tmp_path, monkeypatch):
    build("gemma2").save_pretrained(tmp_path)
    ring = Ring(
        [shards(whole(tmp_path, requests=3), cuts=[0, 2, 3], columns=[0, 50, COLUMNS], vocabulary=[0, 40, VOCAB])]
    )
    ring.greedy_together([[1, 2], [3, 4, 5], [6]], 1)
    summed, all_reduce = set(), ThreadGroup.all_reduce_
    monkeypatch.setattr(ThreadGroup, "all_reduce_", lambda group, x, s: summed.add(len(x)) or all_reduce(group, x, s))
    ring.turn([BatchSlice(1, 2, 1, 1), BatchSlice(2, 3, 1, 1), BatchSlice(3, 1, 1, 1)], [7, 8, 9])
    assert summed == {3}


def test_one_long_stream_does_not_make_all_others_as_long():
    parts = [BatchSlice(number, position, 1, 1) for number, position in enumerate((10, 999, 20, 30))]
    assert Batching(1, MAX_GATHERED_BYTES // 2000).passes(parts) == [[1, 3], [2, 0]]


def test_off_the_cpu_experts_decode_as_in_generate_while_their_copies_are_small(tmp_path):
    write("qwen3_moe", tmp_path)
    model = skeleton(open_model(str(tmp_path)).config, torch.float32, "")
    chosen = {}
    for device in ("cpu", "cuda"):
        choice = experts.ExpertsChoice(model.model.layers, torch.device(device))
        for rows in (16, 10**6):
            choice.choose(rows)
            chosen[device, rows] = model.config._experts_implementation
    assert chosen == {**dict.fromkeys(chosen, "grouped_mm"), ("cuda", 16): "batched_mm"}


def test_the_log_says_once_why_gpus_sum_through_the_host(capsys):
    inner = Group(0, 1, {})
    inner.vendor_failure = "no space left in /dev/shm"
    group = TimedGroup(inner, float)
    group.meet()
    group.meet()
    (line,) = capsys.readouterr().err.splitlines()
    assert "NCCL failed (no space left in /dev/shm)" in line and "--shm-size" in line
