"""What a user may ask for beyond a shape, on real peers: privacy, standbys, replicas, codes, concurrency, priority."""

import bisect
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

import mesh
from mesh.worker.loader.skeleton import auto_class, skeleton
from mesh.worker.loader.source import open_model
from tests.support.e2e.fleets import MODEL, PROMPTS, TOKENS, converged, running, site
from tests.support.e2e.small import eventually, likeliest
from tests.support.worker.greedy_records import GGUF_GOLDEN
from tests.support.worker.packed_checkpoints import checkpoint

SMALL = {"context": 256, "sites": ["a", "b", "c", "d"]}
GGUF = MODEL.with_name("SmolLM2-135M-Instruct.Q4_1.gguf")
IDLE_TIMEOUT_S = 60.0


def generate(job, prompt, tokens=TOKENS):
    return job.generate(prompt, max_tokens=tokens, ignore_eos=True, idle_timeout_s=IDLE_TIMEOUT_S)


def assert_greedy(folder, answers, count):
    for prompt, tokens in zip(PROMPTS, answers, strict=False):
        assert len(tokens) == count and tokens == likeliest(folder, prompt, tokens)


def test_a_private_job_keeps_token_ids_at_the_submitting_site(fleet, model, expected):
    client = fleet.client
    with running(client, model, {**SMALL, "private": True}) as job:
        stages = job.plan.stages
        assert {shard.site for stage in (stages[0], stages[-1]) for shard in stage.shards} == {"a"}
        assert len(job.plan.sites) > 1
        assert list(generate(job, PROMPTS[0]).token_ids) == expected[0]


def test_the_first_layers_and_the_last_stage_stay_at_trusted_sites(fleet, tiny):
    client = fleet.client

    def said(**constraints):
        with running(client, tiny, {**SMALL, **constraints}) as job:
            return job.plan.stages, job.generate([5, 6, 7], max_tokens=12, ignore_eos=True).token_ids

    trusted = {"b", "c"}
    stages, tokens = said(trusted_sites=sorted(trusted), trusted_layers=2, stages=3)
    early = [stage for stage in stages if stage.start < 2]
    assert {shard.site for stage in (*early, stages[-1]) for shard in stage.shards} <= trusted
    assert tokens == said(max_sites=1)[1]


def test_several_requests_of_the_whole_context_run_at_once(fleet, tiny):
    client = fleet.client
    with running(client, tiny, {**SMALL, "context": 96, "concurrency": 3, "stages": 2}) as job:
        assert job.plan.concurrency == 3
        with ThreadPoolExecutor(3) as pool:
            made = list(pool.map(lambda prompt: list(generate(job, prompt).token_ids), PROMPTS[:3]))
        assert_greedy(tiny, made, TOKENS)


def dequantised_tokens(folder, prompt, count):
    """What transformers says, greedy, with the checkpoint's weights in float32."""
    source = open_model(str(folder))
    model = skeleton(source.config, torch.float32, "")
    source.adapt(model)
    model = auto_class(model.config.model_type).from_config(model.config, dtype=torch.float32).eval()
    for name, tensor in model.state_dict().items():
        source.read_into(tensor, name, (0,) * tensor.dim())
    made = model.generate(torch.tensor([prompt]), max_new_tokens=count, do_sample=False, eos_token_id=None)
    return made[0, len(prompt) :].tolist()


@pytest.mark.parametrize(
    ("family", "method"),
    [
        ("deepseek_v4", "fp4"),
        ("qwen2", "fp8"),
        ("qwen2", "act-order"),
        ("qwen3_moe", "awq"),
        ("gpt_oss", "mxfp4"),
    ],
)
@pytest.mark.long
def test_a_checkpoint_that_fits_only_packed_gives_its_tokens_in_two_stages(fleet, tmp_path, family, method):
    client = fleet.client
    checkpoint(tmp_path, family, method)
    settings = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(settings | {"dtype": "float32"}))
    Tokenizer(WordLevel({f"w{token}": token for token in range(97)}, "w0")).save(str(tmp_path / "tokenizer.json"))
    asked = {"sites": ["a", "b"], "stages": 2, "backend": "pytorch", "context": 32}

    def fits(concurrency):
        with contextlib.suppress(mesh.PlanError):
            return bool(client.plan(tmp_path, "auto", {**asked, "concurrency": concurrency}))
        return False

    # CPUs keep weights packed only where they must: KV caches take the rest of their memory.
    most = bisect.bisect(range(1, 1 << 16), False, key=lambda concurrency: not fits(concurrency))
    with running(client, tmp_path, {**asked, "dtype": "auto", "concurrency": most}) as job:
        assert job.plan.model.packed and len(job.plan.stages) == 2
        prompt = [5, 17, 33, 60, 8, 91, 44]
        assert list(generate(job, prompt, 12).token_ids) == dequantised_tokens(tmp_path, prompt, 12)


@pytest.mark.long
def test_one_device_mirrors_a_stage_of_two_and_no_token_is_lost(model, expected):
    owner = site("a", memory="64MiB")  # too small to be in the plan, so that whoever is lost is another
    with (
        converged([owner, site("b", memory="560MiB", count=2), site("c")], transport="tcp") as (fleet, client),
        running(client, model, {"context": 256, "stages": 1, "shards": 2, "standbys": 1, "mirror": True}) as job,
    ):
        assert job.plan.sites == ("b",)
        eventually(lambda: job.refresh().standing_by, what="a standby")
        made = []
        for chunk in job.stream(PROMPTS[0], max_tokens=TOKENS, ignore_eos=True, idle_timeout_s=IDLE_TIMEOUT_S):
            made += chunk.token_ids
            if len(made) == 40:  # it has been sent the first 32 positions by then
                fleet.kill("b")
        assert made == expected[0]
        assert job.plan.sites == ("c",)
        (told,) = job.refresh().recoveries
        assert told["cached"] > 0  # by the standby: nothing else is left of the ring
        assert "float32 now, and were in float32 on 2 devices" in told["inexact"]


def test_replicas_answer_with_the_same_tokens(fleet, tiny):
    client = fleet.client
    with running(client, tiny, {**SMALL, "objective": "throughput", "replicas": 2, "stages": 2}) as job:
        assert len(job.plan.replicas) == 1
        for _ in range(2):  # the second ring may still load while the first answers
            with ThreadPoolExecutor(4) as pool:
                made = list(pool.map(lambda prompt: list(generate(job, prompt, 24).token_ids), PROMPTS[:4]))
            assert_greedy(tiny, made, 24)


@pytest.mark.long
def test_a_second_turn_goes_to_the_replica_that_has_its_prefix(fleet, tiny):
    client = fleet.client
    with running(client, tiny, {**SMALL, "replicas": 2, "max_sites": 2}) as job:
        own = [stage["device"] for stage in generate(job, PROMPTS[0], 1).timings["stages"]]
        starts = iter(range(1000, 2000))

        def first_turn():
            """Beside another stream it goes to the replica."""
            turn, beside = [next(starts)] * 70, iter(job.stream(PROMPTS[0], max_tokens=200, ignore_eos=True))
            next(beside)
            answer = generate(job, turn, 1)
            list(beside)
            return turn if [stage["device"] for stage in answer.timings["stages"]] != own else None

        turn = eventually(first_turn, IDLE_TIMEOUT_S, "a first turn at the replica")
        assert generate(job, [*turn, 7, 8], 1).timings["cached"] == len(turn)


@pytest.mark.long
def test_a_job_of_higher_priority_displaces_a_lower_one_until_it_ends(fleet, model):
    client = fleet.client
    hungry = {**SMALL, "context": 2048, "concurrency": 8, "stages": 4}
    with running(client, model, {**hungry, "priority": 0}) as low:
        with running(client, model, {**hungry, "priority": 5}) as high:
            assert low.id in high.plan.displaces
            assert generate(high, PROMPTS[0], 4).token_ids
            assert low.refresh().state == "recovering"
        assert generate(low, PROMPTS[0], 4).token_ids


def test_a_gguf_file_runs_at_its_own_quantisation_over_two_sites(fleet):
    client = fleet.client
    with running(client, GGUF, {**SMALL, "stages": 2, "dtype": None}) as job:
        assert [(stage.rank0.backend, stage.rank0.format) for stage in job.plan.stages] == [("ggml", "q4_1")] * 2
        assert len(job.plan.sites) == 2
        # Its bytes, the embedding a second time for the head, caches, and room to compute in. In float32: 7 times.
        assert sum(job.plan.memory_bytes.values()) < 2.5 * GGUF.stat().st_size
        case = json.loads(GGUF_GOLDEN.read_text())[0]
        made = list(generate(job, case["prompt"]).token_ids)
        assert len(made) == TOKENS and made[:4] == case["tokens"][:4]
