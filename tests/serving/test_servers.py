"""A job's owner and its servers: what they tell each other, whom they believe, and what holds without the owner."""

import json
import math
from contextlib import asynccontextmanager
from copy import deepcopy
from functools import partial
from types import SimpleNamespace

import msgpack
import pytest
import trio
from msgspec.structs import replace

from mesh.app.control_plane import ControlPlane
from mesh.common.codec import decode, encode
from mesh.daemon.host.requests import check
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.figures import described
from mesh.daemon.owner.requests.server_link import _read
from mesh.daemon.serving.asks import QUICK_S
from mesh.daemon.serving.messages import Configure, Failure, Report
from mesh.errors import JobCancelled, NotAllowed, QuotaExceeded, RequestError, WorkerError, is_fenced
from mesh.identity.users.quota import Quota
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import expected, request, running, tokens_of
from tests.support.owner.job_fakes import reported, serve
from tests.support.owner.replicas import two_rings


@asynccontextmanager
async def away_from_the_owner(tmp_path):
    """A job of a with one ring at b and one at c, which ann may use."""
    async with two_rings(tmp_path, sites="b,c") as (world, _):
        job = world.coordinator.job
        job.rights.submitter = "ada"
        job.rights.grant(["ann"], is_later=True)
        job.notify()
        await reported()
        yield world


def leaves(value, path=()):
    """Each part of a document with its path, the containers too."""
    yield path, value
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield from leaves(value[key], (*path, key))


async def test_no_configuration_or_report_has_a_prompt_or_an_answer(tmp_path, autojump_clock):
    prompt = list(range(101, 121))
    async with away_from_the_owner(tmp_path) as world:
        message = request(40, " ".join(f"w{token}" for token in prompt), stop=["the-stop"])
        message.user, message.cache_salt = "the-end-user", b"the-salt"
        ann = User("ann", quota=Quota(tokens_per_minute=1000))
        tokens, text, _ = await tokens_of(
            world, message, lambda count: count == 20 and world.peers["b"].kill(), user=ann, at="a"
        )
        await reported()
    assert tokens == expected(40, len(prompt)) and all(len(world.peers[site].exchanged) > 10 for site in "bc")
    runs = [bytes(each[at : at + 4]) for each in (prompt, tokens) for at in range(len(each) - 3)]
    words = [each.encode() for each in ("w101", " ".join(text.split()[:2]), "the-stop", "the-end-user", "the-salt")]
    for packed in (each for peer in world.peers.values() for each in peer.exchanged):
        assert not [each for each in (*runs, *words) if each in packed]  # a small token takes one byte of msgpack


async def test_the_owner_keeps_the_last_pace_when_it_has_a_ring_measured_anew(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.step_s, traffic = 0.5, world.coordinator.rings.lead.serving
        await tokens_of(world, request(30))
        traffic.forget_pace()
        await reported()
        assert traffic.pace is None and traffic.last_pace.token_s == pytest.approx(0.5)


# -- quotas and grants


async def test_a_quota_of_requests_holds_across_rings(tmp_path, autojump_clock):
    ann = User("ann", quota=Quota(requests=1))
    async with away_from_the_owner(tmp_path) as world:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(tokens_of, world, request(), user=ann, at="b"))
            await reported()
            with pytest.raises(QuotaExceeded, match="1 of 1 requests"):
                await tokens_of(world, request(), user=ann, at="c")
        await reported()
        assert (await tokens_of(world, request(), user=ann, at="c"))[0] == expected(20)


async def test_a_quota_of_tokens_holds_across_rings(tmp_path, autojump_clock):
    ann = User("ann", quota=Quota(tokens_per_minute=60))
    async with away_from_the_owner(tmp_path) as world:
        await tokens_of(world, request(50), user=ann, at="b")
        await reported()
        with pytest.raises(QuotaExceeded, match="a quota of 60") as refused:
            await tokens_of(world, request(50), user=ann, at="c")
        await trio.sleep(refused.value.retry_after_s)
        assert (await tokens_of(world, request(50), user=ann, at="c"))[0] == expected(50)


async def test_a_user_at_its_quota_of_requests_may_send_one_after_the_other(tmp_path, autojump_clock):
    async with away_from_the_owner(tmp_path) as world:
        for entry in "bbcbaca":
            await tokens_of(world, request(2), user=User("ann", quota=Quota(requests=1)), at=entry)


@pytest.mark.parametrize("quota", [Quota(requests=1), Quota(tokens_per_minute=100)])
async def test_while_the_owner_is_silent_a_server_enforces_quotas_and_the_last_grants(tmp_path, autojump_clock, quota):
    ann, answers = User("ann", quota=quota), []

    async def ask():
        answers.append((await tokens_of(world, request(80), user=ann, at="b"))[0])

    async with away_from_the_owner(tmp_path) as world:
        world.is_owner_frozen = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(QUICK_S + 1)
            with trio.fail_after(0.1), pytest.raises(QuotaExceeded):
                await ask()
            with trio.fail_after(0.1), pytest.raises(NotAllowed):
                await tokens_of(world, request(), user=User("bob"), at="b")
        assert answers == [expected(80)]


async def test_a_client_without_a_key_reads_on_at_another_peer(tmp_path, autojump_clock):
    async with two_rings(tmp_path, "abcde", sites="b,c") as (world, _):
        job, message, had = world.coordinator.job, request(60), []
        job.rights.submitter, message.request, world.is_open = "local@a", "request-1", True
        job.rights.grant(["ann"], is_later=True)
        job.notify()
        await reported()

        async def first_peer():
            await serve(world, message, lambda event: had.extend(event.token_ids), user=User("local@d"), at="d")

        world.peers["d"].spawn(first_peer)
        await trio.sleep(1)
        world.peers["d"].any_job._registry.closing = True  # so it cannot say that its client has gone
        world.peers["d"].kill()
        await reported()
        guess = request(60, "w4 w5 w6")
        guess.request = message.request
        for asked, user in ((guess, User("local@e")), (message, User("ann"))):
            with pytest.raises(NotAllowed, match="another user's"):
                await tokens_of(world, asked, user=user, at="e")
        message.received[:] = had
        assert had and had + (await tokens_of(world, message, user=User("local@e"), at="e"))[0] == expected(60)
        assert sum(len(peer.started) for peer in world.peers.values()) == 1


# -- who may say what


def ending(peer, owner, term=0, job="j"):
    """A call in which `owner` tells a peer's server that the job has ended."""
    config = replace(decode(peer.exchanged[0], Configure).config, session="other")
    config = replace(config, ended=Failure.of(JobCancelled("ended")))
    title = peer_pb2.Epoch(owner=owner, term=term)
    return peer_pb2.ConfigureRequest(job=job, title=title, config=encode(Configure(1, config)))


@pytest.mark.parametrize(
    "message",
    [
        peer_pb2.ConfigureRequest(job="j", title={"owner": "a"}, config=b"x"),
        peer_pb2.ReportsRequest(job="j", owner="a", session="s"),
        peer_pb2.RerouteRequest(job="j", owner="a", version=1, rings=[{"id": "j", "server": "c"}]),
    ],
    ids=lambda message: type(message).__name__,
)
def test_no_site_speaks_to_a_server_in_the_owners_name(message):
    check(message, "a")
    with pytest.raises(NotAllowed):
        check(message, "c")


async def test_a_site_that_nobody_has_appointed_configures_no_server_and_reads_no_report(tmp_path, autojump_clock):
    async with away_from_the_owner(tmp_path) as world:
        peer, unknown = world.peers["b"], new_id("a")
        plane = SimpleNamespace(_around=SimpleNamespace(appointments=Appointments("b")))
        peer.servers._claim = partial(ControlPlane._claim, plane)
        for job in ("j", unknown):
            with pytest.raises(NotAllowed, match="c is not the owner"):
                await peer.servers.configure(ending(peer, "c", term=9, job=job))
        with pytest.raises(WorkerError):
            peer.servers.reports(peer_pb2.ReportsRequest(job="j", owner="c"))
        assert peer.servers.get(unknown) is None and peer.servers.get("j").job.owner == "a"
        assert (await tokens_of(world, request(), user=User("ann"), at="b"))[0] == expected(20)


async def test_a_former_owners_configuration_is_refused(tmp_path, autojump_clock):
    async with away_from_the_owner(tmp_path) as world:
        peer = world.peers["b"]
        successors = ending(peer, "c", term=1)
        successors.config = peer.exchanged[0]
        await peer.servers.configure(successors)
        with pytest.raises(WorkerError, match="c's now") as refused:
            await peer.servers.configure(ending(peer, "a"))
        job = peer.servers.get("j").job
        assert is_fenced(refused.value) and (job.owner, job.config.ended) == ("c", None)


async def test_only_the_owner_reroutes_an_entry_peer_and_only_to_newer_addresses(tmp_path, autojump_clock):
    async with away_from_the_owner(tmp_path) as world:
        job, entry = world.coordinator.job, world.peers["b"].any_job

        def sites_after(owner, ahead, server):
            rings = [{"id": "j", "server": server}]
            entry.reroute(
                peer_pb2.RerouteRequest(job="j", owner=owner, version=job.addresses_version + ahead, rings=rings)
            )
            return sorted(each.site for each in entry._addresses.of("j"))

        assert sites_after("c", 9, "c") == sites_after("a", 0, "c") == ["b", "c"]
        assert sites_after("a", 2, "c") == sites_after("a", 1, "b") == ["c"]


async def test_a_malformed_configuration_is_refused_and_starts_no_server(tmp_path, autojump_clock):
    async with away_from_the_owner(tmp_path) as world:
        peer = world.peers["b"]
        call = ending(peer, "a", job="k")
        document = msgpack.unpackb(call.config)
        document["config"]["rings"][0]["plan"] = "unknown"
        for call.config in (b"\xc1", msgpack.packb({"number": 1}), msgpack.packb(document)):
            with pytest.raises(RequestError, match="is invalid"):
                await peer.servers.configure(call)
            assert peer.servers.get("k") is None


# -- absurd reports

ABSURD = (math.nan, math.inf, -1, 0, 2**63 - 1, 1e-320, 1e18, "x", None, [], {})


def variants(document):
    """Copies of a document in which one part is absurd, or a list has another length."""
    for path, value in list(leaves(document))[1:]:
        for odd in (*ABSURD, *((value[1:], value * 2) if isinstance(value, list) else ())):
            holder = made = deepcopy(document)
            for key in path[:-1]:
                holder = holder[key]
            holder[path[-1]] = odd
            yield (path, odd), made


def merged(reports):
    """One report with all that any of these has said."""
    whole = {}
    for report in reports:
        for key, value in report.items():
            if isinstance(value, dict) and key != "asks":
                whole[key] = merged([whole.get(key) or {}, value])
            elif value or key not in whole:
                whole[key] = value
    return whole


async def test_no_report_ends_the_owner_or_its_job(tmp_path, autojump_clock, caplog):
    async with running(tmp_path) as world:
        coordinator, world.step_s = world.coordinator, 1.0
        await tokens_of(world, request(25), user=User("ann", True, Quota(tokens_per_minute=1000)))
        await reported()
        link = coordinator.requests._links[coordinator.rings.lead.serving.site]
        sent = map(msgpack.unpackb, world.peers[link.site].exchanged)
        whole = merged(each for each in sent if "asks" in each)
        assert all(whole["rings"]["j"][key] for key in ("live", "ended", "passes", "paces")) and whole["asks"]
        for change, report in variants(whole):
            try:
                taken = _read(msgpack.packb(report), Report)
            except WorkerError:
                continue
            try:
                link.report.number = -1
                link._take(taken, link._session)
                json.loads(described(coordinator, world.snapshot()), parse_constant=pytest.fail)
                await trio.sleep(0.25)
                coordinator.job.raise_if_ended()
            except Exception as error:
                error.add_note(f"after {change}")
                raise
        assert "Traceback" not in caplog.text
