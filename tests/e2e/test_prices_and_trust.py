"""Prices, trust marks and Modelfiles on real peers with identities, asked from a site that did not submit."""

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import mesh
from mesh.cli import main
from mesh.tasks.client.overview import Overview
from simulations.processes import SiteSpec
from tests.support.e2e.fleets import NO_PROBES
from tests.support.e2e.friends import WAIT_S, Friends, until
from tests.support.weights.ollama_store import create

DEVICE = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=10e9"


@pytest.fixture(name="fleet", scope="module")
def _fleet(tiny_gguf, tmp_path_factory):
    store = tmp_path_factory.mktemp("ollama")
    create(store, "flint", tiny_gguf.read_bytes(), params={"num_predict": 3})
    sites = [
        SiteSpec("kim", (DEVICE,), settings={"price_per_hour": 36, "model_stores": [str(store)]}),
        SiteSpec("sam", (f"{DEVICE},price=2",)),
        SiteSpec("lee", (DEVICE,), settings={"price_per_hour": 9}),
    ]
    with Friends(sites, http=True, settings={"download_drafts": False, "tasks": "trusted", **NO_PROBES}) as fleet:
        converge(fleet)
        yield fleet


def converge(fleet):
    def sees_all(site):
        with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address(site)) as peer:
            return len(peer.topology().links) == 6

    until(lambda: all(map(sees_all, fleet.sites)))


def status(fleet, job):
    with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address("lee")) as peer:
        return peer.job(job.id).refresh()


def serves_at(fleet, job, site):
    return (now := status(fleet, job)) and now.state == "ready" and now.plan.sites == (site,)


def test_plans_tasks_and_usage_follow_the_prices(fleet, tiny_gguf, capsys):
    with mesh.connect(fleet.address("kim"), token=fleet.token) as peer:
        plan = peer.plan(str(tiny_gguf), "auto", {"objective": "cost"})
        assert plan.sites == ("sam",) and any("it costs 2 an hour" in line for line in plan.why)
        with pytest.raises(mesh.PlanError, match="max_price_per_hour"):
            peer.plan(str(tiny_gguf), "auto", {"max_price_per_hour": 1})
    with mesh.Executor(fleet.address("kim"), token=fleet.token) as executor:
        assert executor.task(len, "ab", prefer="price").result(WAIT_S) == 2
        assert [each["site"] for each in Overview(fleet.address("kim"), token=fleet.token).tasks()] == ["sam"]

    def costs():
        assert main(["usage", "--json", "--peer", fleet.address("kim")]) == 0
        return json.loads(capsys.readouterr().out)["costs"]

    until(costs)
    assert main(["usage", "--peer", fleet.address("kim")]) == 0
    assert "cost of all sites" in capsys.readouterr().out


@pytest.mark.long
def test_load_adds_a_replica_within_the_price_limit_and_not_at_its_dear_callers(fleet, tiny_gguf):
    limits = {"objective": "cost", "max_replicas": 2, "max_price_per_hour": 12, "concurrency": 1}
    over = threading.Event()

    def ask():
        while not over.is_set():
            job.generate("hi", max_tokens=100, ignore_eos=True)

    with mesh.connect(fleet.address("kim")) as peer, ThreadPoolExecutor(6) as pool:
        job = peer.submit(str(tiny_gguf), "auto", limits)
        assert job.wait(WAIT_S).plan.sites == ("sam",)
        askers = [pool.submit(ask) for _ in range(6)]
        try:
            until(lambda: job.refresh().plan.replicas)
        finally:
            over.set()
        assert not any(each.exception() for each in askers)
        assert [ring.stages[0].shards[0].site for ring in job.refresh().plan.replicas] == ["lee"]
        job.cancel()


def test_a_job_that_is_kept_from_sites_answers_for_its_path_also_after_it_was_unloaded(fleet, tiny_gguf, capsys):
    with mesh.connect(fleet.address("kim")) as peer:
        job = peer.submit("flint", "auto", {"sites": ["kim"]}).wait(WAIT_S)
        url, body = f"http://{fleet.http_address('kim')}/api/generate", {"model": "flint", "keep_alive": 0}
        assert httpx.post(url, json=body, timeout=WAIT_S, trust_env=False).json()["done_reason"] == "unload"
        assert job.refresh().condition == "asleep"
        assert main(["run", str(tiny_gguf), "hi", "--max-tokens", "2", "--peer", fleet.address("kim")]) == 0
        assert f"is job {job.id}" in capsys.readouterr().err and job.refresh().plan.sites == ("kim",)
        job.cancel()


def test_a_job_follows_the_trust_marks_also_after_a_restart(fleet, tiny_gguf, capsys):
    assert main(["plan", str(tiny_gguf), "-c", "trusted_only=true", "--peer", fleet.address("kim")]) != 0
    assert "no site is marked" in capsys.readouterr().err
    assert main(["trust", "nobody", "--peer", fleet.address("kim")]) == 15
    assert main(["trust", "sam", "--peer", fleet.address("kim")]) == 0
    with mesh.connect(fleet.address("kim")) as peer:
        job = peer.submit(str(tiny_gguf), "auto", {"trusted_only": True})
        assert job.wait(WAIT_S).plan.sites == ("sam",)
    assert main(["untrust", "sam", "--peer", fleet.address("kim")]) == 0
    until(lambda: (now := status(fleet, job)) and now.waiting_for)
    assert main(["trust", "lee", "--peer", fleet.address("kim")]) == 0
    until(lambda: serves_at(fleet, job, "lee"))

    for act in (fleet.kill, fleet.start):
        for site in fleet.sites:
            act(site)
    converge(fleet)
    until(lambda: serves_at(fleet, job, "lee"))
    assert main(["members", "--peer", fleet.address("sam")]) == 0
    assert "trusted: lee" in capsys.readouterr().out
    assert main(["stop", job.id, "--peer", fleet.address("kim")]) == 0


@pytest.mark.long
def test_a_modelfile_applies_at_a_site_that_is_first_asked_when_the_models_site_is_away(fleet):
    with mesh.connect(fleet.address("kim")) as peer:
        job = peer.submit("flint", "auto", {"exclude_sites": ["kim"]})
        job.wait(WAIT_S)
        until(lambda: job.refresh().successors and (fleet.data_dir("lee") / "modelfiles").exists())
    fleet.kill("kim")
    until(lambda: (now := status(fleet, job)) and now.state == "ready" and now.owner != "kim")
    body = {"model": "flint", "prompt": "hi", "raw": True, "stream": False}
    answer = httpx.post(f"http://{fleet.http_address('lee')}/api/generate", json=body, timeout=WAIT_S, trust_env=False)
    assert answer.json()["eval_count"] == 3
