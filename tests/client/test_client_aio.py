"""The trio client: the same promises, and cancellation that reaches the peer."""

import socket

import pytest
import trio

import mesh
from mesh.client import aio
from mesh.wire.v1 import mesh_pb2 as pb
from tests.support.client.fake_peer import PLAN, SNAPSHOT, FakePeer


async def dropped(peer) -> bool:
    return await trio.to_thread.run_sync(peer.cancelled.wait, 5)


async def test_submit_wait_generate(peer):
    async with await aio.connect(peer.address) as client:
        job = await client.submit(model="org/model")
        assert job.status == "planning" and job.plan is None
        assert await job.wait() is job
        assert job.status == "ready" and job.plan == PLAN
        await job.grant("bob", "eve")
        assert job.last.granted == ("bob", "eve")
        generation = await job.generate("The", max_tokens=4)
        assert generation.text == "The sea is wide" and generation.finish_reason == "length"
        await job.cancel()
        assert (await job.refresh()).state == "cancelled"


async def test_documents_and_jobs(peer):
    async with await aio.connect(peer.address) as client:
        assert (await client.status())["site"] == "berlin"
        assert await client.topology() == SNAPSHOT
        assert await client.plan("org/model") == PLAN
        job = await client.submit("a/b")
        assert [job.id for job in await client.jobs()] == ["job-1"]
        assert [status.state async for status in job.watch()] == ["planning", "loading", "ready"]
        assert (await client.job("job-1")).status == "ready"
        with pytest.raises(mesh.JobNotFound):
            await client.job("job-9")


async def test_module_level_submit(peer):
    job = await aio.submit(model="a/b", peer=peer.address)
    assert (await job.generate("x", max_tokens=2)).text == "The sea"


async def test_a_stream_yields_chunks_and_then_the_whole(peer):
    job = await aio.submit("a/b", peer=peer.address)
    async with job.stream("x") as stream:
        assert [chunk.text async for chunk in stream][:2] == ["The", " sea"]
        assert stream.generation.text == "The sea is wide and old."


async def test_leaving_the_block_cancels_the_request(peer):
    job = await aio.submit("mute/after3", peer=peer.address)
    async with job.stream("x") as stream:
        await anext(stream)
    assert await dropped(peer)


async def test_cancelling_the_reader_cancels_the_request(peer):
    job = await aio.submit("mute/after3", peer=peer.address)
    stream = job.stream("x")
    with trio.CancelScope() as scope:
        async for _ in stream:
            scope.deadline = trio.current_time() + 0.1  # from when the request has arrived
    assert scope.cancelled_caught and await dropped(peer)
    with pytest.raises(mesh.RequestError, match="an earlier read of its stream was cancelled"):
        await stream.result()


async def test_a_peer_without_room_for_another_watcher_is_asked_instead(peer):
    job = await (await aio.submit("busy/watch", peer=peer.address)).wait()
    assert job.status == "ready"


async def test_a_forgotten_stream_cancels_the_request(peer):
    job = await aio.submit("mute/after3", peer=peer.address)
    stream = job.stream("x")
    await anext(stream)
    del stream
    assert await dropped(peer)


async def test_cancelling_a_wait_reaches_the_peer(peer):
    job = await aio.submit("slow/load", peer=peer.address)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(job.wait)
        assert await trio.to_thread.run_sync(peer.watched.wait, 60)
        nursery.cancel_scope.cancel()
    assert await dropped(peer)


async def test_deadlines(peer):
    job = await aio.submit("slow/load", peer=peer.address)
    with pytest.raises(mesh.DeadlineExceeded, match=r"was still loading after 0.3 s"):
        await job.wait(timeout_s=0.3)
    mute = await aio.submit("mute/after3", peer=peer.address)
    with pytest.raises(mesh.DeadlineExceeded, match=r"within 0.2 s"):
        await mute.generate("x", idle_timeout_s=0.2)
    beats = await aio.submit("beats/after3", peer=peer.address)
    with pytest.raises(mesh.DeadlineExceeded, match=r"within 0.3 s"):
        await beats.generate("x", idle_timeout_s=0.3)


async def test_each_sign_that_the_workers_get_on_sets_a_new_deadline(autojump_clock):
    events = [pb.GenerateEvent(working=True)] * 5 + [pb.GenerateEvent(text="x", token_ids=[1])]

    class Slow:
        """Each message takes nearly as long as a client waits."""

        async def receive(self, left_s):
            with trio.fail_after(left_s):
                await trio.sleep(8.0)
            return events.pop(0)

        def close(self):
            pass

    stream = aio.Stream(aio.Mesh("127.0.0.1:1"), pb.GenerateRequest(), 10.0)
    stream._replies = Slow()
    assert (await anext(stream)).token_ids == [1]


async def test_a_stream_whose_peer_is_lost_goes_on_at_another_one(peer):
    other = FakePeer()
    peer.others, other.jobs = [other.address], {"job-1": pb.JobStatus(job="job-1", model="a/b")}
    async with await aio.connect(peer.address) as client:
        async with (await client.submit("mute/after3")).stream("x") as stream:
            for _ in range(3):
                await anext(stream)
            peer.stop()
            assert (await stream.result()).text == "The sea is wide and old."
        assert other.generated[0].request == peer.generated[0].request and client.address == other.address
        other.stop()


async def test_a_new_request_goes_to_another_peer_where_the_first_one_has_left(peer):
    other = FakePeer()
    peer.others, other.jobs = [other.address], {"job-1": pb.JobStatus(job="job-1", model="a/b")}
    async with await aio.connect(peer.address) as client:
        job = await client.submit("a/b")
        await job.generate("x")
        peer.stop()
        assert (await job.generate("x")).text == "The sea is wide and old."
        other.stop()


async def test_a_prompt_passes_over_a_peer_that_neither_owns_the_job_nor_computes_for_it(peer):
    bystander, owner = FakePeer(), FakePeer()
    bystander.jobs = owner.jobs = {"job-1": pb.JobStatus(job="job-1", model="a/b")}
    peer.others, bystander.prompt_peers = [bystander.address], [owner.address]
    async with await aio.connect(peer.address) as client:
        job = await client.submit("a/b")
        peer.stop()
        await client.status()
        assert client.address == bystander.address
        assert (await job.generate("x")).text == "The sea is wide and old."
    assert (len(bystander.generated), len(owner.generated)) == (0, 1)
    bystander.stop()
    owner.stop()


async def test_failures_keep_their_class(peer):
    async with await aio.connect(peer.address) as client:
        with pytest.raises(mesh.WorkerError, match="out of memory"):
            await (await client.submit("bad/worker")).wait()
        with pytest.raises(mesh.ModelError):
            await client.submit("no/model")
        with pytest.raises(mesh.JobFailed, match="after 3 tokens"):
            await (await client.submit("cut/after3")).generate("x")
        with pytest.raises(mesh.RequestError):
            (await client.submit("a/b")).stream("x", temprature=1)


async def wait_for_the_end(job: aio.Job) -> None:
    with pytest.raises(mesh.MeshError, match="is closed"):
        await job.wait()


async def test_closing_the_client_ends_its_calls(peer):
    client = await aio.connect(peer.address)
    job = await client.submit("slow/load")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_the_end, job)
        assert await trio.to_thread.run_sync(peer.watched.wait, 60)
        client.close()
    with pytest.raises(mesh.MeshError, match="is closed"):
        await client.status()


async def test_nobody_there():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        with pytest.raises(mesh.PeerUnreachable, match="mesh up"):
            await aio.connect(f"127.0.0.1:{taken.getsockname()[1]}")


async def test_many_streams_at_once_do_not_block_each_other(peer):
    job = await aio.submit("a/b", peer=peer.address)
    texts = []

    async def one() -> None:
        texts.append((await job.generate("x")).text)

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(one)
    assert texts == ["The sea is wide and old."] * 20


@pytest.mark.parametrize("name", ["job-1", "Pet", "SmolLM2-135M-Instruct", "smollm2:135m"])
async def test_both_clients_find_a_job_by_the_names_that_commands_take(peer, name):
    async with await aio.connect(peer.address) as client:
        await client.submit(model="HuggingFaceTB/SmolLM2-135M-Instruct")
        peer.jobs["job-1"].names.append("pet")
        assert (await client.job(name)).id == "job-1"
        with mesh.connect(peer.address) as blocking:
            assert blocking.job(name).id == "job-1"


async def test_an_unknown_job_leaves_both_clients_at_their_peer(peer, request):
    request.addfinalizer((other := FakePeer()).stop)
    with mesh.connect(peer.address) as blocking:
        async with await aio.connect(peer.address) as client:
            client._peers = blocking._peers = (peer.address, other.address)
            with pytest.raises(mesh.JobNotFound):
                blocking.job("typo")
            with pytest.raises(mesh.JobNotFound):
                await client.job("typo")
            assert client.address == blocking.address == peer.address
