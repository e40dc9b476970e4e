"""What the manual promises about who uses a job, who ends it and who sees its prompts. Public interfaces only."""

import json
import shutil
from contextlib import contextmanager

import httpx
import pytest
import trio

import mesh
from mesh.cli import main
from mesh.client import aio
from mesh.client.admin import Admin
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import api_key
from mesh.wire.v1.identity_pb2 import Quota
from simulations.processes import SiteSpec
from tests.support.e2e.friends import WAIT_S, Friends, until

pytestmark = pytest.mark.e2e

SECRET = "the combination of the safe"
LONG = {"max_tokens": 8000, "ignore_eos": True}


@pytest.fixture(name="cluster", scope="module")
def _cluster(tiny_gguf, tmp_path_factory):
    folder = tmp_path_factory.mktemp("offered")
    shutil.copy(tiny_gguf, folder)
    sites = [SiteSpec(name, ("cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9",)) for name in ("hub", "kim", "ada")]
    settings = {"download_drafts": False, "probes": False, "models": str(folder)}
    with Friends(sites, http=True, settings=settings) as fleet:
        yield fleet


@pytest.fixture(name="fleet")
def _fleet(cluster):
    """The cluster with all its sites, and without jobs."""

    def is_whole(site):
        try:
            with mesh.connect(cluster.address(site)) as client:
                for job in (live := [job for job in client.jobs() if job.failure is None]):
                    if job.owner == site:
                        client.job(job.id).cancel()
                seen = client.topology()
                return not live and sum(bool(each.devices) for each in seen.sites) == 3 and len(seen.links) == 6
        except mesh.MeshError:
            return False

    for site in cluster.sites:
        if not cluster.alive(site):
            cluster.start(site)
    until(lambda: sum(map(is_whole, cluster.sites)) == 3)
    return cluster


def ask(fleet, site, model, **headers):
    body = {"model": model, "prompt": "hello", "max_tokens": 1}
    url = f"http://{fleet.http_address(site)}/v1/completions"
    return httpx.post(url, json=body, headers=headers, timeout=WAIT_S).status_code


def status_at(fleet, site, job):
    """The HTTP status that a site's account gets from a job, once the site knows of it."""
    job.wait(WAIT_S)
    with mesh.connect(fleet.address(site)) as client:
        until(lambda: any((each.id, each.state) == (job.id, "ready") for each in client.jobs()))
    return ask(fleet, site, job.id)


@contextmanager
def closed(fleet):
    assert main(["cluster", "close", "--peer", fleet.address("hub")]) == 0
    try:
        yield
    finally:
        assert main(["cluster", "open", "--peer", fleet.address("hub")]) == 0


def test_constraints_may_name_a_member_that_is_down(fleet):
    fleet.leave("ada")
    with mesh.connect(fleet.address("hub")) as hub:
        until(lambda: len(hub.topology().sites) == 2)
        assert hub.plan("tiny.gguf", "auto", {"exclude_sites": ["ada", "hub"]}).sites == ("kim",)
        assert hub.plan("tiny.gguf", "auto", {"sites": ["ada", "hub"]}).sites == ("hub",)
        with pytest.raises(mesh.PlanError, match="'adda', which is unknown"):
            hub.plan("tiny.gguf", "auto", {"exclude_sites": "adda"})


def test_submissions_share_a_job_only_if_they_are_for_the_same_users(fleet):
    with mesh.connect(fleet.address("hub")) as hub:
        for_kim = hub.submit("tiny", users=["local@kim"])
        mine = hub.submit("tiny", users=["local@hub"], name="mine")
        plain = hub.submit("tiny")
        assert hub.submit("tiny", users=["local@hub"]).id == mine.id
        assert hub.submit("tiny", users=["local@kim"]).id == for_kim.id
        assert [status_at(fleet, "kim", job) for job in (for_kim, mine, plain)] == [200, 403, 200]
        assert [status_at(fleet, "ada", job) for job in (for_kim, mine, plain)] == [403, 403, 200]
        assert ask(fleet, "kim", "mine") == 403


def test_opening_a_cluster_opens_plain_jobs_whenever_they_were_granted_and_no_others(fleet):
    with mesh.connect(fleet.address("hub")) as hub:
        before = hub.submit("tiny")
        before.grant("alice")
        with closed(fleet):
            mine, during = hub.submit("tiny", users=["local@hub"]), hub.submit("tiny", share=False)
            during.grant("alice")
            assert [status_at(fleet, "kim", job) for job in (before, mine, during)] == [403, 403, 403]
        assert [status_at(fleet, "kim", job) for job in (before, mine, during)] == [200, 403, 200]


def test_joining_a_job_and_withdrawing_does_not_end_it_for_others(fleet):
    with Admin(fleet.address("hub")) as admin:
        token = admin.create_token("alice", "submit", 3600)
    with mesh.connect(fleet.address("hub")) as hub, mesh.connect(fleet.address("hub"), token=token) as alice:
        assert ask(fleet, "hub", "tiny") == 200
        job = hub.job("tiny")
        job.grant("alice")
        until(lambda: job.refresh().keep_alive_s)
        for how in ({}, {"unless_shared": True, "keep_alive_s": 0.001}):
            with job.stream("hello", max_tokens=200, ignore_eos=True) as stream:
                next(stream)
                joined = alice.submit("tiny")
                joined.cancel(**how)
                assert joined.id == job.id and len(stream.result().token_ids) == 200
            assert (job.refresh().state, job.last.keep_alive_s) == ("ready", 300)


def key_of(fleet, name, quota=None):
    """The header with a new user's API key for the hub."""
    with Admin(fleet.address("hub")) as admin:
        key = api_key(admin.create_token(name, "submit", 3600, quota), fleet.address("hub"))
    return {"authorization": f"Bearer {key}"}


def complete(fleet, site, headers=None, **body):
    url, body = f"http://{fleet.http_address(site)}/v1/completions", {"model": "tiny", "prompt": "hello", **body}
    return httpx.stream("POST", url, json=body, headers=headers, timeout=WAIT_S)


def usage(*arguments, **body):
    with complete(*arguments, **body) as reply:
        return json.loads(reply.read())["usage"]


def test_an_answer_without_max_tokens_ends_with_a_minute_of_its_quota(fleet):
    key = key_of(fleet, "max", Quota(tokens_per_minute=50))
    assert usage(fleet, "hub", key, max_tokens=-1, ignore_eos=True)["completion_tokens"] == 50


def test_a_stream_whose_token_is_revoked_ends_with_an_error_that_the_audit_explains(fleet, capsys, monkeypatch):
    monkeypatch.setenv("MESH_PEER", fleet.address("hub"))
    key = key_of(fleet, "eve")
    assert main(["token", "list", "--json"]) == 0
    (token,) = (each["id"] for each in json.loads(capsys.readouterr().out)["tokens"] if each["name"] == "eve")
    with complete(fleet, "hub", key, stream=True, n=8, **LONG) as reply:
        next(lines := reply.iter_lines())
        assert main(["revoke", "--token-id", token]) == 0
        last = [line for line in lines if line.startswith("data: {")][-1]
    assert "token of eve was revoked" in json.loads(last.removeprefix("data: "))["error"]["message"]
    capsys.readouterr()
    assert main(["cluster", "audit", "--json"]) == 0 and token in capsys.readouterr().out


def test_only_requests_with_the_same_cache_salt_share_a_prefix(fleet):
    with mesh.connect(fleet.address("hub")) as hub:
        assert status_at(fleet, "kim", hub.submit("tiny")) == 200
    used = [usage(fleet, "kim", prompt=SECRET * 20, max_tokens=1, cache_salt=salt) for salt in ("ann", "bob", "ann")]
    assert [each["prompt_tokens_details"]["cached_tokens"] > 0 for each in used] == [False, False, True]


def test_undraining_a_paused_site_says_that_it_stays_paused(fleet, capsys):
    for command, told in (("pause", "stays paused"), ("resume", "takes new work again")):
        assert main([command, "--peer", fleet.address("hub")]) == 0
        assert main(["undrain", "hub", "--peer", fleet.address("hub")]) == 0 and told in capsys.readouterr().err


def test_a_client_that_loses_its_peer_takes_prompts_only_where_the_constraints_allow(fleet, monkeypatch):
    def begin(connection, start, request, *rest, **named):
        if SECRET.encode() in request.SerializeToString():
            told.setdefault(request.job, set()).add(connection.address)
        return original(connection, start, request, *rest, **named)

    told, original, home = {}, Connection.begin, fleet.address("kim")
    monkeypatch.setattr(Connection, "begin", begin)
    with mesh.connect(home, token=fleet.token) as kim, mesh.connect(home, token=fleet.token) as lister:
        private = kim.submit("tiny", constraints={"private": True}, foreground=True).wait(WAIT_S)
        fenced = kim.submit("tiny", constraints={"exclude_sites": "ada"}, foreground=True).wait(WAIT_S)
        until(lambda: fenced.refresh().successors)
        (listed,) = (mesh.Job(lister, each) for each in lister.jobs() if each.id == private.id)
        unblocked = trio.run(aio.Mesh(home, token=fleet.token).job, private.id)
        trio.run(unblocked.mesh.status)
        with private.stream(SECRET, **LONG) as lost, fenced.stream(SECRET, max_tokens=500, ignore_eos=True) as moved:
            next(lost), next(moved)
            fleet.kill("kim")
            with pytest.raises(mesh.PeerUnreachable):
                lost.result()
            assert len(moved.result().token_ids) == 500
        for call in (listed.generate, listed.tokenize, lambda text: trio.run(unblocked.generate, text)):
            assert lister.status()["site"] != "kim"
            with pytest.raises(mesh.PeerUnreachable):
                call(SECRET)
        unblocked.mesh.close()
        assert fenced.generate(SECRET, max_tokens=1).token_ids
        with pytest.raises(mesh.PeerUnreachable, match="keep prompts from hub"):
            kim.submit("tiny", constraints={"private": True})
    assert told == {private.id: {home}, fenced.id: {home, fleet.address("hub")}}


@pytest.mark.long
def test_a_revoked_site_stops_answering_from_its_replica_also_if_it_was_asleep(fleet):
    """This test comes last, because the sites cannot return."""

    def is_out(site):
        with mesh.connect(fleet.address(site)) as client:
            knows = any(each["cause"] == "revoked" for each in client.status()["problems"])
            owns = any(each.owner == site and each.failure is None for each in client.jobs())
        return knows and not owns and not fleet.workers(site)

    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit("tiny", constraints={"replicas": 3})
        assert [status_at(fleet, site, job) for site in ("kim", "ada")] == [200, 200]
        until(lambda: all(map(fleet.workers, fleet.sites)) and len(job.refresh().successors) == 2)
        fleet.pause("ada")
        for site in ("kim", "ada"):
            assert main(["revoke", site, "--peer", fleet.address("hub")]) == 0
        fleet.resume("ada")
        until(lambda: is_out("kim") and is_out("ada"))
        assert [ask(fleet, site, job.id) == 200 for site in ("hub", "kim", "ada")] == [True, False, False]
