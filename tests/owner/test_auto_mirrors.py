"""A job with long texts gets mirrors on idle devices, which cost nobody anything and take over after a loss."""

import json
import math
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.decision import wanted
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import request
from tests.support.owner.job_fakes import SPEC, World, coordinator, serve, token_at, write_tokenizer
from topology import Constraints
from topology.explain.eviction import RunningJob

PROMPT, KEEP_S = 1500, 60


class SlowWorld(World):
    """Sites on which a stage takes seconds for a long prompt."""

    def _device(self, site):
        return replace(super()._device(site), flops={"float32": 1e8})

    async def inspector(self, model):
        return ModelInfo(replace(SPEC, context=2048), self.tokenizer, frozenset({7}))


@asynccontextmanager
async def streaming(tmp_path, *, prompt=PROMPT, quota=None, lends=True, names="bcd", **constraints):
    """A job on two of three sites, ten seconds into an answer. Yields the world, the job and the tokens so far."""
    async with trio.open_nursery() as nursery:
        world = SlowWorld(sorted({"a", *names}), nursery, write_tokenizer(tmp_path), 100 << 20)
        world.step_s, world.drained = 0.25, {"a"} - set(names)  # the owner and the client outlast a loss
        world.lent = {name: {} for name in world.peers if lends}
        job = OwnedJob("j", "toy", "auto", {"stages": 2, "context": 2048, **constraints}, owner="a")
        world.coordinator = coordinator(job, world, quota)
        nursery.start_soon(world.coordinator.run)
        tokens = []

        with trio.fail_after(3 * KEEP_S):
            await job.wait_ready()
            message = request(120, "w9 " * prompt)
            nursery.start_soon(serve, world, message, lambda event: tokens.extend(event.token_ids))
            await trio.sleep(10)
            yield world, job, tokens
        nursery.cancel_scope.cancel()


async def test_a_long_text_gets_a_mirror_that_the_plan_explains(tmp_path, autojump_clock):
    async with streaming(tmp_path) as (_, job, _):
        plan = json.loads(job.status().plan_json)
        (standby,) = plan["standbys"]
        assert standby["site"] not in job.plan.sites
        assert standby["spare_bytes"] == standby["memory_bytes"]
        assert job.status().standing_by == [f"{standby['site']}/cpu0"]
        assert "-c mirror=false" in plan["why"][-1]
        assert (job.counter, job.plan.standbys) == (1, ())


@pytest.mark.parametrize(
    "case",
    [
        {"prompt": 100},
        {"mirror": False},
        {"max_sites": 2},
        {"sites": ["b", "c"]},
        {"trusted_sites": ["a", "b"], "names": "abc"},
        {"quota": lambda: 1000},
        {"lends": False},
    ],
    ids=lambda case: next(iter(case)),
)
async def test_no_mirror_where_it_does_not_pay_or_is_not_allowed(tmp_path, autojump_clock, case):
    async with streaming(tmp_path, **case) as (world, job, tokens):
        assert tokens
        assert sum(bool(peer.prepared) for peer in world.peers.values()) == 2
        assert not job.lead.standbys.mirrors


async def test_the_mirror_takes_over_and_the_stream_goes_on(tmp_path, autojump_clock):
    async with streaming(tmp_path) as (world, job, tokens):
        standby = job.lead.standbys.mirrors[0].offer.standby
        world.peers[job.plan.ring[standby.stage]].kill()
        await trio.sleep(30)
        assert job.plan.ring[standby.stage] == standby.site
        assert (job.counter, job.lead.standbys.mirrors, job.plan.standbys) == (2, (), ())
        assert all(keep for _, keep in world.peers[standby.site].released)
        assert tokens == [token_at(PROMPT + index) for index in range(120)]


@pytest.mark.parametrize("rank", [0, 1])
async def test_one_mirror_takes_over_a_sharded_stage(tmp_path, autojump_clock, rank):
    async with streaming(tmp_path, stages=1, shards=2) as (world, job, tokens):
        (mirror,) = job.mirrors
        world.peers[job.plan.shards[rank].site].kill()
        await trio.sleep(3)
        assert (job.counter, job.state, job.plan.shards) == (2, "ready", (mirror.offer.standby.whole,))
        await trio.sleep(30)
        assert tokens == [token_at(PROMPT + index) for index in range(120)]


async def test_a_replica_gets_its_own_mirror_and_its_stream_waits_for_that(tmp_path, autojump_clock):
    async with streaming(tmp_path, names="bcde", stages=1, replicas=2, concurrency=2) as (world, job, _):
        (_, replica), tokens = world.coordinator.rings, []
        message = request(120, "w8 " * PROMPT)
        world.nursery.start_soon(serve, world, message, lambda event: tokens.extend(event.token_ids))
        await trio.sleep(10)
        own, other = (each.offer.standby for each in job.mirrors)
        assert job.status().standing_by == sorted({own.key, other.key}) and own.key != other.key
        world.peers[replica.ring.plan.ring[0]].kill()
        await trio.sleep(30)
        assert (job.lead.counter, job.plan.replicas[0].ring) == (1, (other.site,))
        assert (tokens, replica.serving.tokens_total) == ([token_at(PROMPT + index) for index in range(120)], 120)


@pytest.mark.parametrize("cause", ["reclaim", "job", "drain", "quota", "death", "forbidden"])
async def test_the_mirror_goes_without_a_new_epoch(tmp_path, autojump_clock, cause):
    left = [math.inf]
    async with streaming(tmp_path, quota=lambda: left[0]) as (world, job, _):
        site = job.lead.standbys.mirrors[0].offer.standby.site
        peer = world.peers[site]
        match cause:
            case "reclaim":
                peer.report(peer_pb2.WorkerEvent(device="cpu0", reclaim=peer_pb2.ReclaimEvent()))
            case "job":
                world.held["k"] = ("b", RunningJob("k", 0, {f"{site}/cpu0": 1}))
            case "drain":
                world.drained.add(site)
            case "quota":
                left[0] = -1
            case "death":
                peer.kill()
            case "forbidden":
                job.forbid_mirrors()
        await trio.sleep(1)
        assert (job.lead.standbys.mirrors, job.lead.standbys.ready) == ((), frozenset())
        assert peer.dead or peer.released == [(1, ())]
        await trio.sleep(15)
        assert (job.counter, job.lead.standbys.mirrors) == (1, ())


async def test_a_mirror_that_is_forbidden_before_it_is_placed_never_comes(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(wanted, "LONG_TEXT_S", 12)
    async with streaming(tmp_path) as (world, job, _):
        job.forbid_mirrors()
        await trio.sleep(10)
        assert sum(bool(peer.prepared) for peer in world.peers.values()) == 2


@pytest.mark.parametrize("change", [{"load": 0.5}, {"slowdown": 2.0}], ids=lambda c: next(iter(c)))
async def test_a_device_that_other_programs_use_gets_no_mirror(tmp_path, autojump_clock, monkeypatch, change):
    usual = SlowWorld._device
    monkeypatch.setattr(SlowWorld, "_device", lambda self, site: replace(usual(self, site), **change))
    async with streaming(tmp_path) as (_, job, tokens):
        assert tokens
        assert not job.lead.standbys.mirrors


async def test_the_mirror_stays_for_the_next_turn_and_then_goes(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(wanted, "KEEP_S", KEEP_S)
    async with streaming(tmp_path) as (_, job, _):
        await trio.sleep(KEEP_S / 2)
        assert job.lead.standbys.mirrors
        await trio.sleep(KEEP_S)
        assert not job.lead.standbys.mirrors


async def test_a_successor_promotes_the_mirror_of_the_owners_stage(tmp_path, autojump_clock):
    async with streaming(tmp_path, names="abc") as (world, job, _):
        standby = job.lead.standbys.mirrors[0].offer.standby
        owner = job.plan.ring[standby.stage]
        recorded = RecordedJob.read(pack_job(replace(job, owner=owner), world.coordinator.info, b""), "j", "c").job
        assert recorded.plan.promoted({owner}).ring[standby.stage] == standby.site


def test_turning_mirrors_off_changes_nothing_for_a_job_with_standbys():
    assert Constraints.parse({"standbys": 1, "mirror": False}) == Constraints(standbys=1)
    assert "auto_mirror" not in Constraints(standbys=1, mirror=True, auto_mirror=False).to_dict()


def test_turning_mirrors_off_travels_as_a_key_of_the_first_release():
    off = Constraints.parse({"mirror": False})
    assert off == Constraints(auto_mirror=False)
    assert off.to_dict() == {"mirror": False}
    assert Constraints().auto_mirror
