"""A real mixture of experts and a real reasoning model, over two far sites of two devices each.

scripts/convert_real_models.py makes the files. Only `home` has them, and `cloud` asks.
"""

import contextlib
import json

import httpx
import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.combinations.cluster import WAIT_S, until
from tests.support.combinations.oracle import Answer, deviation, oracle_peer, whole_model
from tests.support.e2e.fleets import MODEL

pytestmark = pytest.mark.long
GRANITE = MODEL.with_name("granite-3.1-1b-a400m-instruct.Q4_K_M.gguf")
SMOLLM3 = MODEL.with_name("SmolLM3-3B.Q4_K_M.gguf")
#: Quantised activations round otherwise in each split, and may choose another expert. In llama-server itself,
#: batches of 16 rows in place of 512 move the gap between Granite's two best tokens by up to 0.9 nats.
NATS = {GRANITE: 1.0, SMOLLM3: 0.5}
ANSWER_S = 900.0
QUESTION = [{"role": "user", "content": "Why is the sky blue?"}]
CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOL = {"name": "get_weather", "description": "Get the current weather in a city", "parameters": CITY}


@contextlib.contextmanager
def far_sites(folder, memory):
    devices = (f"cpu,threads=1,memory={memory}",) * 2
    sites = [SiteSpec("home", devices), SiteSpec("cloud", devices, settings={"models": str(folder)})]
    with Fleet(sites, rtts_ms={frozenset(("home", "cloud")): 40.0}, http=True, identities=True) as fleet:
        wait_converged(fleet, "home", WAIT_S)
        yield fleet


@pytest.fixture(scope="module")
def oracle():
    with oracle_peer("4GiB") as client:
        yield client


def wait_ready(fleet, job):
    with mesh.Mesh(fleet.address("cloud")) as cloud:
        until(lambda: cloud.job(job.id).wait(ANSWER_S), "the job at the other site")


def check_text(fleet, job, oracle, model, fault=lambda: None):
    """Ask, call `fault` after the first token, and compare with the whole model. Returns the answer's timings."""
    options = {"max_tokens": 32, "ignore_eos": True, "logprobs": 0}
    with mesh.connect(fleet.address("cloud")) as cloud:
        stream = cloud.job(job.id).stream(QUESTION, idle_timeout_s=ANSWER_S, **options)
        next(stream)
        fault()
        found = stream.result()
    answer = Answer(QUESTION, options, found.token_ids, [each[0][0] for each in found.logprobs], [], found.timings)
    with whole_model(oracle, model) as whole:
        worst = deviation(whole, answer, NATS[model])
    print(f"{worst.nats:.3f} nats: {found.text!r}")
    assert len(found.token_ids) == 32 and worst.nats <= NATS[model]
    return found.timings


def check_tool_call(fleet, job):
    def reply(messages):
        body = {"model": job.id, "messages": messages, "tools": [{"type": "function", "function": TOOL}]}
        body |= {"temperature": 0, "max_tokens": 48, "reasoning_effort": "none"}
        found = httpx.post(f"http://{fleet.http_address('cloud')}/v1/chat/completions", json=body, timeout=ANSWER_S)
        return found.raise_for_status().json()["choices"][0]["message"]

    question = {"role": "user", "content": "What is the weather in Oslo?"}
    message = reply([question])
    assert message.get("tool_calls"), message
    [call] = message["tool_calls"]
    assert (call["function"]["name"], json.loads(call["function"]["arguments"])) == ("get_weather", {"city": "Oslo"})
    result = {"role": "tool", "tool_call_id": call["id"], "content": '{"celsius": 17}'}
    assert "17" in reply([question, message, result])["content"]


def test_tensor_parallelism_shards_a_mixture_at_both_far_sites_and_outlasts_a_worker_and_a_restart(tmp_path, oracle):
    """No three of the devices hold the model."""

    def layout():
        return sorted([shard.site for shard in stage.shards] for stage in job.plan.stages)

    with far_sites(tmp_path, "380MiB") as fleet, mesh.connect(fleet.address("home")) as home:
        job = home.submit(GRANITE, strategy="tensor_parallelism", constraints={"min_latency": "low"}).wait(ANSWER_S)
        assert layout() == [["cloud"] * 2, ["home"] * 2], job.plan.why
        wait_ready(fleet, job)
        healthy = {each.pid for each in fleet.workers("home")}
        assert check_text(fleet, job, oracle, GRANITE, fleet.workers("cloud")[0].kill)["recoveries"] == 1
        assert layout() == [["cloud"] * 2, ["home"] * 2], job.plan.why
        assert {each.pid for each in fleet.workers("home")} == healthy
        check_tool_call(fleet, job)
        for act in (fleet.kill, fleet.start):
            for site in fleet.sites:
                act(site)
        wait_ready(fleet, job)
        check_tool_call(fleet, job)


@pytest.mark.parametrize("shards", [[1, 1], [2], [2, 1]], ids=["pipeline", "shards", "both"])
@pytest.mark.parametrize("model", [GRANITE, SMOLLM3], ids=["granite", "smollm3"])
def test_a_real_model_gives_its_text_and_calls_a_tool_in_each_shape(tmp_path, oracle, model, shards):
    with far_sites(tmp_path, "2GiB") as fleet, mesh.connect(fleet.address("home")) as home:
        job = home.submit(model, constraints={"shards": shards}).wait(ANSWER_S)
        wait_ready(fleet, job)
        check_text(fleet, job, oracle, model)
        check_tool_call(fleet, job)
        # Measured speeds may change the shares, but nothing is lost.
        assert {each["noticed"]["how"] for each in job.refresh().recoveries} <= {"calibration", "rebalancing"}, (
            job.last.recoveries
        )
        assert [len(stage.shards) for stage in job.plan.stages] == shards
