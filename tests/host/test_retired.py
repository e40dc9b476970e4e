"""A worker that its ring has let go keeps its weights for any ring of the same job."""

from contextlib import asynccontextmanager

import pytest
import trio

from mesh.daemon.host import retired
from mesh.daemon.host.leases import LEASE_S
from mesh.daemon.host.retired import RETIRED_S
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.peers import unheard
from mesh.daemon.jobs.published import PublishedJob
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import MEMORY, epoch, prepare, serving

JOB = new_id("owner", lambda size: "00" * size)
READY = PublishedJob(state="ready", epoch=1)


@pytest.fixture(autouse=True)
def small_workers_retire(monkeypatch):
    monkeypatch.setattr(retired, "MIN_BYTES", 500)


@asynccontextmanager
async def released(entry=READY, *, may_retire=True, memory=600):
    async with serving() as (service, pool):
        service.leases.owner_of = lambda job: ("owner", entry)
        await service.prepare(prepare(JOB, memory=memory), unheard)
        await service.release(peer_pb2.ReleaseRequest(job=JOB, epoch=epoch(2), may_retire=may_retire))
        yield service, pool


async def test_its_memory_counts_as_free_and_it_ends_after_its_time(autojump_clock):
    async with released() as (service, pool):
        await trio.sleep(RETIRED_S - LEASE_S)
        assert service.load.spare.by_device() == {"cpu0": 600} and not pool.released
        await trio.sleep(2 * LEASE_S)
        assert len(pool.released) == 1 and service.load.free_bytes()["cpu0"] == MEMORY and not list(service.load.jobs)


@pytest.mark.parametrize(("ring", "slot"), [(JOB, "cpu0"), (f"{JOB}-r1", "cpu0"), (JOB, "cpu0#1")])
async def test_any_ring_of_its_job_gets_it(autojump_clock, ring, slot):
    async with released() as (service, pool):
        await service.prepare(prepare(ring, device=slot), unheard)
        assert [job.reserved_bytes for job in service.load.jobs] == [{slot: 600}]
        assert not pool.released and not service.load.spare.by_device()


@pytest.mark.parametrize("claims", [False, True])
async def test_another_site_gets_it_only_with_a_claim_to_the_job(autojump_clock, claims):
    async with released() as (service, pool):
        service.leases.has_claim = lambda job, site: claims
        request = prepare(JOB)
        request.epoch.owner = "other"
        await service.prepare(request, unheard)
        assert bool(pool.released) != claims


async def test_another_job_gets_its_memory_at_once(autojump_clock):
    async with released() as (service, pool):
        with trio.fail_after(0.2):
            await service.prepare(prepare(new_id("owner")), unheard)
        assert len(pool.released) == 1


@pytest.mark.parametrize(
    "terms",
    [{"may_retire": False}, {"memory": 400}, {"entry": PublishedJob(state="ready", confined=True)}],
    ids=["its owner suspects it", "it is small", "its job is confined"],
)
async def test_a_worker_ends_at_once_if(autojump_clock, terms):
    async with released(**terms) as (_, pool):
        assert pool.released == [(f"owner/{JOB}", "cpu0")]


@pytest.mark.parametrize("why", ["its job ends", "its site is drained", "its owner is revoked"])
async def test_it_ends_early_if(autojump_clock, why):
    async with released() as (service, pool):
        if why == "its job ends":
            service.leases.owner_of = lambda job: ("owner", PublishedJob(state="cancelled"))
        elif why == "its site is drained":
            service.leases.may_park = False
        else:
            await service.drop_revoked("owner")
        await trio.sleep(LEASE_S / 2)
        assert len(pool.released) == 1


@pytest.mark.parametrize("is_shortened", [True, False])
async def test_a_load_that_a_recovery_gives_up_goes_on_while_the_job_lacks_its_context(autojump_clock, is_shortened):
    async with serving() as (service, pool):
        service.leases.owner_of = lambda job: ("owner", PublishedJob(state="recovering", epoch=2))
        await service.prepare(prepare(JOB), unheard)
        pool.is_loading, pool.is_loaded = lambda job, slot: True, lambda job, slot: False
        await service.release(peer_pb2.ReleaseRequest(job=JOB, epoch=epoch(2), may_retire=True))
        assert service.load.spare.by_device() == {"cpu0": 600}
        service.leases.owner_of = lambda job: ("owner", PublishedJob(state="ready", epoch=2, shortened=is_shortened))
        await trio.sleep(3 * LEASE_S)
        assert bool(pool.released) != is_shortened


async def test_a_new_worker_waits_for_the_memory_of_one_that_is_ending(autojump_clock):
    async def end_slowly(job, slot):
        await trio.sleep(2)

    async with serving() as (service, pool), trio.open_nursery() as nursery:
        await service.prepare(prepare(JOB), unheard)
        pool.release = end_slowly
        nursery.start_soon(service.release, peer_pb2.ReleaseRequest(job=JOB, epoch=epoch(2)))
        await trio.sleep(1)
        await service.prepare(prepare(JOB, 2, device="cpu0#1"), unheard)
        assert [job.reserved_bytes for job in service.load.jobs] == [{"cpu0#1": 600}]
