"""A site dies in mid-stream, and the caller cannot tell from the tokens: none is lost, none comes twice."""

import contextlib
import json
import os
import signal
import time

import psutil
import pytest

import mesh
from mesh.cli import main
from mesh.daemon.jobs.rights import MEMBERS
from simulations.processes import wait_converged
from tests.support import vulkan
from tests.support.e2e.fleets import (
    CONVERGE_TIMEOUT_S,
    NO_PROBES,
    PROMPTS,
    TOKENS,
    converged,
    needs,
    running,
    site,
)
from tests.support.e2e.small import likeliest

SITES = ("here", "there", "yonder")
#: Emulated round trips in milliseconds.
DISTANCES = {
    frozenset(("here", "there")): 10.0,
    frozenset(("here", "yonder")): 20.0,
    frozenset(("there", "yonder")): 15.0,
}
#: A job needs all three at first, and two suffice once what is kept in reserve may be used.
MEMORY = "400MiB"
SAMPLED = {"temperature": 0.9, "top_p": 0.95, "top_k": 50, "seed": 7}
#: For tiny models, which one site could hold.
SPREAD = {"stages": 3, "dtype": None, "context": 128, "backend": "ggml"}

#: What a loss looks like differs between the backends; what follows from it does not.
on_ucx = pytest.mark.parametrize("mesh_of_three", ["ucx"], indirect=True, scope="module")
on_one = pytest.mark.parametrize("mesh_of_three", ["tcp"], indirect=True, scope="module")


@pytest.fixture(scope="module")
def mesh_of_three(request):
    needs(request.param)
    sites = [site(name, memory=MEMORY) for name in SITES]
    with converged(sites, rtts_ms=DISTANCES, transport=request.param, **NO_PROBES) as (fleet, client):
        yield fleet, client


@pytest.fixture
def whole(mesh_of_three):
    """The three sites, all of them up, whatever the test before did to them."""
    fleet, client = mesh_of_three
    for name in SITES:
        if not fleet.alive(name):
            fleet.start(name)
    wait_converged(fleet, SITES[0], CONVERGE_TIMEOUT_S)
    return fleet, client


def stream_through(job, prompt, after, act, tokens=TOKENS, **options):
    """The generation of `prompt`, with `act` called once `after` tokens have come. Each token is a chunk's."""
    acted = False
    with job.stream(prompt, max_tokens=tokens, ignore_eos=True, idle_timeout_s=90.0, **options) as stream:
        for _ in stream:
            if not acted and len(stream.generation.token_ids) >= after:
                acted = True
                act()
        assert acted
        return stream.generation


def harm(fleet, job, what):
    """Do something to the last site of a job's ring that is not its owner, or to the one before."""
    last, middle = (name for name in reversed(job.plan.ring) if name != SITES[0])
    if what.endswith("workers"):
        for worker in fleet.workers(last):
            worker.send_signal(signal.SIGKILL if what == "kill-workers" else signal.SIGSTOP)
        return None
    fleet.kill(victim := last if what == "kill-stage" else middle)
    return victim


def assert_recovers(whole, model, constraints, prompt, expected, what):
    """A job on all three sites is harmed in mid-answer, and says what one process says, also to each site's account."""
    fleet, client = whole
    with running(client, model, constraints) as job:
        job.grant(MEMBERS)
        before, victims = job.refresh(), []
        assert set(before.plan.sites) == set(SITES)
        result = stream_through(job, prompt, 12, lambda: victims.append(harm(fleet, job, what)), tokens=len(expected))
        assert result.token_ids == expected
        after = job.wait(60).refresh()
        assert after.epoch > before.epoch and victims[0] not in after.plan.sites
        for name in filter(fleet.alive, SITES):
            with mesh.Mesh(fleet.address(name)) as own:
                assert own.job(job.id).generate(prompt, max_tokens=1, ignore_eos=True).token_ids == expected[:1]


def assert_a_gguf_file_recovers(whole, folder, what):
    path, prompt = vulkan.write_model(folder / "tiny.gguf"), list(range(29, 41))
    assert_recovers(whole, path, {**SPREAD, "draft": "off"}, prompt, vulkan.cpu_tokens(path, prompt, 48), what)


@pytest.mark.long
@pytest.mark.parametrize("mesh_of_three", ["tcp", "ucx"], indirect=True, scope="module")
@pytest.mark.parametrize("what", ["kill-stage", "kill-middle", "kill-workers"])
def test_a_kill_costs_no_token(whole, model, expected, what):
    assert_recovers(whole, model, {"context": 2048}, PROMPTS[3], expected[3], what)


@on_one
def test_a_stopped_worker_is_replaced(whole, tmp_path):
    assert_a_gguf_file_recovers(whole, tmp_path, "stop-workers")
    fleet, _ = whole
    assert all(worker.status() != psutil.STATUS_STOPPED for site in SITES for worker in fleet.workers(site))


@pytest.mark.long
@on_one
def test_a_sampled_stream_goes_on_with_the_draws_it_would_have_had(whole, model):
    fleet, client = whole
    with running(client, model, {"context": 2048}) as job:
        undisturbed = job.generate(PROMPTS[1], max_tokens=TOKENS, ignore_eos=True, **SAMPLED)
        victim = next(name for name in reversed(job.plan.ring) if name != SITES[0])
        result = stream_through(job, PROMPTS[1], 20, lambda: fleet.kill(victim), **SAMPLED)
        assert result.token_ids == undisturbed.token_ids
        assert result.text == undisturbed.text


@pytest.mark.long
@on_one
def test_a_site_that_is_stopped_is_missed_at_once_and_does_no_harm_when_it_goes_on(whole, model, expected):
    fleet, client = whole
    with running(client, model, {"context": 2048}) as job:
        victim = next(name for name in job.plan.ring if name != SITES[0])
        result = stream_through(job, PROMPTS[3], 12, lambda: fleet.pause(victim))
        assert result.token_ids == expected[3]
        assert result.timings["recoveries"] == 1
        fleet.resume(victim)  # its workers obey an epoch that is over
        assert job.generate(PROMPTS[0], max_tokens=32, ignore_eos=True).token_ids == expected[0][:32]
        assert job.refresh().epoch == 2


@on_one
def test_an_operator_kills_workers_of_a_running_mesh_and_sees_the_recovery(whole, tiny_gguf, capsys):
    _, client = whole
    with running(client, tiny_gguf, SPREAD) as job:
        victim = next(name for name in job.plan.ring if name != SITES[0])
        command = ["drill", "run", "kill", "--site", victim, "--peer", client.address, "--json"]
        assert main([*command, "--yes-kill", "another"]) != 0
        assert main([*command, "--yes-kill", victim]) == 0
        report = json.loads(capsys.readouterr().out)
        assert report["killed"] == [f"{victim}/cpu0"]
        assert [(found["job"], found["recovered"]) for found in report["jobs"]] == [(job.id, True)]


@on_one
def test_a_job_leaves_a_drained_site_and_loses_no_token(whole, exact_gguf):
    fleet, client = whole
    with running(client, exact_gguf, {**SPREAD, "stages": 2, "draft": "off"}) as job:
        victim = next(name for name in job.plan.ring if name != SITES[0])
        with mesh.connect(fleet.address(victim)) as site, contextlib.ExitStack() as afterwards:
            afterwards.callback(site.drain, False)
            tokens = stream_through(job, [5, 6, 7], 4, site.drain).token_ids
            assert len(tokens) == TOKENS and tokens == likeliest(exact_gguf, [5, 6, 7], tokens)
            deadline = time.monotonic() + 60
            while victim in job.refresh().plan.sites:
                assert time.monotonic() < deadline
                assert job.generate([5, 6, 7], max_tokens=TOKENS, ignore_eos=True).token_ids == tokens
            # The status shows the next plan as soon as its epoch begins, and the move only once that ring serves.
            assert job.generate([5, 6, 7], max_tokens=TOKENS, ignore_eos=True).token_ids == tokens
            assert [each["noticed"]["how"] for each in job.refresh().recoveries] == ["drain"]


@on_one
def test_a_site_that_comes_back_is_planned_on_again(whole, tiny_gguf):
    fleet, client = whole
    fleet.kill("yonder")
    with pytest.raises(mesh.PlanError):
        wait_gone(client, "yonder")
        client.plan(tiny_gguf, constraints={"context": 2048, "sites": ["yonder"]})
    fleet.start("yonder")
    wait_converged(fleet, SITES[0], CONVERGE_TIMEOUT_S)
    assert "yonder" in client.plan(tiny_gguf, constraints={"shards": [1, 1, 1]}).sites


@on_one
def test_no_worker_outlives_its_daemon(whole, tiny_gguf):
    fleet, client = whole
    with running(client, tiny_gguf, SPREAD) as job:
        victim = next(name for name in reversed(job.plan.ring) if name != SITES[0])
        orphans = fleet.workers(victim)
        assert orphans
        os.kill(fleet.pid(victim), signal.SIGKILL)
        gone, alive = psutil.wait_procs(orphans, timeout=5.0)
        assert not alive
        assert len(gone) == len(orphans)


@on_ucx
def test_a_killed_site_costs_no_token_of_a_gguf_file(whole, tmp_path):
    assert_a_gguf_file_recovers(whole, tmp_path, "kill-stage")


def wait_gone(client, name, timeout_s=30.0):
    """Until gossip holds the site for dead."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if not any(
            member["site"] == name and member["state"] in ("alive", "suspect") for member in client.status()["members"]
        ):
            return
        time.sleep(0.1)
    raise AssertionError(f"{name} was not missed within {timeout_s:g} s")
