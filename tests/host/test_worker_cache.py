"""A worker that no ring uses keeps its weights for any ring of the same job."""

from contextlib import asynccontextmanager

import pytest
import trio

from mesh.daemon.host import worker_cache
from mesh.daemon.host.worker_cache import IDLE_S, LEASE_S
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.peers import unheard
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import MEMORY, epoch, prepare, serving

JOB = new_id("owner", lambda size: "00" * size)


def release(counter=2, **fields):
    return peer_pb2.ReleaseRequest(job=JOB, epoch=epoch(counter), **fields)


def listed(service):
    return [(each.ring, each.device, each.state) for each in service.inventory()]


@asynccontextmanager
async def released(**fields):
    async with serving() as (service, pool):
        await service.prepare(prepare(JOB), unheard)
        await service.release(release(**fields))
        yield service, pool


async def test_a_released_worker_stops_its_work_counts_as_free_and_ends_after_its_time(autojump_clock):
    async with released() as (service, pool):
        assert pool.suspended == ["cpu0"] and listed(service) == [(JOB, "cpu0", "idle")]
        await trio.sleep(IDLE_S - LEASE_S)
        assert service.load.spare.by_device() == {"cpu0": 600} and not pool.released
        await trio.sleep(2 * LEASE_S)
        assert len(pool.released) == 1 and service.load.free_bytes()["cpu0"] == MEMORY and not list(service.load.jobs)
        assert not service.load.jobs.terms()


async def test_a_further_release_restarts_its_time(autojump_clock):
    async with released() as (service, pool):
        for _ in range(3):
            await trio.sleep(IDLE_S - LEASE_S)
            await service.release(release())
        assert not pool.released


async def test_a_ring_without_an_owner_stays_connected_and_frees_its_memory_in_the_end(autojump_clock):
    async with serving() as (service, pool):
        async with service.events(peer_pb2.EventsRequest(job=JOB, epoch=epoch(1))):
            await service.prepare(prepare(JOB), unheard)
            await trio.sleep(2 * IDLE_S)
        await trio.sleep(LEASE_S / 2)
        assert listed(service) == [(JOB, "cpu0", "ready")]
        await trio.sleep(LEASE_S)
        await service.start_request(peer_pb2.StartRequest(job=JOB, epoch=epoch(1), device="cpu0", request="r"))
        assert listed(service) == [(JOB, "cpu0", "idle")] and pool.started and not (pool.suspended or pool.aborted)
        await trio.sleep(IDLE_S)
        assert service.load.free_bytes()["cpu0"] == MEMORY


@pytest.mark.parametrize(
    ("ring", "slot", "counter", "keeps_caches"),
    [(JOB, "cpu0", 3, True), (JOB, "cpu0#1", 3, True), (JOB, "cpu0", 1, False), (f"{JOB}-r1", "cpu0", 3, False)],
)
async def test_any_ring_of_its_job_gets_it_but_only_its_own_future_gets_its_caches(
    autojump_clock, ring, slot, counter, keeps_caches
):
    async with released() as (service, pool):
        await service.prepare(prepare(ring, counter, device=slot), unheard)
        assert listed(service) == [(ring, slot, "ready")]
        assert not pool.released and not service.load.spare.by_device() and bool(pool.forgotten) != keeps_caches


async def test_a_ring_that_goes_back_swaps_its_worker_for_the_idle_one_with_the_layers(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(JOB, memory=400, start=0, end=4), unheard)
        await service.release(release())
        await service.prepare(prepare(JOB, 2, memory=400, start=4, end=8), unheard)
        await service.prepare(prepare(JOB, 3, memory=400, start=0, end=4), unheard)
        assert sorted((each.start, each.state) for each in service.inventory()) == [(0, "ready"), (4, "idle")]
        assert not pool.released


async def test_an_idle_worker_that_the_next_epoch_does_not_use_stays_idle(autojump_clock):
    async with serving() as (service, _):
        await service.prepare(prepare(JOB), unheard)
        await trio.sleep(2 * LEASE_S)
        async with service.events(peer_pb2.EventsRequest(job=JOB, epoch=epoch(2))):
            await service.prepare(prepare(JOB, 2, device="cpu1"), unheard)
            await trio.sleep(2 * LEASE_S)
            assert sorted(listed(service)) == [(JOB, "cpu0", "idle"), (JOB, "cpu1", "ready")]


async def test_a_site_that_only_uses_the_jobs_id_gets_no_worker_and_is_not_reported_as_the_job(autojump_clock):
    async with released() as (service, _):
        request = prepare(JOB, memory=300)
        request.epoch.owner = "other"
        await service.prepare(request, unheard)
        assert sorted(listed(service)) == [("", "cpu0", "ready"), (JOB, "cpu0", "idle")]
        assert service.load.jobs.terms() == {JOB: (0, "owner")}


@pytest.mark.parametrize("job", [new_id("owner"), JOB], ids=["another job", "other layers of its own ring"])
async def test_its_memory_goes_at_once_to(autojump_clock, job):
    async with released() as (service, pool):
        with trio.fail_after(0.2):
            await service.prepare(prepare(job, 3, start=1, end=2), unheard)
        assert len(pool.released) == 1


@pytest.mark.parametrize(("loading", "ends"), [({"cpu0", "cpu1"}, True), ({"cpu0"}, False), ({"cpu1"}, False)])
async def test_it_stops_loading_only_while_a_ring_needs_the_disk(autojump_clock, loading, ends):
    async with released() as (service, pool):
        pool.is_loading = lambda job, device: device in loading
        await service.prepare(prepare(JOB, 3, device="cpu1"), unheard)
        await trio.sleep(LEASE_S / 2)
        assert [device for _, device in pool.released] == ["cpu0"] * ends


async def test_it_gives_way_on_a_device_with_too_many_workers(autojump_clock, monkeypatch):
    monkeypatch.setattr(worker_cache, "MAX_WORKERS", 1)
    async with released() as (service, pool):
        await service.prepare(prepare(new_id("owner"), memory=1), unheard)
        assert len(pool.released) == 1


@pytest.mark.parametrize("fields", [{"ends": True}, {"suspect": "cpu0"}])
async def test_a_worker_ends_at_once_if_its_owner_says_so_also_an_idle_one(autojump_clock, fields):
    async with released(**fields) as (_, pool):
        assert pool.released == [(f"owner/{JOB}", "cpu0")]
    async with released() as (service, pool):
        await service.release(release(**fields))
        assert len(pool.released) == 1 and not service.inventory()


@pytest.mark.parametrize("all_rings", [False, True])
async def test_the_end_of_another_ring_ends_it_only_with_the_whole_job(autojump_clock, all_rings):
    async with released() as (service, pool):
        await service.release(peer_pb2.ReleaseRequest(job=f"{JOB}-r1", epoch=epoch(1), ends=True, all_rings=all_rings))
        assert bool(pool.released) == all_rings


@pytest.mark.parametrize("why", ["its job ends", "its site is drained", "its site is paused", "its owner is revoked"])
async def test_it_ends_early_if(autojump_clock, why):
    async with released() as (service, pool):
        if why == "its job ends":
            service.cache.may_go_on = lambda job, owner: False
            await trio.sleep(LEASE_S)
        elif why == "its site is drained":
            service.cache.is_open = False
        elif why == "its site is paused":
            await service.vacate()
        else:
            await service.drop_revoked("owner")
        await trio.sleep(LEASE_S / 2)
        assert len(pool.released) == 1


async def test_it_drops_its_caches_when_the_operator_empties_the_prefix_cache(autojump_clock):
    async with released() as (service, pool):
        service.drop_prefixes()
        assert pool.forgotten == ["cpu0"] and not pool.released


async def test_a_new_worker_waits_for_the_memory_of_one_that_is_ending(autojump_clock):
    async def end_slowly(job, slot):
        await trio.sleep(2)

    async with serving() as (service, pool), trio.open_nursery() as nursery:
        await service.prepare(prepare(JOB), unheard)
        pool.release = end_slowly
        nursery.start_soon(service.release, release(ends=True))
        await trio.sleep(1)
        assert listed(service) == [(JOB, "cpu0", "ending")]
        await service.prepare(prepare(JOB, 2, device="cpu0#1"), unheard)
        assert listed(service) == [(JOB, "cpu0#1", "ready")]
