"""The owner of a job is lost, or only seems to be: its requests go on, and in the end the job has one owner."""

import math
import secrets
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count

import pytest
import trio

from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.planning import drafting
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.succession.claims import owned
from mesh.daemon.owner.succession.order import first
from mesh.daemon.owner.succession.replication import BATCH_S, JobReplicator
from mesh.daemon.owner.succession.successor import EARLIER_S, SETTLED_S, SILENT_S, WARM_S, Successor
from mesh.errors import JobFailed, JobNotFound, ModelError, ModelMissing, NotAllowed, PeerUnreachable, RequestError
from mesh.wire.v1 import mesh_pb2, peer_pb2
from tests.support.owner.coordinators import expected
from tests.support.owner.entries import Side
from tests.support.owner.job_fakes import World, generate, helpers_here, serve, write_tokenizer

MEMORY = 20_000_000
ADA = User("ada")
TOKENS = 100
#: How long a helper that plans takes to start.
PLANNER_S = 2.0


def drawn_for(heir, size):
    """The random part of an id with which a job of a has `heir` as its first successor."""
    drawn = (secrets.token_hex(size) for _ in count())
    return next(text for text in drawn if first(new_id("a", lambda size, text=text: text), "bc")[0] == heir)


class Sites(World):
    """Three sites with all that owners and successors have. What they publish arrives where they are not cut off."""

    def __init__(self, nursery, tokenizer, heir):
        super().__init__("abc", nursery, tokenizer, MEMORY)
        #: Sites that answer nobody, and that gossip still holds for alive.
        self.silent: set[str] = set()
        #: Sites whose machines have vanished: connections to them still stand, and nothing comes.
        self.vanished: set[str] = set()
        self.owner_asked, self.revoked = "a", ""
        self.owners, self.successors = {}, {}
        for site in self.peers:
            side, helpers = Side(self, site), helpers_here(PLANNER_S)
            registry = self.registries[site] = Registry(
                site, side, self.inspector, nursery, self.told, helpers=helpers, serves=None,
                token_hex=partial(drawn_for, heir),
            )  # fmt: skip
            self.owners[site] = JobReplicator(registry, side, Appointments(site), self.told)
            self.successors[site] = Successor(
                site, registry, side, helpers,
                jobs=partial(self.jobs, side), withdrawn=partial(self.withdrawn, side),
                follow=partial(self.follow, side), adopt=self.adopt, refuses=self.refuses,
                revoked_signer=lambda job, chain: self.revoked if chain else "",
            )  # fmt: skip

    def told(self):
        super().told()
        for site, successor in self.successors.items():
            if self.alive(site):
                successor.reconcile(self.nursery)

    async def hear(self, owner):
        if not self.alive(owner):
            raise PeerUnreachable(f"{owner} is lost")

    def withdrawn(self, side):
        others = [registry for site, registry in self.registries.items() if site != side.site and side.alive(site)]
        return {each.job.id: each.job.state for registry in others for each in registry if each.job.withdrawn}

    async def adopt(self, model, info, weights):
        return await self.inspector(model)

    async def refuses(self, site):
        await trio.lowlevel.checkpoint()
        return self.peers[site].dead

    @asynccontextmanager
    async def follow(self, side, site, request):
        send, receive = trio.open_memory_channel(math.inf)

        refusals = []

        async def records():
            while True:
                news = None
                with trio.move_on_after(0.05):
                    news = await receive.receive()
                if site in self.vanished:
                    await trio.sleep_forever()
                if not side.alive(site) or site in self.silent:
                    raise PeerUnreachable(f"nobody answers at {site}")
                if news is not None:
                    yield news
                elif refusals:
                    raise refusals[0]

        scope = trio.CancelScope()

        async def tell():
            with scope:
                try:
                    await self.owners[site].stream_record(request, side.site, send.send)
                except (JobNotFound, NotAllowed) as refusal:
                    refusals.append(refusal)

        self.nursery.start_soon(tell)
        try:
            async with aclosing(records()) as found:
                yield found
        finally:
            scope.cancel()

    def job(self, name):
        return self.registries[self.owner_asked].get(name).job

    async def ring(self, request):
        self.owner_asked = request.epoch.owner
        await super().ring(request)

    def lose(self, site):
        """Its peer is gone, with all that it ran."""
        self.peers[site].kill()
        for coordinator in self.registries[site]:
            coordinator.cancel()


@asynccontextmanager
async def three_sites(tmp_path, heir="c", **constraints):
    """A job of a that runs at b, and that `heir` takes over first."""
    with trio.fail_after(300):  # in virtual time
        async with trio.open_nursery() as nursery:
            world = Sites(nursery, write_tokenizer(tmp_path), heir)
            job = world.registries["a"].submit(ADA, "toy", "auto", {"sites": ["b", "c"], **constraints})
            await job.wait_ready()
            world.owners["a"].appoint()
            await trio.sleep(0.1)
            yield world, job
            nursery.cancel_scope.cancel()


async def read(registry, message, most=TOKENS):
    """The tokens that a client gets at a registry's site. One that stops early has not gone: its peer is to be lost."""
    found, side = [], registry._view
    async with aclosing(generate(side, message, user=ADA, at=side.site)) as events:
        async for event in events:
            found += event.token_ids
            if len(found) >= most:
                was_closing, registry._closing = registry._closing, True
                await events.aclose()
                registry._closing = was_closing
    return found


def request(job, **more):
    return mesh_pb2.GenerateRequest(job=job.id, request="request-1", text="w1 w2 w3", max_tokens=TOKENS, **more)


async def test_a_successor_that_lacks_the_named_draft_model_goes_on_without_it(tmp_path, autojump_clock, monkeypatch):
    async def inspector(world, model):
        if model == "small" and world.peers["a"].dead:
            raise ModelError("no model at small")
        return replace(await World.inspector(world, model), path=str(tmp_path))

    monkeypatch.setattr(Sites, "inspector", inspector)
    monkeypatch.setattr(drafting, "_bytes", lambda draft, positions: (1000, 1000))
    async with three_sites(tmp_path, draft="small") as (world, job):
        assert job.plan.model.drafting is not None
        heir = world.registries[job.successors.sites[0]]
        had = await read(world.registries["a"], request(job), 20)
        world.lose("a")
        await trio.sleep(2)
        assert had + await read(heir, request(job, received=had)) == expected(TOKENS)
        assert heir.get(job.id).info.draft is None


async def test_the_record_of_a_new_epoch_waits_for_no_further_changes(tmp_path, autojump_clock):
    """A successor with the former record would load the workers again that the new epoch has released."""
    async with three_sites(tmp_path) as (world, job):
        await trio.sleep(5)
        for _ in range(3):
            counter = job.counter
            world.fail(job.plan.ring[0], "a step failed", epoch=world.epoch(job.lead))
            while job.counter == counter:
                job.notify()  # so the records are being batched
                await trio.sleep(BATCH_S / 20)
            await trio.sleep(BATCH_S / 20)
            assert job.successors.in_sync(job.counter)
            await job.wait_ready()


async def test_a_successor_goes_on_with_job_and_requests_of_a_lost_owner(tmp_path, autojump_clock):
    async with three_sites(tmp_path, "b") as (world, job):
        heir, other = job.successors.sites
        had = await read(world.registries["a"], request(job), 20)
        world.lose("a")
        lost_at = trio.current_time()
        while job.id not in world.registries[heir]:
            await trio.sleep(0.01)
        taken = world.registries[heir].get(job.id).job
        await taken.wait_ready()
        assert trio.current_time() - lost_at < 1.0
        assert taken.epoch == (job.counter + 1, heir) and taken.plan.stages == job.plan.stages
        assert {site for site in "bc" if world.peers[site].votes} == set(job.plan.sites)
        # The request went on before its client came.
        await trio.sleep(1)
        assert len(world.peers[job.plan.sites[0]].servers.streams.get("request-1").events) > 26
        had += await read(world.registries[heir], request(job, received=had))
        assert had == expected(TOKENS)
        assert job.id not in world.registries[other]


@pytest.mark.parametrize("standbys", [0, 1])
async def test_nothing_has_to_start_before_a_successor_replaces_the_stage_of_a_lost_owner(
    tmp_path, autojump_clock, standbys
):
    more = {"sites": ["a", "b", "c"], "standbys": standbys} if standbys else {"sites": ["a", "b"]}
    async with three_sites(tmp_path, stages=2, **more) as (world, job):
        await trio.sleep(10)
        assert "a" in job.plan.sites and len(job.plan.standbys) == standbys
        promoted, lost_at = job.plan.promoted({"a"}), trio.current_time()
        world.lose("a")
        while not (heir := next((site for site in "bc" if job.id in world.registries[site]), "")):
            await trio.sleep(0.01)
        taken = world.registries[heir].get(job.id).job
        await taken.wait_ready()
        assert trio.current_time() - lost_at < PLANNER_S / 2
        assert promoted is None or taken.plan.stages == promoted.stages


async def test_successors_have_connections_to_the_sites_of_the_workers_before_they_need_them(tmp_path, autojump_clock):
    async with three_sites(tmp_path, stages=2) as (world, _):
        await trio.sleep(SETTLED_S + 1)
        assert {("b", "c"), ("c", "b")} <= world.called
        world.called.clear()  # as after a restart, or a long silence
        await trio.sleep(WARM_S)
        assert {("b", "c"), ("c", "b")} <= world.called


@pytest.mark.parametrize("state", ["loyal", "vacant"])
async def test_an_owner_that_only_a_successor_does_not_reach_keeps_its_job(tmp_path, autojump_clock, state):
    async with three_sites(tmp_path) as (world, job):
        heir = job.successors.sites[0]
        for peer in world.peers.values():
            setattr(peer, state, True)
        world.cut.add(frozenset(("a", heir)))
        await trio.sleep(5)
        assert job.id not in world.registries[heir]
        world.cut.clear()
        assert await read(world.registries["a"], request(job)) == expected(TOKENS)
        assert job.counter == 1


async def test_a_silent_owner_is_succeeded_once_the_peers_of_its_workers_hear_it_no_more(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = job.successors.sites[0]
        for peer in world.peers.values():
            peer.loyal = True
        world.silent.add("a")
        await trio.sleep(20)
        assert job.id not in world.registries[heir]
        for peer in world.peers.values():
            peer.loyal = False
        await trio.sleep(
            EARLIER_S + 3
        )  # the first successor cannot tell where it alone has workers, and the next waits
        assert all(world.peers[site].votes for site in job.plan.sites)


async def test_an_owner_whose_machine_vanished_is_succeeded_within_seconds(tmp_path, autojump_clock):
    async with three_sites(tmp_path, stages=2) as (world, job):
        await trio.sleep(30)  # it says once a second that it is there
        assert not any(world.peers[site].votes for site in job.plan.sites)
        world.vanished.add("a")
        await trio.sleep(2 * SILENT_S)
        assert all(world.peers[site].votes for site in job.plan.sites)
        assert job.id in world.registries[job.successors.sites[0]]  # although gossip still has what "a" published


async def test_a_successor_that_stood_still_itself_asks_the_owner_before_it_takes_over(tmp_path, autojump_clock):
    async with three_sites(tmp_path, stages=2) as (world, job):
        await trio.sleep(30)
        world.vanished.add("a")  # its connections are of no use any more
        await trio.sleep(1.5)
        world.vanished.clear()
        world.registries["a"].cancel(ADA, job.id)
        await trio.sleep(20)
        assert not any(peer.votes for peer in world.peers.values())
        assert [site for site, registry in world.registries.items() if job.id in registry] == ["a"]


async def test_after_a_partition_there_is_one_owner_and_its_streams_go_on_there(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = job.successors.sites[0]
        had, moved = [], trio.Event()

        async def client():
            await serve(world, request(job), lambda event: had.extend(event.token_ids), user=ADA)
            moved.set()

        world.nursery.start_soon(client)
        await trio.sleep(1)
        world.cut |= {frozenset(("a", site)) for site in "bc"}
        while job.id not in world.registries[heir]:
            await trio.sleep(0.1)
        await world.registries[heir].get(job.id).job.wait_ready()
        assert job.id in world.registries["a"]  # both sides have it
        world.cut.clear()
        world.told()
        with trio.fail_after(10):
            await moved.wait()
        assert [site for site, registry in world.registries.items() if job.id in registry] == [heir]
        assert had == expected(TOKENS)


async def parted(world, job):
    """The job goes on at both sides of a partition. Gives its new owner."""
    heir = job.successors.sites[0]
    world.cut |= {frozenset(("a", site)) for site in "bc"}
    while job.id not in world.registries[heir]:
        await trio.sleep(0.1)
    await world.registries[heir].get(job.id).job.wait_ready()
    return heir


async def test_an_owner_keeps_its_job_if_gossip_still_shows_a_rival_that_has_yielded(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = await parted(world, job)
        outdated = {job.id: ("a", PublishedJob(epoch=99, state="ready"))}
        world.cut.clear()
        world.told()
        await trio.sleep(1)
        assert job.id not in world.registries["a"]
        world.successors[heir]._jobs = lambda: outdated
        world.told()
        await trio.sleep(10)
        assert job.id in world.registries[heir]


async def test_a_job_that_came_from_a_revoked_site_ends_and_says_so(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = await parted(world, job)
        world.revoked = "a"
        world.nursery.start_soon(world.successors[heir]._reconcile_periodically, world.nursery)
        with trio.fail_after(10):
            await world.registries[heir].get(job.id).wait_released()
        assert "from a, which was revoked" in str(world.registries[heir].get(job.id).job.error)


async def test_a_job_that_failed_on_one_side_of_a_partition_alone_is_the_other_sides(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = await parted(world, job)
        world.registries["a"].get(job.id).abort(JobFailed("it broke"))
        world.cut.clear()
        world.told()
        await trio.sleep(1)
        assert [site for site, registry in world.registries.items() if job.id in registry] == [heir]


@pytest.mark.parametrize("side", ["former", "present"])
async def test_a_job_that_a_user_ends_on_one_side_of_a_partition_ends_on_both(tmp_path, autojump_clock, side):
    async with three_sites(tmp_path) as (world, job):
        heir = await parted(world, job)
        world.registries["a" if side == "former" else heir].cancel(ADA, job.id)
        await trio.sleep(1)
        world.cut.clear()
        world.told()
        await trio.sleep(1)
        assert [world.registries[site].get(job.id).job.state for site in ("a", heir)] == ["cancelled"] * 2


async def test_a_job_that_nobody_wants_any_more_ends_on_both_sides_of_a_partition(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir = await parted(world, job)
        world.registries["a"].take_back(ADA, job.id)
        await trio.sleep(1)
        world.cut.clear()
        world.told()
        await trio.sleep(1)
        assert world.registries[heir].get(job.id).job.state == "cancelled"


async def test_an_owner_that_leaves_hands_its_job_over_with_the_workers(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        heir, had = job.successors.sites[0], []

        async def client():
            await serve(world, request(job), lambda event: had.extend(event.token_ids), user=ADA)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client)
            await trio.sleep(1)
            await world.registries["a"].close(10)
        assert had and job.id not in world.registries["a"]
        with trio.fail_after(1):
            while job.id not in world.registries[heir]:
                await trio.sleep(0.01)
        assert all(kept == ("cpu0",) for peer in world.peers.values() for _, kept in peer.released)
        assert had == expected(TOKENS)


async def test_an_owner_whose_successors_leave_as_well_ends_its_requests_first(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        async with trio.open_nursery() as nursery:

            async def client():
                assert await read(world.registries["a"], request(job)) == expected(TOKENS)

            nursery.start_soon(client)
            await trio.sleep(0.1)
            nursery.start_soon(world.registries["a"].close, 10)
            await trio.sleep(0.1)
            assert world.registries["a"].get(job.id).requests.running
            job.successors.sites = ()
            job.notify()
        assert job.state == "cancelled"


async def test_an_owner_with_a_stage_leaves_when_that_has_moved_and_its_successor_knows(tmp_path, autojump_clock):
    async with three_sites(tmp_path, sites=["a", "b", "c"], stages=2) as (world, job):
        assert "a" in job.plan.sites
        asked = request(job)
        asked.max_tokens = 2 * TOKENS

        async def client():
            assert await read(world.registries["a"], asked, asked.max_tokens) == expected(asked.max_tokens)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client)
            await trio.sleep(1)
            world.drained.add("a")
            await world.registries["a"].close(10)
        assert job.counter == 2 and "a" not in job.plan.sites
        heir = job.successors.sites[0]
        with trio.fail_after(1):
            while job.id not in world.registries[heir]:
                await trio.sleep(0.01)
        assert world.registries[heir].get(job.id).job.plan.stages == job.plan.stages


async def test_only_sites_that_have_the_record_are_named_as_successors(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, _):
        job = world.registries["a"].submit(ADA, "toy", "auto", {"sites": ["b", "c"]}, alone=True)
        await job.wait_ready()
        world.owners["a"].appoint()
        assert job.successors.sites and not job.status().successors
        await trio.sleep(0.1)
        assert tuple(job.status().successors) == job.successors.sites


async def test_a_site_that_was_paused_when_a_job_began_succeeds_it_once_it_resumes(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, _):
        world.drained |= {"b", "c"}
        job = world.registries["a"].submit(ADA, "toy", "auto", {}, alone=True)
        await job.wait_ready()
        world.owners["a"].appoint()
        assert job.successors.sites == ()
        world.drained.remove("b")
        world.owners["a"].appoint()
        assert job.successors.sites == ("b",)


async def test_a_job_that_comes_back_to_a_former_owner_gets_successors_again(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        site = "a"
        for _ in range(4):  # only b and c may succeed
            coordinator = world.registries[site].get(job.id)
            await coordinator.job.wait_ready()
            world.owners[site].appoint()
            assert coordinator.job.successors.sites
            await trio.sleep(1)
            world.registries[site].pass_on(coordinator)
            site = coordinator.job.successors.sites[0]
            await trio.sleep(10)


async def test_a_private_job_has_no_successor(tmp_path, autojump_clock):
    async with three_sites(tmp_path, sites=["a"], private=True) as (world, job):
        world.lose("a")
        await trio.sleep(30)
        assert job.successors.sites == () and not any(job.id in world.registries[site] for site in "bc")


def test_after_a_partition_the_owner_whose_ring_works_has_the_job():
    told = {
        "small": {"j": {"epoch": 9, "state": "recovering"}},
        "large": {"j": {"epoch": 2, "state": "ready"}},
        "liar": {"j": {"epoch": "high", "state": "ready"}},
    }
    assert owned(told, lambda job, site, chain: True, lambda site: True)["j"][0] == "large"
    assert owned(told, lambda job, site, chain: True, lambda site: site != "large")["j"][0] == "liar"
    told["large"]["j"]["state"] = "recovering"
    assert owned(told, lambda job, site, chain: True, lambda site: site != "liar")["j"][0] == "small"


@pytest.mark.parametrize("lost", ["owner", "server"])
async def test_a_request_that_breaks_its_ring_ends_as_soon_across_a_loss(tmp_path, autojump_clock, lost):
    async with three_sites(tmp_path) as (world, job):
        (server,), breaks, fail = job.plan.sites, [], world.fail
        entry = next(site for site in "bc" if site != server) if lost == "owner" else "a"
        world.poison[1, 2, 3] = 5

        async def lose():
            await job.changed()
            await job.wait_ready()
            await trio.sleep(0.02)
            world.lose("a" if lost == "owner" else server)

        def count_break(*details):
            fail(*details)
            breaks.append(details)
            if len(breaks) == 2:
                world.nursery.start_soon(lose)

        world.fail = count_break
        with pytest.raises(RequestError, match="broke 3 times"):
            await read(world.registries[entry], request(job))
        assert len(breaks) == 3


async def test_no_successor_gets_a_request_and_any_goes_on_with_it(tmp_path, autojump_clock):
    async with three_sites(tmp_path) as (world, job):
        had = await read(world.registries["a"], request(job), 20)
        await trio.sleep(1)
        async with world.follow(Side(world, "b"), "a", peer_pb2.FollowRequest(job=job.id)) as records:
            record = await anext(records)
        assert b"w1 w2" not in record.SerializeToString() and [each.requests for each in record.in_flight] == [1]
        world.lose("a")
        await trio.sleep(3)
        assert had + await read(world.registries["c"], request(job, received=had)) == expected(TOKENS)


def lacking_the_model(monkeypatch, hashing_s):
    """Successors know the model only by the owner's offer, and need a second of the owner's help after that."""

    hashed_at = trio.current_time() + hashing_s

    async def offer(self, model, content, progress, job):
        await trio.sleep_until(hashed_at)
        return b"offer"

    async def adopt(self, model, info, weights):
        if not weights:
            raise ModelMissing("it has to be known by its content")
        await trio.sleep(1)
        if not self.alive("a"):
            raise ModelMissing("no site sends it")
        return await self.inspector(model)

    monkeypatch.setattr(Sites, "offer", offer, raising=False)
    monkeypatch.setattr(Sites, "adopt", adopt)


async def test_an_owner_that_hashes_for_long_is_not_taken_for_lost(tmp_path, autojump_clock, monkeypatch, caplog):
    caplog.set_level("INFO")
    lacking_the_model(monkeypatch, hashing_s=60)
    async with three_sites(tmp_path, stages=2) as (world, job):
        await trio.sleep(55)
        assert not job.successors.in_sync(job.counter)
        await trio.sleep(10)
        assert job.successors.in_sync(job.counter) == job.successors.sites
        assert not any(peer.votes for peer in world.peers.values()) and "has stopped" not in caplog.text


async def test_a_job_survives_its_owner_leaving_right_after_ready(tmp_path, autojump_clock, monkeypatch):
    lacking_the_model(monkeypatch, hashing_s=5)
    async with three_sites(tmp_path) as (world, job):
        await world.registries["a"].close(10.0)
        world.lose("a")
        await trio.sleep(3)
        assert world.registries[job.successors.sites[0]].get(job.id).job.state == "ready"


async def test_a_successor_keeps_the_models_offer_though_the_last_record_came_without(
    tmp_path, autojump_clock, monkeypatch
):
    lacking_the_model(monkeypatch, hashing_s=0)
    async with three_sites(tmp_path, stages=2) as (world, job):

        async def never(self, model, content, progress, job):
            await trio.sleep_forever()

        monkeypatch.setattr(Sites, "offer", never)  # each successor subscribes again once it has found the model
        await trio.sleep(5)
        world.lose("a")
        await trio.sleep(10)
        assert world.registries[job.successors.sites[0]].get(job.id).job.offer == b"offer"


async def test_a_site_that_refuses_a_successors_release_does_not_block_the_takeover(tmp_path, autojump_clock):
    async with three_sites(tmp_path, stages=2) as (world, job):
        successor, old = job.successors.sites
        world.peers[old].loyal, world.left_out = True, {old: "both versions"}
        world.lose("a")
        await trio.sleep(10)
        assert (job.id, successor) in world.peers[successor].votes
        assert world.registries[successor].get(job.id).job.owner == successor
