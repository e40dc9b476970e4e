"""A job goes on when what it runs on does not, and says so when it cannot."""

import json
import math

import msgpack
import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment.failure_detector import STALL_S
from mesh.errors import JobCancelled, JobFailed, ModelError, PeerBusy, PlanError, RequestError, WorkerError
from mesh.frontend.planning import MakePlan
from mesh.identity.users.quota import Quota
from mesh.protocol import admission
from mesh.protocol.pooling import pooling_request, vector_of
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import ALL_NEEDED, MEMORY, expected, request, running, tokens_of
from tests.support.owner.job_fakes import STEP_S, generate, reported, token_at
from topology.explain.eviction import RunningJob


async def test_a_request_streams_every_token_once_and_ends_with_its_timings(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        tokens, text, last = await tokens_of(world, request(20))
    assert tokens == expected(20)
    assert text.split() == [f"w{t}" for t in tokens]
    assert last.finish_reason == "length"
    timings, ring = json.loads(last.timings_json), ["a/cpu0", "b/cpu0", "c/cpu0"]
    assert sorted(stage["device"] for stage in timings["stages"]) == ring
    assert [stage["compute_s"] for stage in timings["stages"]] == [pytest.approx(20 * 0.01)] * 3
    assert sorted(link["from"] for link in timings["links"]) == sorted(link["to"] for link in timings["links"]) == ring
    assert [link["seconds"] for link in timings["links"]] == [pytest.approx(0.4)] * 3
    assert (timings["turns"], timings["pauses"]) == (20, [])


async def test_what_a_site_invents_as_the_reason_of_an_end_reaches_neither_the_client_nor_the_metrics(
    tmp_path, autojump_clock
):
    async with running(tmp_path) as world:

        def invent(count):
            if count == 3:
                token = peer_pb2.TokenEvent(request="j.request-a1", index=3, token=9, finish_reason="x" * 999)
                epoch = peer_pb2.Epoch(counter=1, owner="a")
                world.peers["a"].report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, token=token))

        tokens, _, last = await tokens_of(world, request(20), invent)
        assert (tokens[3:], last.finish_reason) == ([9], "stop")


async def test_figures_that_no_worker_measures_do_not_end_the_job(tmp_path, autojump_clock):
    async with running(tmp_path) as world:

        def invent(count):
            if count == 3:
                timings = msgpack.packb({"links": [], "drafted": math.inf})
                token = peer_pb2.TokenEvent(request="j.request-a1", index=3, token=9, timings=timings)
                epoch = peer_pb2.Epoch(counter=1, owner="a")
                world.peers["a"].report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, token=token))

        tokens, _, last = await tokens_of(world, request(20), invent)
        assert (len(tokens), tokens[3]) == (20, 9)
        assert "drafted" not in json.loads(last.timings_json)


@pytest.mark.parametrize("name", ["drafted", "accepted", "cached"])
async def test_a_count_that_no_message_can_carry_does_not_end_the_reports(tmp_path, autojump_clock, name):
    async with running(tmp_path) as world:

        def invent(count):
            if count == 3:
                timings = msgpack.packb({"links": [], name: 1e300})
                token = peer_pb2.TokenEvent(request="j.request-a1", index=3, token=9, timings=timings)
                world.peers["a"].report(
                    peer_pb2.WorkerEvent(device="cpu0", epoch={"counter": 1, "owner": "a"}, token=token)
                )

        assert (await tokens_of(world, request(20), invent))[0][3] == 9
        await reported()
        assert len(world.coordinator.requests.reports) == 1


async def test_who_connects_to_whom_is_known_before_a_loss_makes_new_neighbours(tmp_path, autojump_clock):
    async with running(tmp_path, "abcd", constraints={"stages": 4}) as world:
        job = world.coordinator.job
        await job.wait_ready()
        await trio.sleep(40)
        tried = {name: len(peer.tried) for name, peer in world.peers.items()}
        assert sum(tried.values()) == 6
        world.peers[job.plan.stages[1].rank0.site].kill()
        await trio.sleep(5)
        assert len(job.plan.sites) == 3 and job.state == "ready"
        assert {name: len(peer.tried) for name, peer in world.peers.items()} == tried


@pytest.mark.parametrize("loss", ["killed", "silent", "left"])
async def test_a_lost_site_costs_no_token_and_repeats_none(tmp_path, autojump_clock, loss):
    async with running(tmp_path) as world:
        with trio.fail_after(10):
            await world.coordinator.job.wait_ready()
        first_plan = world.coordinator.job.plan
        assert len(first_plan.sites) == 3
        victim = first_plan.stages[1].rank0.site

        def lose(count):
            if count == 7:
                if loss == "killed":
                    world.peers[victim].kill()
                elif loss == "silent":
                    world.peers[victim].silent = True
                else:
                    world.coordinator.site_left(victim)

        with trio.fail_after(60):
            tokens, _, last = await tokens_of(world, request(20), lose)
        assert tokens == expected(20)
        (pause,) = json.loads(last.timings_json)["pauses"]
        assert pause["cause"]
        assert pause["seconds"] == json.loads(last.timings_json)["longest_gap_s"] > STEP_S
        job = world.coordinator.job
        assert job.counter == 2
        assert victim not in job.plan.sites
        assert any("reserve" in reason for reason in job.plan.why)


async def test_a_job_recovers_also_if_its_plan_waits_for_minutes_behind_those_of_others(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job, helpers, waits_s = world.coordinator.job, world.coordinator.rings.lead._context.helpers, [60.0, 60.0]
        await job.wait_ready()
        call = helpers._call

        async def crowded(request):
            if isinstance(request, MakePlan) and waits_s:
                await trio.sleep(waits_s.pop())
                raise PeerBusy("the helper for plans was busy for 60 s: try again later")
            return await call(request)

        helpers._call = crowded
        world.peers["b"].kill()
        with trio.fail_after(200):
            while (job.counter, job.state) != (2, "ready"):
                await job.changed()
                job.raise_if_ended()
        assert job.plan.sites == ("a", "c") and not waits_s


async def test_a_worker_that_dies_on_a_living_site_is_started_again_there(tmp_path, autojump_clock):
    async with running(tmp_path) as world:

        def crash(count):
            if count == 5:
                failure = peer_pb2.FailureEvent(reason="the worker ended with signal 9", fatal=True)
                epoch = peer_pb2.Epoch(counter=1, owner="a")
                world.peers["b"].report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=failure))

        tokens, _, _ = await tokens_of(world, request(12), crash)
        assert tokens == expected(12)
        assert world.peers["b"].prepared == [1, 2]


async def test_a_ring_that_gives_no_token_is_set_up_anew(tmp_path, autojump_clock):
    async with running(tmp_path) as world:

        def stall(count):
            if count == 4 and world.coordinator.job.counter == 1:
                world.stalled = True
                world.nursery.start_soon(heal)

        async def heal():
            while world.coordinator.job.counter == 1:
                await trio.sleep(0.1)
            world.stalled = False

        with trio.fail_after(200):
            tokens, _, _ = await tokens_of(world, request(10), stall)
        assert tokens == expected(10)


async def test_who_waits_for_a_token_is_told_whether_the_workers_get_on(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        await reported()
        world.first_token_s, world.stepping = 45.0, True
        told = []
        async for event in generate(world, request(1)):
            if not event.prompt_tokens and not event.token_ids:
                told.append(event.working)
                world.stepping = False
        assert told[0] and not told[-1]


async def test_weights_that_travel_for_a_recovery_count_as_progress_of_a_request(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job = world.coordinator.job
        await job.wait_ready()
        lost = next(site for site in job.plan.sites if site != "a")
        for peer in world.peers.values():

            async def slowly(message, progress, prepare=peer.prepare):
                for done in range(100):
                    progress(done, 100)
                    await trio.sleep(1)
                return await prepare(message, progress)

            peer.prepare = slowly
        working = []
        async for event in generate(world, request(5)):
            if event.token_ids:
                world.peers[lost].dead = True
                world.coordinator.site_left(lost)
            elif job.state == "recovering":
                working.append(event.working)
                assert job.status().recovering_from == f"the loss of {lost}"
        assert len(working) > 5 and all(working)


async def test_a_long_prefill_that_takes_steps_is_left_in_peace(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.first_token_s = 4 * STALL_S
        world.stepping = True
        with trio.fail_after(1000):
            tokens, _, _ = await tokens_of(world, request(5))
        assert tokens == expected(5)
        assert world.coordinator.job.counter == 1


async def test_reports_of_an_older_epoch_are_not_taken(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        stale = peer_pb2.FailureEvent(reason="from the past", fatal=False)
        epoch = peer_pb2.Epoch(counter=0, owner="a")
        world.peers["b"].report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=stale))
        await trio.sleep(5)
        assert world.coordinator.job.counter == 1


async def test_without_room_for_a_plan_the_job_fails_and_says_how_much_is_missing(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a",), memory_bytes=MEMORY // 4) as world:
        with pytest.raises(PlanError, match="memory"):
            await world.coordinator.job.wait_ready()


async def test_a_site_lost_beyond_repair_fails_the_job_and_its_requests_at_the_deadline(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"recovery_timeout": 30}) as world:

        def lose_two(count):
            if count == 3:
                world.peers["b"].kill()
                world.peers["c"].kill()

        with pytest.raises(JobFailed, match=r"no plan is left after a loss.*memory"):
            await tokens_of(world, request(20), lose_two)


async def test_a_model_that_cannot_be_read_fails_the_job_with_the_models_error(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.inspector_error = ModelError("no such folder")
        with pytest.raises(ModelError, match="no such folder"):
            await world.coordinator.job.wait_ready()


async def test_a_shard_that_never_loads_fails_the_job_after_bounded_attempts(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        world.peers["c"].prepare_error = WorkerError("the device is gone")
        with pytest.raises(WorkerError, match="the device is gone"):
            with trio.fail_after(100):
                await world.coordinator.job.wait_ready()


async def test_memory_that_a_job_was_refused_is_not_taken_for_its_own(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b", "c", "d"), memory_bytes=ALL_NEEDED) as world:
        asked = []

        def contested(site, prepare):  # another job plans at the same moment, and is faster at the last site
            async def answer(request, progress):
                if asked or site != world.coordinator.job.plan.sites[-1]:
                    return await prepare(request, progress)
                asked.append(site)
                world.held["other"] = ("d", RunningJob("other", 0, {f"{site}/cpu0": ALL_NEEDED}))
                await trio.sleep(0.01)
                raise WorkerError("no memory is left")

            return answer

        for site, peer in world.peers.items():
            peer.prepare = contested(site, peer.prepare)
        await world.coordinator.job.wait_ready()
        assert len(asked) == 1


async def test_cancelling_ends_requests_and_releases_every_worker(tmp_path, autojump_clock):
    async with running(tmp_path) as world:

        def cancel(count):
            if count == 3:
                world.coordinator.cancel()

        with pytest.raises(JobCancelled):
            await tokens_of(world, request(20), cancel)
        await trio.sleep(1)
        assert all(peer.released for peer in world.peers.values())
        assert world.coordinator.job.state == "cancelled"


async def test_closing_the_stream_stops_the_request_at_the_workers(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        stream = generate(world, request(100))
        async for event in stream:
            if event.token_ids:
                break
        await stream.aclose()
        await reported()
        assert not world.coordinator.rings.lead.serving.live
        rank0 = world.coordinator.job.plan.stages[0].rank0.site
        assert world.peers[rank0].stopped == ["j.request-a1"]


async def test_a_stop_string_ends_the_text_before_it(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        word = f"w{token_at(6)}"
        _, text, last = await tokens_of(world, request(20, stop=[word]))
    assert last.finish_reason == "stop"
    assert word not in text.split()
    assert text.split() == [f"w{token_at(i)}" for i in range(3, 6)]


async def test_requests_wait_until_the_caches_have_room(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        done = []

        async def one(count):
            tokens, _, _ = await tokens_of(world, request(count))
            assert tokens == expected(count)
            done.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(one, 100)
        assert done[2] - done[0] > 4  # two of three fit into a context of 256 at once


async def test_small_requests_do_not_overtake_a_large_one(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(admission, "HEADROOM", 1000)  # a request takes the room of its whole answer
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        done = []

        async def small(loops):
            for _ in range(loops):
                await tokens_of(world, request(24))
                done.append("small")

        async def large():
            await trio.sleep(1)
            await tokens_of(world, request(250))
            done.append("large")

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(small, 20)
            nursery.start_soon(large)
        assert done.index("large") <= 6


@pytest.mark.parametrize(("priority", "first"), [(0, "bob"), (1, "carol")])
async def test_who_has_least_under_way_is_next_unless_priority_says_otherwise(
    tmp_path, autojump_clock, monkeypatch, priority, first
):
    monkeypatch.setattr(admission, "HEADROOM", 1000)  # a request takes the room of its whole answer
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        begun = []

        async def one(user, count, priority=0):
            message = request(count)
            message.priority = priority
            async for event in generate(world, message, user=User(user, administrator=True)):
                if event.prompt_tokens:
                    begun.append(user)  # noqa: PERF401 - as it begins, and not at its end

        async with trio.open_nursery() as nursery:
            for asked in (("ann", 130), ("ann", 40), ("ann", 100), ("bob", 100), ("carol", 100, priority)):
                nursery.start_soon(one, *asked)
                await trio.sleep(0.01)
        assert begun[:3] == ["ann", "ann", first]


async def test_each_of_many_inputs_gets_its_vector_once_through_a_recovery(tmp_path, autojump_clock, monkeypatch):
    async with running(tmp_path) as world:
        job, inputs, outputs, spent = world.coordinator.job, [[1] * (1 + at % 9) for at in range(150)], [], []
        await job.wait_ready()
        lost = next(site for site in job.plan.sites if site != "a")
        message = pooling_request("j", inputs, {})
        meter, user = world.coordinator.requests._meter, User("ann", True, Quota(tokens_per_minute=10_000))
        monkeypatch.setattr(meter, "spend", lambda user, tokens, now, used=False: spent.append(tokens))
        async for event in generate(world, message, user=user):
            if event.HasField("output"):
                outputs.append((event.output.index, vector_of(event.output)))
                if len(outputs) == 1:
                    world.peers[lost].kill()
        assert sorted(outputs) == [(at, [len(each)]) for at, each in enumerate(inputs)]
        assert event.finish_reason == "stop" and lost not in job.plan.sites
        await reported()
        assert sum(spent) == sum(map(len, inputs)) and world.coordinator.requests.tokens_total == 0


async def test_a_generation_says_whether_the_context_ended_it(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.context = 256
        assert (await tokens_of(world, request(5000)))[2].full_context == 256
        assert (await tokens_of(world, request(20)))[2].full_context == 0


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"max_tokens": 0}, "max_tokens"),
        ({"temperature": -1.0}, "temperature"),
        ({"temperature": float("nan")}, "temperature"),
        ({"text": ""}, "empty"),
        ({"text": " ".join(["w1"] * 300)}, "300 tokens"),
        ({"stop": [""]}, "stop"),
    ],
)
async def test_a_request_that_cannot_be_served_is_refused_in_words(tmp_path, autojump_clock, change, words):
    async with running(tmp_path) as world:
        with pytest.raises(RequestError, match=words):
            await tokens_of(world, request(**change))
        await reported()
        assert not world.coordinator.rings.lead.serving.live


async def test_all_who_wait_for_room_hear_of_it_at_once(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(admission, "HEADROOM", 1000)  # a request takes the room of its whole answer
    async with running(tmp_path) as world:
        done = []

        async def one(count):
            await tokens_of(world, request(count))
            done.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(one, 200)
            await trio.sleep(1)
            for _ in range(3):
                nursery.start_soon(one, 60)
            with trio.fail_after(30):
                await world.coordinator.rings.lead.serving.idle()
        assert done[3] - done[1] < 1.0  # all three began when the first ended, none at its next heartbeat


async def test_a_ring_for_which_requests_wait_is_not_idle(tmp_path, autojump_clock, monkeypatch):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        with monkeypatch.context() as full:
            full.setattr("mesh.daemon.serving.manager.fits", lambda *asked: False)
            world.nursery.start_soon(tokens_of, world, request(20))
            await trio.sleep(1)
            with trio.move_on_after(30) as waiting:
                await world.coordinator.rings.lead.serving.idle()
            assert waiting.cancelled_caught
        world.manager().wake()
        with trio.fail_after(30):
            await world.coordinator.rings.lead.serving.idle()
        assert world.coordinator.rings.lead.serving.tokens_total == 20


async def test_a_request_that_the_workers_refuse_fails_alone(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        rank0 = world.peers[world.coordinator.job.plan.stages[0].rank0.site]
        start = rank0.start_request

        async def refuse(message):
            raise RequestError("not with these tokens")

        def lose(count):
            if count == 3:
                last = world.peers[world.coordinator.job.plan.stages[-1].rank0.site]
                rank0.start_request = refuse
                epoch = peer_pb2.Epoch(counter=1, owner="a")
                died = peer_pb2.FailureEvent(reason="died", fatal=True)
                last.report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=died))

        with pytest.raises(RequestError, match="not with these tokens"):
            await tokens_of(world, request(20), lose)
        rank0.start_request = start
        assert (await tokens_of(world, request(20)))[0] == expected(20)


async def test_a_request_that_fails_in_a_step_fails_alone_and_nothing_recovers(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"concurrency": 2}) as world:
        await world.coordinator.job.wait_ready()
        job, others = world.coordinator.job, []

        async def other():
            others.append((await tokens_of(world, request(40)))[0])

        def fail(count):
            if count == 3:
                rank0 = world.peers[job.plan.stages[0].rank0.site]
                (mine,) = (live for live in world.coordinator.rings.lead.serving.live if live.max_tokens == 20)
                event = peer_pb2.FailureEvent(request=mine.name, reason="no finite logits")
                epoch = peer_pb2.Epoch(counter=job.counter, owner="a")
                rank0.report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=event))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            with pytest.raises(RequestError, match="a/cpu0: no finite logits"):
                await tokens_of(world, request(20), fail)
        assert others == [expected(40)]
        assert (job.recovery_log.losses, job.counter) == (0, 1)
        assert not any(peer.stopped for peer in world.peers.values())  # the workers dropped it themselves


async def test_a_fault_of_ours_ends_the_job_in_words_and_nothing_else(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()

        def lose(count):
            if count == 3:
                world.snapshot = lambda: 1 / 0
                world.peers["b"].kill()

        with pytest.raises(JobFailed, match="an internal error at its owner: ZeroDivisionError"):
            await tokens_of(world, request(20), lose)
        assert world.coordinator.job.state == "failed"
