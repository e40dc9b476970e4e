"""Real peers in two regions: a job with two rings loses its owner's region, or is upgraded site by site."""

import itertools
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event

import openai
import pytest

import mesh
from simulations.drills.earlier import MixedFleet
from simulations.processes import MESH, Fleet, SiteSpec, wait_converged
from tests.support.e2e.friends import WAIT_S, until, until_answer
from tests.support.paths import SMOLLM

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DEVICE = "cpu,threads=1,memory=400MiB"
COUNT = {"messages": [{"role": "user", "content": "Count from 1 to 20."}], "max_tokens": 30, "temperature": 0}


def in_regions(*names):
    """Sites whose first letter is their region, and the round trips between the regions."""
    far = (pair for pair in itertools.combinations(names, 2) if pair[0][0] != pair[1][0])
    return [SiteSpec(name, (DEVICE,), name[0]) for name in names], dict.fromkeys(map(frozenset, far), 60.0)


def ring_sites(job):
    plan = job.refresh().plan
    return [plan.ring, *(replica.ring for replica in plan.replicas)]


def test_the_ring_in_the_other_region_answers_on_when_the_owners_region_is_lost(tmp_path):
    path = shutil.copy(f"{SMOLLM}.Q4_1.gguf", tmp_path / "smol.gguf")
    sites, rtts_ms = in_regions("a1", "a2", "b1", "b2")
    with Fleet(sites, rtts_ms=rtts_ms, http=True, identities=True, own_disks=True) as fleet:
        wait_converged(fleet, "a1", WAIT_S)
        with mesh.connect(fleet.address("a1")) as client:
            job = client.submit(path, constraints={"replicas": 2, "stages": 1, "shards": 1}).wait(4 * WAIT_S)
            assert sorted(ring[0][0] for ring in ring_sites(job)) == ["a", "b"]
            ((far,),) = (ring for ring in ring_sites(job) if ring[0].startswith("b"))
            until(lambda: "-r1, epoch 1: ready" in fleet.log("a1") and len(job.refresh().successors) == 2)
            until(lambda: (job.refresh().survival or {}).get("line", "").startswith("survives"))
        (other,) = {"b1", "b2"} - {far}
        with openai.OpenAI(base_url=f"http://{fleet.http_address(other)}/v1", api_key="any") as tool:
            ask = partial(tool.with_options(max_retries=0).chat.completions.create, model="smol.gguf", **COUNT)
            expected, before = ask().choices[0].message.content, {worker.pid for worker in fleet.workers(far)}
            fleet.kill("a1")
            fleet.kill("a2")
            began_s = time.monotonic()
            texts = filter(None, (chunk.choices[0].delta.content for chunk in ask(stream=True)))
            first = next(texts)
            print(f"the first token after the loss took {time.monotonic() - began_s:.1f} s")
            assert first + "".join(texts) == expected
        assert before and before <= {worker.pid for worker in fleet.workers(far)}


@pytest.mark.parametrize("order", ["abc", "cba"], ids=["owner first", "owner last"])
def test_a_job_with_two_rings_answers_through_a_rolling_upgrade(tiny, order):
    sites, rtts_ms = in_regions(*"abc")
    prompt, options, done = list(range(3, 30)), {"max_tokens": 40, "ignore_eos": True, "temperature": 0}, Event()
    with MixedFleet(sites, MESH, rtts_ms=rtts_ms) as fleet:
        wait_converged(fleet, "a", WAIT_S)
        with mesh.connect(fleet.address("a"), token=fleet.token) as client, ThreadPoolExecutor(1) as threads:
            job = client.submit(str(tiny), "auto", {"replicas": 2, "context": 128}).wait(4 * WAIT_S)
            expected = job.generate(prompt, **options).token_ids

            def keep_asking():
                answers = []
                while not done.wait(0.2):
                    answers.append(job.generate(prompt, **options).token_ids)
                return answers

            def redundancy():
                return {"rings": len(set(ring_sites(job))), "successors": len(job.refresh().successors)}

            answers = threads.submit(keep_asking)
            try:
                for site in order:
                    until_answer({"rings": 2, "successors": 2}, redundancy)
                    fleet.leave(site)
                    until(lambda site=site: job.refresh().state == "ready" and job.refresh().owner != site)
                    fleet.upgrade(site)
                    wait_converged(fleet, site, WAIT_S)
                until(lambda: len(set(ring_sites(job))) == 2 and not job.refresh().waiting_for)
            finally:
                done.set()
            assert answers.result() and all(answer == expected for answer in answers.result())


def test_a_job_gets_its_worker_back_at_a_site_that_it_had_gone_on_without(tmp_path):
    path = shutil.copy(f"{SMOLLM}.Q4_1.gguf", tmp_path / "smol.gguf")
    device = ("cpu,threads=1,memory=2GiB",)
    sites = [SiteSpec("home", ("none",)), SiteSpec("b", device), SiteSpec("c", device)]
    constraints = {"stages": 1, "shards": 1, "rebalance": False}
    with Fleet(sites, identities=True, own_disks=True) as fleet:
        wait_converged(fleet, "home", WAIT_S)
        with mesh.connect(fleet.address("home")) as client:
            job = client.submit(path, constraints=constraints).wait(4 * WAIT_S)
            ask = partial(job.generate, "Count: 1, 2, 3,", max_tokens=20, temperature=0)
            (first,), expected = job.plan.sites, ask().text
            before = {worker.pid for worker in fleet.workers(first)}
            fleet.pause(first)
            assert ask().text == expected
            (second,) = job.refresh().plan.sites
            fleet.resume(first)
            until(lambda: "is idle" in fleet.log(first))
            fleet.kill(second)
            assert ask().text == expected and job.refresh().plan.sites == (first,)
            assert {worker.pid for worker in fleet.workers(first)} == before
