"""The main job on one fleet of real daemons: a chat over three sites, the APIs, a task, and a killed site."""

import httpx
import psutil
import pytest

import mesh
from simulations.processes import Fleet, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, DRAFT, site

pytestmark = pytest.mark.main

CHAT = [{"role": "user", "content": "Why is the sky blue?"}]
#: Later tokens of a quantised model depend on how the processor rounds.
BEGINNING = "The "
TOKENS, WAIT_S = 96, 120


@pytest.fixture(scope="module")
def fleet():
    rtts_ms = {frozenset(pair): 20.0 for pair in ("ab", "ac", "bc")}
    with Fleet([site(name) for name in "abc"], rtts_ms=rtts_ms, settings={"tasks": "on"}, http=True) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield fleet


@pytest.fixture(scope="module")
def job(fleet):
    with mesh.connect(fleet.address("a")) as client:
        job = client.submit(DRAFT, constraints={"shards": [1, 1, 1], "context": 512, "backend": "ggml"})
        job.wait(WAIT_S)
        yield job


def test_a_chat_runs_over_three_sites(job):
    assert set(job.plan.sites) == set("abc")
    assert job.generate(CHAT, max_tokens=8).text.startswith(BEGINNING)


@pytest.mark.skipif(not psutil.LINUX, reason="reads the processes' memory maps")
def test_no_process_imports_torch_for_a_gguf_model(fleet, job):
    for name in fleet.sites:
        (worker,) = fleet.workers(name)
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


def test_a_task_runs_at_another_site(fleet):
    with mesh.Executor(fleet.address("a")) as executor:
        assert executor.task(sum, [1, 2, 3], sites=["b"]).result(WAIT_S) == 6


def test_an_answer_goes_on_when_a_site_is_killed(fleet, job):
    with job.stream(CHAT, max_tokens=TOKENS, ignore_eos=True, idle_timeout_s=WAIT_S) as stream:
        for _ in stream:
            if fleet.alive("c"):
                fleet.kill("c")
    assert len(stream.generation.token_ids) == TOKENS and stream.generation.text.startswith(BEGINNING)
    assert job.refresh().state == "ready" and "c" not in job.plan.sites
