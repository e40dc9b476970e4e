"""Many prompts, inputs and calls at once, against a peer that plays its part over real gRPC."""

import asyncio
import io
import itertools
import struct
import subprocess
import sys
import threading
import time

import pytest
import trio

import mesh
from mesh.client import aio
from mesh.client.aio import batch
from mesh.daemon.services.slots import SHARE, SIZES
from mesh.tasks.daemon.calls import MAX_CALLS
from mesh.wire.v1 import mesh_pb2 as pb
from tests.support.client.fake_peer import FakePeer, abort


class EchoPeer(FakePeer):
    """Answers a text with itself and an input with its number, after `before` has seen the request."""

    def before(self, request, context):
        pass

    def Generate(self, request, context):
        self.generated.append(request)
        self._known(request.job, context)
        yield pb.GenerateEvent(peers=self.others)
        self.before(request, context)
        for index, item in enumerate(request.inputs.items):
            if item.text == "long":
                abort(context, mesh.RequestError(f"input {index}: it is too long"))
            yield pb.GenerateEvent(output=pb.PooledOutput(index=index, values=struct.pack("<f", int(item.text))))
        yield pb.GenerateEvent(text=request.text, token_ids=[1], finish_reason="stop")


@pytest.fixture
def peer():
    fake = EchoPeer()
    yield fake
    fake.stop()


@pytest.fixture
def job(peer):
    with mesh.connect(peer.address) as client:
        yield client.submit("a/b")


def numbers(count):
    return [str(number) for number in range(count)]


def texts(results):
    return [result.text for result in results]


def test_results_come_in_the_order_of_the_prompts(peer, job):
    last_has_begun = threading.Event()
    peer.before = lambda request, _: (
        last_has_begun.wait(60) if request.text == "0" else request.text == "499" and last_has_begun.set()
    )
    assert texts(job.generate_many(numbers(500))) == numbers(500)
    assert last_has_begun.is_set()
    assert list(job.generate_many([])) == []


def test_each_prompt_has_its_own_error(peer, job):
    peer.before = lambda request, context: request.text == "poison" and abort(context, mesh.WorkerError("it crashed"))
    first, empty, poison, nested, last = job.generate_many(["a", "", "poison", ["b", "c"], "d"])
    assert texts([first, last]) == ["a", "d"]
    assert (type(empty), type(poison), type(nested)) == (mesh.RequestError, mesh.WorkerError, mesh.RequestError)


def test_an_endless_iterable_is_read_in_the_callers_thread_and_only_so_far(peer, job, monkeypatch):
    monkeypatch.setattr(batch, "AHEAD", 20)
    readers = []
    prompts = (readers.append(threading.current_thread()) or str(number) for number in itertools.count())
    assert texts(itertools.islice(job.generate_many(prompts), 50)) == numbers(50)
    assert len(readers) <= 70 and set(readers) == {threading.current_thread()}


def test_the_error_of_an_iterable_comes_after_the_results_before_it(job):
    results = job.generate_many(str(1 // number) for number in (1, 2, 0))
    assert texts(itertools.islice(results, 2)) == ["1", "0"]
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_dropping_the_iterator_cancels_the_requests(peer, job):
    has_begun = threading.Event()

    def before(request, context):
        if request.text == "0":
            has_begun.wait(60)
        else:
            peer._note_drop(context)
            has_begun.set()
            peer._until_dropped(context)

    peer.before = before
    next(job.generate_many(numbers(2)))
    assert peer.cancelled.wait(60)


def test_the_end_of_the_job_ends_an_endless_batch(peer, job):
    job.cancel()
    peer.before = lambda _, context: abort(context, mesh.JobCancelled("gone"))
    with pytest.raises(mesh.JobCancelled):
        list(job.generate_many(itertools.repeat("x")))


@pytest.mark.parametrize("refusal", [mesh.PeerBusy, mesh.QuotaExceeded])
def test_a_batch_waits_where_it_is_refused(peer, job, refusal):
    attempts = itertools.count()
    peer.before = lambda _, context: next(attempts) < 30 and abort(context, refusal("later"))
    assert texts(job.generate_many(numbers(30))) == numbers(30)
    assert len({request.request for request in peer.generated}) == 60


def test_a_wait_that_is_longer_than_the_timeout_is_the_prompts_error(peer, job):
    peer.before = lambda _, context: abort(context, mesh.QuotaExceeded("tomorrow", retry_after_s=40_000))
    assert [type(result) for result in job.generate_many(numbers(3))] == [mesh.QuotaExceeded] * 3


def test_a_prompt_waits_in_the_queue_for_as_long_as_others_get_on(peer, job):
    peer.before = lambda request, _: time.sleep(0.3 * int(request.text))
    assert texts(job.generate_many(numbers(6), idle_timeout_s=1.2)) == numbers(6)


def test_a_batch_leaves_its_user_room_for_other_calls():
    assert SIZES["generations"] // SHARE > batch.WIDEST and MAX_CALLS > batch.WIDEST_IN_TASK


def test_a_silent_job_times_out(peer, job):
    peer.before = lambda _, context: peer._until_dropped(context)
    assert [type(result) for result in job.generate_many(["a"], idle_timeout_s=0.1)] == [mesh.DeadlineExceeded]


def test_a_batch_goes_on_at_another_peer_over_few_connections(peer, job, request):
    other = EchoPeer()
    request.addfinalizer(other.stop)
    peer.others, other.jobs = [other.address], peer.jobs
    job.mesh.status()
    has_begun = threading.Event()
    peer.before = lambda _, context: has_begun.set() or peer._until_dropped(context)

    def prompts():
        yield from numbers(100)
        assert has_begun.wait(60)
        peer.stop()

    assert texts(job.generate_many(prompts())) == numbers(100)
    assert job.mesh.address == other.address and len(job.mesh._former_connections) < 20


def test_a_request_may_end_just_as_the_caller_begins_to_wait(job, monkeypatch):
    class Preempted(batch.Future):
        def set_running_or_notify_cancel(self):
            time.sleep(0.2)  # the loop's thread goes on
            return super().set_running_or_notify_cancel()

    monkeypatch.setattr(batch, "Future", Preempted)
    assert texts(job.generate_many(numbers(3))) == numbers(3)


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main(), debug=True)], ids=["trio", "asyncio"])
def test_the_async_form_takes_plain_and_async_iterables(peer, run):
    async def prompts():
        for prompt in numbers(20):
            yield prompt

    async def main():
        job = await aio.submit("a/b", peer=peer.address)
        for given in (numbers(20), prompts()):
            assert [result.text async for result in job.generate_many(given)] == numbers(20)
        assert await job.embed(numbers(200)) == [[number] for number in range(200)]

    run(main)


def test_streams_take_no_thread_each(peer):
    peer.before = lambda _, context: peer._until_dropped(context)

    async def main():
        job = await aio.submit("a/b", peer=peer.address)
        before = threading.active_count()
        readers = asyncio.gather(*(job.generate("x") for _ in range(100)))
        await asyncio.sleep(0)
        more = threading.active_count() - before
        readers.cancel()
        await asyncio.wait([readers])
        return more, readers.exception()

    assert asyncio.run(main())[0] < 20  # the fake peer has eight


def test_a_forked_process_still_gets_answers(peer):
    program = f"""if True:
        import os, mesh
        def ask():
            with mesh.connect({peer.address!r}) as client:
                print(*(result.text for result in client.submit("a/b").generate_many(["a", "b"])), flush=True)
        ask()
        if os.fork() == 0:
            ask()
            os._exit(0)
        os.wait()
    """
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "a b\n" * 2


def test_a_terminal_gets_a_progress_bar_and_a_pipe_keeps_its_output(job, monkeypatch, capsys):
    list(job.generate_many(numbers(3)))
    assert capsys.readouterr() == ("", "")
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", terminal)
    for result in job.generate_many(numbers(3)):
        print(result.text)
    assert "3/3" in terminal.getvalue() and capsys.readouterr().out == "0\n1\n2\n"


def test_a_long_list_is_embedded_in_parts(peer, job):
    assert job.embed(numbers(2049)) == [[number] for number in range(2049)]
    assert job.rerank("x", numbers(300)) == list(range(300))
    assert max(len(request.inputs.items) for request in peer.generated) == 128


def test_large_inputs_get_parts_of_their_own(peer, job):
    assert job.embed(f"{number}{' ' * 2**20}" for number in range(9)) == [[number] for number in range(9)]


@pytest.mark.parametrize(("text", "message"), [("", "^input 300 is empty"), ("long", "^input 300: it is too long")])
def test_a_bad_input_is_named_by_its_place_in_the_whole_list(job, text, message):
    with pytest.raises(mesh.RequestError, match=message):
        job.embed([*numbers(300), text])


def test_single_calls_wait_for_room_at_a_busy_peer(request):
    attempts = itertools.count()

    class BusyPeer(EchoPeer):
        def before(self, request, context):
            if next(attempts) % 3 < 2 or request.text == "never":
                abort(context, mesh.PeerBusy("later"))

        def Tokenize(self, request, context):
            self.before(request, context)
            return pb.Tokenized(token_ids=[7])

    request.addfinalizer((peer := BusyPeer()).stop)
    job = mesh.submit("a/b", peer=peer.address)
    assert (job.tokenize("x"), job.generate("x").text) == ([7], "x")
    with pytest.raises(mesh.PeerBusy):
        job.generate("never", idle_timeout_s=1)


def test_mistakes_point_to_the_call_that_was_meant(peer, job):
    chat = [{"role": "user", "content": "x"}]
    for prompts in (["a", "b"], [chat, chat], [[1], [2]], iter(["a"])):
        with pytest.raises(mesh.RequestError, match="generate_many"):
            job.generate(prompts)
    with pytest.raises(mesh.RequestError, match="for each"):
        job.tokenize(["a", "b"])
    for prompts in ("one", 5, chat[0]):
        with pytest.raises(mesh.RequestError, match="`generate` takes one prompt"):
            job.generate_many(prompts)
    with pytest.raises(mesh.RequestError, match="did you mean 'max_tokens'"):
        job.generate_many(["a"], max_tokns=1)
    for arguments in ([object()], [print, 1]):
        with pytest.raises(mesh.RequestError, match=r"use tasks \(`mesh.task`"):
            mesh.submit(*arguments, peer=peer.address)
    assert not peer.generated
