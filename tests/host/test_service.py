"""What a peer does for the owners of jobs: admission by epoch and memory, and the lease."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
import trio.lowlevel

from mesh.daemon.host.worker_cache import LEASE_S
from mesh.daemon.host.workers import PoolEvent
from mesh.daemon.jobs.peers import LoadedShard
from mesh.errors import (
    ModelError,
    ModelMissing,
    PeerUnreachable,
    PlanError,
    RequestError,
    WorkerError,
)
from mesh.protocol.work import StepShape, TimedSteps
from mesh.training.daemon.host import TrainingHost
from mesh.training.daemon.policy import Trainings
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import DECODING, MEMORY, epoch, nothing, prepare, serving


async def test_a_shard_gets_the_devices_own_name_and_threads_and_its_memory_is_counted(autojump_clock):
    async with serving() as (service, pool):
        assert await service.prepare(prepare(), nothing) == LoadedShard({"tcp": b"address"})
        name, assignment = pool.prepared[0]
        assert (name, assignment.device, assignment.threads) == ("cpu0", "cpu", 3)
        assert service.load.free_bytes() == {"cpu0": 400, "cpu1": 1000}


async def test_a_gguf_file_is_opened_as_what_this_site_prepared_of_it(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(model="m.gguf"), nothing)
        await service.prepare(prepare(job="k", device="cpu1", model="folder"), nothing)
        assert [assignment.model for _, assignment in pool.prepared] == ["prepared/m.gguf", "folder"]


async def test_memory_that_another_job_holds_is_refused_and_ones_own_is_not(autojump_clock):
    async with serving() as (service, _):
        await service.prepare(prepare("first"), nothing)
        with pytest.raises(PlanError, match="here/cpu0 has"):
            await service.prepare(prepare("second"), nothing)
        await service.prepare(prepare("first", counter=2, memory=900), nothing)
        assert service.load.free_bytes()["cpu0"] == 100


async def test_a_shard_that_fails_to_load_gives_its_memory_back(autojump_clock):
    async with serving() as (service, pool):
        pool.error = ModelError("damaged")
        with pytest.raises(ModelError):
            await service.prepare(prepare(), nothing)
        assert service.load.free_bytes()["cpu0"] == MEMORY


async def test_a_shard_that_fails_to_load_ends_the_worker_that_an_earlier_epoch_left(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        pool.error = ModelError("its files have changed")
        with pytest.raises(ModelError):
            await service.prepare(prepare(counter=2), nothing)
        assert pool.released == [("owner/j", "cpu0")]
        assert service.load.free_bytes()["cpu0"] == MEMORY


async def test_a_worker_that_cannot_take_in_more_layers_serves_on_with_its_memory(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(memory=400), nothing)
        grown = prepare(memory=700)
        grown.grows = True
        await service.prepare(grown, nothing)
        assert service.load.free_bytes()["cpu0"] == MEMORY - 700
        grown = prepare(memory=900)
        grown.grows, pool.error = True, WorkerError("it has other layers")
        with pytest.raises(WorkerError):
            await service.prepare(grown, nothing)
        assert service.load.free_bytes()["cpu0"] == MEMORY - 700
        assert pool.released == []


async def test_what_fails_under_an_older_epoch_leaves_the_memory_of_the_next_one_alone(autojump_clock):
    async with serving() as (service, pool):
        begun = trio.Event()

        async def fail_late(assignment, progress, *, name, grows):
            begun.set()
            await trio.sleep(1)
            raise ModelError("damaged")

        async def fail():
            with pytest.raises(ModelError):
                await service.prepare(prepare(), nothing)

        load, pool.prepare = pool.prepare, fail_late
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            await begun.wait()
            pool.prepare = load
            await service.prepare(prepare(counter=2), nothing)
        assert service.load.free_bytes()["cpu0"] == MEMORY - 600
        assert pool.released == []


async def test_an_older_epoch_is_refused_everywhere(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(counter=3), nothing)
        stale = epoch(2)
        with pytest.raises(WorkerError, match="epoch 2"):
            await service.prepare(prepare(counter=2), nothing)
        with pytest.raises(WorkerError):
            await service.connect(peer_pb2.ConnectRequest(job="j", epoch=stale, device="cpu0"))
        with pytest.raises(WorkerError):
            await service.start_request(peer_pb2.StartRequest(job="j", epoch=stale, device="cpu0"))
        with pytest.raises(WorkerError):
            await service.stop_request(peer_pb2.StopRequest(job="j", epoch=stale, device="cpu0"))
        with pytest.raises(WorkerError):
            await service.release(peer_pb2.ReleaseRequest(job="j", epoch=stale))
        assert not pool.released


async def test_an_unknown_device_and_a_damaged_assignment_are_refused_in_words(autojump_clock):
    async with serving() as (service, _):
        with pytest.raises(RequestError, match="cpu0, cpu1"):
            await service.prepare(prepare(device="gpu9"), nothing)
        with pytest.raises(RequestError, match="assignment"):
            await service.prepare(
                peer_pb2.PrepareRequest(job="j", epoch=epoch(1), device="cpu0", assignment=b"\xc1"), nothing
            )


async def test_each_neighbour_gets_the_delay_that_this_site_emulates(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        await service.connect(connect("far/cpu0", seal=True))
        assert pool.connected[0].delay_s == pytest.approx(0.04)


def connect(name, *, seal):
    neighbour = peer_pb2.Neighbour(name=name, delay_s=9.0, seal=seal)
    return peer_pb2.ConnectRequest(job="j", epoch=epoch(1), device="cpu0", neighbours=[neighbour])


@pytest.mark.parametrize(("inside", "name", "sealed"), [(True, "here/cpu1", True), (False, "here/cpu1", False)])
async def test_a_site_says_itself_whether_its_own_shards_seal(autojump_clock, inside, name, sealed):
    async with serving(seal_inside=inside) as (service, pool):
        await service.prepare(prepare(), nothing)
        await service.connect(connect(name, seal=True))
        assert pool.connected[0].seal is sealed


@pytest.mark.parametrize(("inside", "name"), [(True, "here/cpu1"), (True, "far/cpu0"), (False, "far/cpu0")])
async def test_nobody_gets_frames_unsealed_that_this_site_seals(autojump_clock, inside, name):
    async with serving(seal_inside=inside) as (service, _):
        await service.prepare(prepare(), nothing)
        with pytest.raises(WorkerError, match="here encrypts what it sends to") as refusal:
            await service.connect(connect(name, seal=False))
        assert "\n" not in str(refusal.value)


async def test_between_sites_frames_are_sealed_also_where_a_site_seals_nothing_inside(autojump_clock):
    async with serving(seal_inside=False) as (service, pool):
        await service.prepare(prepare(), nothing)
        await service.connect(connect("far/cpu0", seal=True))
        assert pool.connected[0].seal


@pytest.mark.parametrize(
    ("name", "backend", "sealed"), [("rack/cpu0", "ucx", False), ("rack/cpu0", "tcp", True), ("far/cpu0", "ucx", True)]
)
async def test_only_ucx_to_a_site_of_the_trusted_fabric_is_unsealed(autojump_clock, name, backend, sealed):
    async with serving(trusts_fabric=lambda site: site == "rack") as (service, pool):
        await service.prepare(prepare(), nothing)
        request = connect(name, seal=True)
        request.neighbours[0].backend = backend
        await service.connect(request)
        assert pool.connected[0].seal is sealed


async def test_a_listener_that_returns_within_the_lease_keeps_the_workers(autojump_clock):
    async with serving() as (service, pool):
        async with service.events(peer_pb2.EventsRequest(job="j", epoch=epoch(1))):
            await service.prepare(prepare(), nothing)
        await trio.sleep(LEASE_S / 2)
        async with service.events(peer_pb2.EventsRequest(job="j", epoch=epoch(2))):
            await trio.sleep(10 * LEASE_S)
            assert not pool.released and not service.load.spare.by_device()


async def test_release_keeps_the_devices_that_the_next_plan_uses(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(device="cpu0"), nothing)
        await service.prepare(prepare(device="cpu1"), nothing)
        await service.release(peer_pb2.ReleaseRequest(job="j", epoch=epoch(2), keep=["cpu1"], ends=True))
        assert pool.released == [("owner/j", "cpu0")]
        assert service.load.free_bytes() == {"cpu0": 1000, "cpu1": 400}


async def test_an_owner_that_hangs_up_while_workers_end_leaves_none_and_no_memory_taken(autojump_clock):
    async with serving() as (service, pool):
        for device in ("cpu0", "cpu1"):
            await service.prepare(prepare(device=device), nothing)

        async def stuck(job, device):
            pool.released.append(device)
            await trio.sleep_forever()

        pool.release = stuck
        with trio.move_on_after(2):
            await service.release(peer_pb2.ReleaseRequest(job="j", epoch=epoch(2), ends=True))
        assert sorted(pool.released) == ["cpu0", "cpu1"]
        assert service.load.free_bytes() == {"cpu0": MEMORY, "cpu1": MEMORY}


async def test_a_worker_that_begins_while_the_one_before_it_ends_has_its_memory(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)

        async def slowly(job, device):
            pool.released.append(device)
            await trio.sleep(1.5)

        pool.release = slowly
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.release, peer_pb2.ReleaseRequest(job="j", epoch=epoch(2), ends=True))
            await trio.sleep(1)
            await service.prepare(prepare(counter=2), nothing)
        assert pool.released == ["cpu0"]
        assert service.load.free_bytes()["cpu0"] == MEMORY - 600


async def test_a_site_whose_nodes_are_away_says_so_when_it_is_to_publish(autojump_clock):
    host = partial(TrainingHost, trainings=Trainings("here", "on", Path()), states=None)
    async with serving(workloads={"training": host}) as (service, _):
        service.load.use([])
        with pytest.raises(PeerUnreachable, match="here has no devices now"):
            await service.publish(peer_pb2.PublishRequest(training={"workload": "training"}))


async def test_everybody_who_waits_for_the_last_worker_is_told_that_it_has_ended(autojump_clock):
    async with serving() as (service, _):
        await service.prepare(prepare(), nothing)
        with trio.fail_after(2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(service.load.idle)
                nursery.start_soon(service.load.idle)
                await trio.sleep(1)
                await service.release(peer_pb2.ReleaseRequest(job="j", epoch=epoch(1), ends=True))


async def test_reports_go_to_the_listeners_of_their_job_alone(autojump_clock):
    async with (
        serving() as (service, pool),
        service.events(peer_pb2.EventsRequest(job="one", epoch=epoch(1))) as ours,
        service.events(peer_pb2.EventsRequest(job="two", epoch=epoch(1))) as others,
    ):
        failure = peer_pb2.WorkerEvent(device="cpu0", failure=peer_pb2.FailureEvent(reason="it broke"))
        pool.send.send_nowait(PoolEvent("owner/one", failure))
        with trio.fail_after(1):
            assert (await anext(ours)).failure.reason == "it broke"
        with trio.move_on_after(3):
            async for event in others:
                assert event.HasField("alive")


async def test_a_worker_that_is_gone_gives_its_memory_back(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        failure = peer_pb2.FailureEvent(reason="killed", fatal=True)
        gone = peer_pb2.WorkerEvent(device="cpu0", epoch=epoch(1), failure=failure)
        await service.prepare(prepare(counter=2), nothing)  # by another worker, before that is heard
        pool.send.send_nowait(PoolEvent("owner/j", gone))
        await trio.sleep(0.1)
        assert service.load.free_bytes()["cpu0"] < MEMORY
        gone.epoch.counter = 2
        pool.send.send_nowait(PoolEvent("owner/j", gone))
        with trio.fail_after(1):
            await service.load.idle()
        assert service.load.free_bytes()["cpu0"] == MEMORY


async def test_two_shards_of_one_job_share_a_device_under_two_names(autojump_clock):
    async with serving() as (service, _pool):
        await service.prepare(prepare(device="cpu0", memory=400), lambda done, total: None)
        await service.prepare(prepare(device="cpu0#1", memory=400), lambda done, total: None)
        assert service.load.free_bytes()["cpu0"] == MEMORY - 800
        with pytest.raises(PlanError, match="left"):
            await service.prepare(prepare(device="cpu0#2", memory=400), lambda done, total: None)


async def report_steps(pool, alive, seconds):
    timed = TimedSteps(StepShape(1, 1, 1, 256), 400, seconds)
    for _ in range(12):
        await pool.send.send(PoolEvent("owner/j", alive, (timed,)))


async def test_a_device_whose_steps_take_longer_than_calibrated_is_told_as_slower_until_it_is_not(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        alive = peer_pb2.WorkerEvent(device="cpu0", alive=peer_pb2.AliveEvent(steps=1))
        await report_steps(pool, alive, 4.0)
        await trio.sleep(2)
        assert service.load.activity.slowdowns == {}
        await report_steps(pool, alive, 100.0)
        await trio.sleep(2)
        assert service.load.activity.slowdowns == {"cpu0": 20.0}
        for tested, slowdowns in (3.0, {"cpu0": 20.0}), (1.1, {}):
            with trio.move_on_after(700):
                await service.load.test_slow_devices(AsyncMock(return_value=tested), lambda: True)
            assert service.load.activity.slowdowns == slowdowns


async def test_calibrated_speeds_replace_the_estimates_and_what_was_held_against_those(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        alive = peer_pb2.WorkerEvent(device="cpu0", alive=peer_pb2.AliveEvent(steps=1))
        await report_steps(pool, alive, 100.0)
        await trio.sleep(2)
        assert service.load.activity.slowdowns == {"cpu0": 20.0}
        first, second = service.load.devices
        slower = {"float32": replace(DECODING, layer_s=0.25)}
        measured = replace(first, device=replace(first.device, free_bytes=1, decoding=slower))
        disturbed = replace(second, device=replace(second.device, flops={}, preliminary=True))
        service.load.calibrated([measured, disturbed])
        assert service.load.devices == [replace(first, device=replace(first.device, decoding=slower)), second]
        await report_steps(pool, alive, 100.0)
        await trio.sleep(2)
        assert service.load.activity.slowdowns == {}


async def test_what_rests_on_a_key_that_is_revoked_ends_and_what_does_not_goes_on(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare("theirs", device="cpu1"), nothing)
        ours = prepare("ours")
        ours.epoch.owner = "fra"
        await service.prepare(ours, nothing)
        neighbour = peer_pb2.Neighbour(name="owner/cpu0", seal=True, address=b"")
        request = peer_pb2.ConnectRequest(job="ours", epoch=ours.epoch, device="cpu0", neighbours=[neighbour])
        await service.connect(request)
        await service.drop_revoked("owner")
        assert pool.released == [("owner/theirs", "cpu1")]
        assert pool.aborted == [("fra/ours", (1, "fra"), "cpu0")]
        assert service.load.free_bytes() == {"cpu0": 400, "cpu1": 1000}


async def test_a_worker_that_does_not_obey_keeps_no_other_from_dropping_a_revoked_site(autojump_clock):
    async with serving() as (service, pool):
        for device in ("cpu0", "cpu1"):
            await service.prepare(prepare(device=device), nothing)
            neighbour = peer_pb2.Neighbour(name="evil/cpu0", seal=True)
            await service.connect(
                peer_pb2.ConnectRequest(job="j", epoch=epoch(1), device=device, neighbours=[neighbour])
            )
        dropped = []

        async def abort(job, epoch, device):
            service.load.jobs.by_name[job].neighbours["cpu0#1"] = (
                frozenset()
            )  # its owner connects another one meanwhile
            if device == "cpu0":
                raise WorkerError("cpu0: no answer to abort")
            dropped.append(device)

        pool.abort = abort
        await service.drop_revoked("evil")
        assert dropped == ["cpu1"]


async def test_a_member_cannot_have_a_worker_or_this_peer_connect_to_a_machine_that_is_not_its_own(autojump_clock):
    async def listener(site, address):
        raise RequestError(f"192.0.2.7:22 is not on the machine of {site}")

    async with serving(listener=listener) as (service, pool):
        await service.prepare(prepare(), nothing)
        neighbour = peer_pb2.Neighbour(name="there/cpu0", seal=True, address=b"tcp1...")
        request = peer_pb2.ConnectRequest(job="j", epoch=epoch(1), device="cpu0", neighbours=[neighbour])
        with pytest.raises(RequestError, match="not on the machine of there"):
            await service.connect(request)
        assert pool.connected == []
        assert "not on the machine of there" in await service.reach("there", b"tcp1...")


async def test_the_rings_server_hears_of_a_worker_once_its_channels_are_open(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        heard = []
        service.servers = SimpleNamespace(connected=lambda request: heard.append((request, len(pool.connected))))
        beside = peer_pb2.Neighbour(name="here/cpu1", role="shard", seal=True)
        request = peer_pb2.ConnectRequest(job="j", epoch=epoch(1), device="cpu0", neighbours=[beside])
        await service.connect(request)
        assert heard == [(request, 1)]


async def test_a_worker_that_starts_while_its_job_ends_here_does_not_stay(autojump_clock):
    async with serving() as (service, pool):
        load = pool.prepare

        async def slowly(assignment, progress, *, name, grows):
            await trio.sleep(3 * LEASE_S)  # nobody listens
            return await load(assignment, progress, name=name)

        pool.prepare = slowly
        await service.prepare(prepare(), nothing)
        assert pool.released[-1] == ("owner/j", "cpu0") and len(pool.released) == 2


async def test_an_owner_that_comes_back_just_before_its_lease_ends_keeps_its_workers(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        await trio.sleep(LEASE_S - 0.1)
        await service.prepare(prepare(counter=2), nothing)
        await trio.sleep(LEASE_S / 2)
        assert pool.released == []


async def test_no_file_is_looked_at_for_a_shard_that_the_worker_has_already(autojump_clock):
    async with serving() as (service, pool):
        for counter in (1, 2):
            await service.prepare(prepare(counter=counter, model="m.gguf"), nothing)
        assert [(each.epoch[0], each.model) for _, each in pool.prepared] == [(n, "prepared/m.gguf") for n in (1, 2)]
        assert pool.inspected == ["m.gguf"]
        await service.prepare(prepare(counter=3, model="m.gguf", memory=500), nothing)
        assert len(pool.inspected) == 2


async def test_a_shard_that_comes_with_its_neighbours_is_connected_once_the_owner_listens_to_that_epoch(autojump_clock):
    async with serving() as (service, pool), trio.open_nursery() as nursery:
        both = peer_pb2.ConnectRequest(job="j", epoch=epoch(2), device="cpu0", shard=prepare(counter=2).assignment)
        async with service.events(peer_pb2.EventsRequest(job="j", epoch=epoch(1))):
            await service.prepare(prepare(), nothing)
            nursery.start_soon(service.connect, both)
            await trio.sleep(1)
            assert ([each.epoch[0] for _, each in pool.prepared], pool.asked) == ([1, 2], [])
        async with service.events(peer_pb2.EventsRequest(job="j", epoch=epoch(2))):
            await trio.sleep(0.001)
            assert pool.asked == ["owner/j"]


async def test_a_worker_keeps_what_it_holds_while_the_owner_is_asked_where_a_model_is(autojump_clock):
    async with serving() as (service, pool):
        await service.prepare(prepare(), nothing)
        pool.error = ModelMissing("which model drafts?")
        with pytest.raises(ModelMissing):
            await service.prepare(prepare(counter=2, memory=700), nothing)
        assert (pool.released, service.load.free_bytes()["cpu0"]) == ([], 400)
