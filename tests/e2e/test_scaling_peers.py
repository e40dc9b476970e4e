"""Requests alone decide where a held GGUF file runs: split where it must be, and twice while requests queue."""

import itertools
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import httpx
import pytest

import mesh
from mesh.client.admin import Admin
from mesh.daemon.jobs.memory import MIN_IDLE_S
from mesh.wire.v1.identity_pb2 import Quota
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support import vulkan
from tests.support.e2e.fleets import MODEL
from tests.support.e2e.friends import WAIT_S, Friends, until
from tests.support.worker import tiny_files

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


def test_a_replica_joins_a_queue_and_answers_its_own_site(fleet):
    def ask(number):
        return complete(fleet, "lee", SMALL, f"{number:03}" * 40)

    def has_replica():
        list(pool.map(ask, range(32)))
        return job.refresh().plan.replicas

    def is_answered_at_the_replica():
        assert complete(fleet, "lee", SMALL, "123") == expected
        return kim.describe(job.id)["requests"][0]["stages"][0]["device"] == "lee/cpu0"

    expected = complete(fleet, "kim", SMALL, "123")
    with mesh.connect(fleet.address("kim")) as kim, ThreadPoolExecutor(16) as pool:
        job = job_of(kim, SMALL)
        assert job.plan.sites == ("kim",)
        until(has_replica)
        assert [each.ring for each in job.plan.replicas] == [("lee",)]
        until(is_answered_at_the_replica)


def test_a_request_splits_a_model_that_no_site_holds(fleet):
    assert "Paris" in complete(fleet, "lee", LARGE.name, "The capital of France is")
    with mesh.connect(fleet.address("lee")) as lee:
        assert job_of(lee, LARGE.name).plan.sites == ("kim", "lee")


@pytest.mark.long
def test_a_queue_of_a_guest_evicts_no_idle_model_and_that_of_a_member_does(tmp_path):
    def crowd(client):
        job, prompts = client.job(one.id), [f"{next(numbers):04}" * 200 for _ in range(12)]
        return list(pool.map(partial(job.generate, max_tokens=1), prompts))

    for name, context in (("one", 4096), ("two", 8192)):
        tiny_files.decoder(tmp_path / f"{name}.gguf", changes={"context_length": context})
    sites, numbers = (
        [SiteSpec(name, (DEVICE.replace("140MiB", "12MiB"),)) for name in ("kim", "lee")],
        itertools.count(),
    )
    settings = {"download_drafts": False, "probes": False, "models": str(tmp_path)}
    with Fleet(sites, http=True, identities=True, settings=settings) as fleet, ThreadPoolExecutor(12) as pool:
        wait_converged(fleet, "kim", WAIT_S)
        with Admin(address := fleet.address("kim")) as admin:
            token = admin.create_token("sam", "submit", 3600, Quota(memory_bytes=1))
        with mesh.connect(address) as kim, mesh.connect(address, token=token) as sam:
            for name in ("two", "one"):
                complete(fleet, "kim", name, "hi")
            one, two = kim.job("one"), kim.job("two")
            one.grant("sam")
            long_idle_at = time.monotonic() + 4 * MIN_IDLE_S
            until(lambda: crowd(sam) and time.monotonic() > long_idle_at)
            assert two.refresh().state == "ready" and not one.refresh().plan.replicas
            assert "no place for a replica" not in fleet.log("kim")  # none was even tried
            until(lambda: crowd(kim) and two.refresh().state == "cancelled")
