"""The main job on real daemons with identities, of which one has a real GGUF file: from gossip to a killed site."""

import importlib.util
import json
from dataclasses import replace

import httpx
import psutil
import pytest

import mesh
from simulations.processes import Fleet, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, DRAFT, NO_PROBES, interrupted, needs, site
from tests.support.e2e.small import eventually

CHAT = [{"role": "user", "content": "Why is the sky blue?"}]
#: Later tokens of a quantised model depend on how the processor rounds.
BEGINNING = "The "
#: The model is sure of each next token, so no rounding changes one.
COUNTING, COUNTED = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12,", "".join(f" {number}," for number in range(13, 21))
TOKENS, WAIT_S = 32, 120
#: `b` is so far away that no load on this machine makes it look near.
RTTS_MS = {frozenset("ac"): 10.0, frozenset("ab"): 200.0, frozenset("bc"): 200.0}
ASKED = {"context": 512, "draft": "off", "rebalance": False}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    sites = [replace(site("a", count=2), settings={"models": str(DRAFT.parent)}), site("b"), site("c")]
    settings = {"tasks": "on", "models": str(tmp_path_factory.mktemp("no-models")), **NO_PROBES}
    settings["transport"] = "ucx" if importlib.util.find_spec("ucxx") else "tcp"
    with Fleet(sites, rtts_ms=RTTS_MS, settings=settings, http=True, identities=True) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield fleet


@pytest.fixture(scope="module")
def client(fleet):
    with mesh.connect(fleet.address("a")) as client:
        yield client


@pytest.fixture(scope="module")
def job(client):
    def is_settled():  # the first round trips were measured while the peers still started
        rtts_s = [link.rtt_s for link in client.topology().links if {link.source, link.target} == set("ac")]
        return max(rtts_s) < 0.1

    eventually(is_settled, WAIT_S, "a true round trip between a and c")
    return client.submit(DRAFT, constraints={"shards": [2, 1], **ASKED}).wait(WAIT_S)


def test_gossip_tells_each_sites_devices_and_measured_round_trips(client):
    snapshot = client.topology()
    assert {each.name: len(each.devices) for each in snapshot.sites} == {"a": 2, "b": 1, "c": 1}
    assert len(snapshot.links) == 6
    for link in snapshot.links:
        assert link.measured and 1e3 * link.rtt_s > 0.9 * RTTS_MS[frozenset((link.source, link.target))]


def test_the_plan_keeps_shards_within_a_site_and_takes_the_nearer_site_for_the_next_stage(job):
    assert [[shard.site for shard in stage.shards] for stage in job.plan.stages] == [["a", "a"], ["c"]]


def test_a_site_without_the_file_fetches_its_layers_and_the_chat_runs(fleet, job):
    assert job.generate(CHAT, max_tokens=8).text.startswith(BEGINNING)
    with mesh.connect(fleet.address("c")) as there:
        (fetched,) = there.status()["models"]
    assert fetched["cached"] and 0 < fetched["bytes"] < DRAFT.stat().st_size


def test_the_workers_have_ucx_as_their_transport(fleet, job):
    needs("ucx")
    workers = [*fleet.workers("a"), *fleet.workers("c")]
    assert [any("libucp" in each.path for each in worker.memory_maps()) for worker in workers] == [True] * 3


@pytest.mark.skipif(not psutil.LINUX, reason="reads the processes' memory maps")
def test_no_process_imports_torch_for_a_gguf_model(fleet, job):
    for name in job.plan.sites:
        worker = fleet.workers(name)[0]
        daemon = psutil.Process(fleet.pid(name))
        for process in {worker, *worker.parents()} - set(daemon.parents()):
            assert not any("libtorch" in each.path for each in process.memory_maps()), process.cmdline()


@pytest.mark.parametrize(
    ("path", "options"),
    [
        ("/v1/chat/completions", {"max_tokens": 8, "temperature": 0}),
        ("/v1/messages", {"max_tokens": 8, "temperature": 0}),
        ("/api/chat", {"options": {"num_predict": 8, "temperature": 0}}),
    ],
    ids=["openai", "anthropic", "ollama"],
)
def test_each_api_answers_at_a_site_that_does_not_own_the_job(fleet, job, path, options):
    body = {"model": job.id, "messages": CHAT, "stream": False, **options}
    answer = httpx.post(f"http://{fleet.http_address('b')}{path}", json=body, timeout=WAIT_S)
    assert answer.status_code == 200 and f'"{BEGINNING}' in answer.text, answer.text


def test_a_stream_of_several_choices_is_valid_http(fleet, job):
    body = {"model": job.id, "messages": CHAT, "stream": True, "n": 2, "max_tokens": 1}
    with httpx.Client(base_url=f"http://{fleet.http_address('a')}", timeout=WAIT_S) as http:
        for _ in range(12):  # the choices race for the first write
            lines = http.post("/v1/chat/completions", json=body).raise_for_status().text.splitlines()
            events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
            assert {choice["index"] for event in events for choice in event["choices"]} == {0, 1}


def test_a_task_runs_at_another_site(fleet):
    with mesh.Executor(fleet.address("a")) as executor:
        assert executor.task(sum, [1, 2, 3], sites=["b"]).result(WAIT_S) == 6


def test_an_answer_goes_on_when_a_site_is_killed(fleet, job):
    assert interrupted(job, COUNTING, TOKENS, lambda: fleet.kill("c")).text == COUNTED
    assert job.refresh().state == "ready" and "c" not in job.plan.sites
