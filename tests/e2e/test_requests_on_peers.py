"""Requests go straight to their ring: in a cluster with identities, with the file at the owner's site only."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice

import httpx
import pytest

import mesh
from mesh.client.admin import Admin
from mesh.wire.v1.identity_pb2 import Quota
from simulations.processes import Fleet, wait_converged
from tests.support import vulkan
from tests.support.e2e.fleets import NO_PROBES, site
from tests.support.e2e.friends import WAIT_S, until

pytestmark = pytest.mark.long
LONG = {"max_tokens": 1500, "ignore_eos": True, "temperature": 0}


@contextmanager
def serving(folder, names, constraints, *, identities=True, cut=()):
    """A fleet, and the job of its first site that every site's account may use."""
    vulkan.write_model(folder / "tern.gguf")
    sites, settings = [site(name, memory="140MiB") for name in names], {**NO_PROBES, "download_drafts": False}
    with Fleet(sites, http=True, identities=identities, own_disks=True, cut=cut, settings=settings) as fleet:
        wait_converged(fleet, names[0], WAIT_S, unlinked=cut)
        with mesh.connect(fleet.address(names[0])) as owner:
            job = owner.submit(folder / "tern.gguf", constraints={"context": 2048, "draft": "off", **constraints})
            for name in names[1:] if identities else ():
                job.grant(f"local@{name}")
            job.wait(WAIT_S)
            for name in names:
                until(lambda name=name: "tern" in httpx.get(f"http://{fleet.http_address(name)}/v1/models").text)
            yield fleet, job


def post(fleet, name, job, prompt, **more):
    body = {"model": job.id, "prompt": prompt, **more}
    return httpx.post(f"http://{fleet.http_address(name)}/v1/completions", json=body, timeout=WAIT_S)


def ring_of(answer):
    return answer.json()["choices"][0]["timings"]["ring"]


@contextmanager
def streaming(fleet, name, job, last=""):
    """Yields the id and the choice of each event of a long answer."""

    def events():
        for line in answer.iter_lines():
            if line.startswith("id: "):
                event_id = line.removeprefix("id: ")
            elif line.startswith("data: {"):
                yield event_id, json.loads(line.removeprefix("data: "))["choices"][0]

    body, headers = {"model": job.id, "prompt": "12", "stream": True, **LONG}, {"last-event-id": last} if last else {}
    url = f"http://{fleet.http_address(name)}/v1/completions"
    with httpx.stream("POST", url, json=body, headers=headers, timeout=WAIT_S) as answer:
        assert answer.status_code == 200, answer.read()
        yield events()


def text_of(events):
    return "".join(choice["text"] for _, choice in events)


def test_a_ring_answers_old_and_new_callers_while_its_owner_is_frozen(tmp_path):
    with serving(tmp_path, ("owner", "ring", "entry"), {"sites": ["ring"]}) as (fleet, job):
        whole = post(fleet, "ring", job, "12", **LONG).json()["choices"][0]["text"]
        with streaming(fleet, "ring", job) as events:
            had = list(islice(events, 4))
            fleet.pause("owner")
            assert post(fleet, "entry", job, "3", max_tokens=2).json()["usage"]["completion_tokens"] == 2
            assert text_of([*had, *events]) == whole
        assert post(fleet, "entry", job, "12", **LONG).json()["choices"][0]["text"] == whole


def test_an_answer_resumes_at_another_peer_without_a_key(tmp_path):
    with serving(tmp_path, ("a", "b", "c"), {"sites": ["a"]}, identities=False) as (fleet, job):
        whole = post(fleet, "a", job, "12", **LONG).json()["choices"][0]["text"]
        with streaming(fleet, "b", job) as events:
            had = list(islice(events, 4))
            fleet.kill("b")
        with streaming(fleet, "c", job, last=had[-1][0]) as events:
            assert text_of([*had, *events]) == whole


def test_a_second_user_does_not_wait_behind_the_queue_of_the_first(tmp_path):
    def ask(name, tokens):
        assert post(fleet, name, job, "12", max_tokens=tokens, ignore_eos=True).is_success
        return time.monotonic()

    with (
        serving(tmp_path, ("owner", "ring", "entry"), {"sites": ["ring"], "context": 512, "concurrency": 1}) as served,
        ThreadPoolExecutor(20) as pool,
    ):
        fleet, job = served
        queue = [pool.submit(ask, "owner", 500) for _ in range(20)]
        until(lambda: any(each.done() for each in queue))
        answered_at = ask("entry", 8)
        assert sum(each.result() > answered_at for each in queue) >= 10


def test_requests_with_one_prefix_spread_over_the_rings_wherever_they_enter(tmp_path):
    def ask(number):
        return ring_of(post(fleet, "b", job, f"{'7' * 400}{number}", max_tokens=300, ignore_eos=True))

    with serving(tmp_path, ("a", "b"), {"replicas": 2}) as (fleet, job), ThreadPoolExecutor(24) as pool:
        until(lambda: all(ring["state"] == "ready" for ring in job.refresh().to_dict()["rings"]))
        cached = ask(0)
        assert ask(1) == cached
        assert 4 <= list(pool.map(ask, range(24))).count(cached) <= 20


def test_one_batch_of_embeddings_spreads_over_the_rings(tmp_path):
    def devices():
        return {each["stages"][0]["device"] for each in job.mesh.describe(job.id)["requests"]}

    texts = [f"{number:03}" * 100 for number in range(48)]
    with serving(tmp_path, ("a", "b"), {"replicas": 2}) as (fleet, job), mesh.connect(fleet.address("b")) as client:
        until(lambda: all(ring["state"] == "ready" for ring in job.refresh().to_dict()["rings"]))
        asked = client.job(job.id)
        until(lambda: asked.embed(texts) and len(devices()) == 2)
        assert asked.embed(texts)[40] == pytest.approx(asked.embed(texts[40:41])[0], abs=1e-3)


def test_an_entry_peer_without_a_path_to_the_ring_reaches_it_through_another(tmp_path):
    cut = [frozenset(("entry", "ring"))]
    with serving(tmp_path, ("owner", "ring", "entry"), {"sites": ["ring"]}, cut=cut) as (fleet, job):
        answer = post(fleet, "entry", job, "3", max_tokens=2)
        assert answer.is_success, answer.text


def test_a_ring_enforces_grants_and_quotas_while_its_owner_is_frozen(tmp_path):
    with serving(tmp_path, ("owner", "ring", "entry"), {"sites": ["ring"]}) as (fleet, job):
        with Admin(fleet.address("owner")) as admin:
            sam = admin.create_token("sam", "submit", 3600, Quota(tokens_per_minute=100))
            eve = admin.create_token("eve", "submit")
        job.grant("sam")
        with (
            mesh.connect(fleet.address("entry"), token=sam) as granted,
            mesh.connect(fleet.address("entry"), token=eve) as stranger,
        ):
            own, other = granted.job(job.id), stranger.job(job.id)
            own.generate("1", max_tokens=1)
            fleet.pause("owner")
            assert len(own.generate("1", max_tokens=90, ignore_eos=True).token_ids) == 90
            with pytest.raises(mesh.QuotaExceeded):
                own.generate("1", max_tokens=90, ignore_eos=True)
            with pytest.raises(mesh.NotAllowed):
                other.generate("1", max_tokens=1)
