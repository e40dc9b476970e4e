"""A host knows whom to obey from the calls alone, and never leaves an owner that answers."""

from contextlib import asynccontextmanager

import pytest
import trio

from mesh.daemon.host.fencing import YIELD_S
from mesh.daemon.host.worker_cache import LEASE_S
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.peers import unheard
from mesh.daemon.jobs.terms import MAX_LEAD, Term, raised
from mesh.errors import JobNotFound, NotAllowed, RequestError, WorkerError
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import epoch, prepare, serving

JOB = new_id("owner")
APPOINTED = [Appointments("owner").make(JOB, ["heir", "second"])]


def of(site="heir", term=1, counter=2, **fields):
    return peer_pb2.Epoch(**{"counter": counter, "owner": site, "term": term, "appointments": APPOINTED, **fields})


def preparing(called):
    request = prepare(JOB)
    request.epoch.CopyFrom(called)
    return request


@asynccontextmanager
async def hosting(owners):
    """A site with a worker of the job, to which its first owner listens. The `owners` answer that they own it."""
    async with (
        serving(owners=owners) as (service, pool),
        service.events(peer_pb2.EventsRequest(job=JOB, epoch=epoch(1))) as events,
    ):
        await service.prepare(prepare(JOB), unheard)
        yield service, pool, events


async def test_a_successor_gets_the_workers_of_a_silent_owner_whose_connection_stands(autojump_clock):
    async with hosting({"heir"}) as (service, pool, events):
        await service.prepare(preparing(of(predecessor="owner")), unheard)
        assert not [event async for event in events if event.device]
        assert [each.state for each in service.inventory()] == ["ready"]
        assert not (pool.released or pool.forgotten or pool.suspended)
        assert service.load.jobs.terms() == {JOB: (1, "heir")}
        with pytest.raises(WorkerError, match="of owner is heir's now"):
            await service.start_request(peer_pb2.StartRequest(job=JOB, epoch=epoch(9), device="cpu0"))


async def test_a_rival_is_refused_while_the_holder_answers(autojump_clock):
    async with hosting({"owner"}) as (service, _, _):
        with pytest.raises(RequestError, match="owner is not lost"):
            await service.pre_vote(peer_pb2.PreVoteRequest(job=JOB, epoch=of()))
        with pytest.raises(WorkerError, match="of heir is owner's now"):
            await service.prepare(preparing(of(term=9)), unheard)
        await service.start_request(peer_pb2.StartRequest(job=JOB, epoch=epoch(1), device="cpu0"))


async def test_a_pre_vote_leaves_the_ring_with_its_owner(autojump_clock):
    async with hosting(set()) as (service, pool, events):
        await service.pre_vote(peer_pb2.PreVoteRequest(job=JOB, epoch=of()))
        await trio.sleep(3 * LEASE_S)
        await service.start_request(peer_pb2.StartRequest(job=JOB, epoch=epoch(1), device="cpu0"))
        assert (await anext(events)).HasField("alive") and [each.state for each in service.inventory()] == ["ready"]
        assert not pool.suspended


async def test_the_winner_of_a_partition_needs_a_higher_term_and_gets_only_the_weights(autojump_clock):
    async with hosting(owners := {"heir"}) as (service, pool, _), trio.open_nursery() as nursery:
        await service.prepare(preparing(of(predecessor="owner")), unheard)
        with trio.fail_after(0.1), pytest.raises(WorkerError, match="heir's now"):
            await service.prepare(prepare(JOB, 3), unheard)
        nursery.start_soon(service.prepare, preparing(of("owner", term=2, counter=3, appointments=[])), unheard)
        await trio.sleep(YIELD_S / 2)
        owners.clear()
        await trio.sleep(1)
        assert service.load.jobs.terms() == {JOB: (2, "owner")} and pool.forgotten and not pool.released


async def test_an_owner_that_has_yielded_and_takes_over_again_resumes_none_of_its_former_caches(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(JOB, 6), unheard)
        await trio.sleep(2 * LEASE_S)
        await service.prepare(preparing(of("owner", term=2, counter=7, predecessor="heir")), unheard)
        assert pool.forgotten and not pool.released


@pytest.mark.parametrize(
    "called",
    [
        of("evil"),
        of(appointments=[*APPOINTED, Appointments("evil").make(JOB, ["heir"])]),
        of(appointments=APPOINTED * 9),
    ],
)
async def test_whom_the_owner_did_not_appoint_gets_nothing(autojump_clock, called):
    async with hosting(set()) as (service, _, _):
        with pytest.raises(NotAllowed):
            await service.prepare(preparing(called), unheard)
        with pytest.raises(NotAllowed):
            await service.release(peer_pb2.ReleaseRequest(job=JOB, epoch=called, ends=True))
        with pytest.raises(NotAllowed):
            await service.pre_vote(peer_pb2.PreVoteRequest(job=JOB, epoch=called))
        with pytest.raises(RequestError, match="the appointment is"):
            await service.prepare(preparing(of(appointments=[b"\xc1"])), unheard)


async def test_a_host_without_the_job_is_no_witness(autojump_clock):
    async with serving() as (service, _):
        with pytest.raises(JobNotFound):
            await service.pre_vote(peer_pb2.PreVoteRequest(job=JOB, epoch=of()))


@pytest.mark.parametrize(
    ("obeyed", "number"),
    [
        ([], 3),
        ([(2, "z"), (3, "a")], 3),
        ([(3, "z")], 4),
        ([(7, "a"), (5, "z")], 8),
        ([(7, "m")], 7),
        ([(4 + MAX_LEAD, "z")], 3),
    ],
)
def test_an_owner_raises_its_term_just_above_those_of_hosts(obeyed, number):
    assert raised(Term(3, "m"), (Term(*each) for each in obeyed)) == number
