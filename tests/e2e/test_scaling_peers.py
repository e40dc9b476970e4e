"""Requests alone decide where a held GGUF file runs: split where it must be, and twice while requests queue."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest
import vulkan
from drills import MODEL
from friends import Friends, until

import mesh
from simulations.processes import SiteSpec

DEVICE = "cpu,threads=1,memory=140MiB,flops=50e9,bandwidth=10e9"
LARGE = MODEL.with_name(f"{MODEL.name}.Q4_1.gguf")
SMALL = "tern.F32.gguf"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """Only kim has the files, and neither site has room for the large one."""
    folder = tmp_path_factory.mktemp("models")
    vulkan.write_model(folder / SMALL)
    shutil.copy(LARGE, folder)
    sites = [SiteSpec("kim", (DEVICE,), settings={"models": str(folder)}), SiteSpec("lee", (DEVICE,))]

    def have_met():
        with suppress(mesh.MeshError, httpx.TransportError), mesh.connect(fleet.address("lee")) as lee:
            listed = httpx.get(f"http://{fleet.http_address('lee')}/v1/models").json()["data"]
            return len(lee.topology().links) == 2 and len(listed) == 2

    with Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet:
        until(have_met)
        yield fleet


def complete(fleet, site, model, prompt, tokens=4):
    body = {"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    answer = httpx.post(f"http://{fleet.http_address(site)}/v1/completions", json=body, timeout=120)
    assert answer.status_code == 200, answer.text
    return answer.json()["choices"][0]["text"]


def job_of(peer, model):
    (status,) = (each for each in peer.jobs() if each.model == model and each.state != "cancelled")
    return peer.job(status.id)


def test_a_replica_joins_a_queue_and_answers_its_own_site_without_the_owner(fleet):
    def ask(number):
        return complete(fleet, "lee", SMALL, f"{number:03}" * 40)

    def has_replica():
        list(pool.map(ask, range(32)))
        return job.refresh().plan.replicas

    def through_owner():
        lines = httpx.get(f"http://{fleet.http_address('kim')}/metrics").text.splitlines()
        (count,) = (line for line in lines if "request_recoveries_count" in line)
        return count

    def is_direct():
        before = through_owner()
        assert complete(fleet, "lee", SMALL, "123") == expected
        return through_owner() == before

    expected = complete(fleet, "kim", SMALL, "123")
    with mesh.connect(fleet.address("kim")) as kim, ThreadPoolExecutor(16) as pool:
        job = job_of(kim, SMALL)
        assert job.plan.sites == ("kim",)
        until(has_replica)
        assert [each.ring for each in job.plan.replicas] == [("lee",)]
        until(is_direct)


def test_a_request_splits_a_model_that_no_site_holds(fleet):
    assert "Paris" in complete(fleet, "lee", LARGE.name, "The capital of France is")
    with mesh.connect(fleet.address("lee")) as lee:
        assert job_of(lee, LARGE.name).plan.sites == ("kim", "lee")
