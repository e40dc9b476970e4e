"""What others size is computed in helper processes: what one dies of costs its own request, and the daemon nothing."""

import os
import signal
import sys
from contextlib import asynccontextmanager

import psutil
import pytest
import trio
import trio.testing
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import WhitespaceSplit

from mesh.app.helpers import SIZES, HelperCalls, HelperPool
from mesh.common.fair_limiter import working_for
from mesh.daemon.jobs.helpers import Helpers
from mesh.errors import DeadlineExceeded, PeerBusy, RequestError, WorkerError
from mesh.frontend.calls import DecodeBatch, DecodeTokens, OpenTokenizer, PreparePrompt, ReadBody
from mesh.frontend.operations import HelperOperations
from mesh.processes.child import Child
from mesh.processes.pipe_calls import CpuExceeded, PipeCalls
from mesh.wire.v1 import mesh_pb2
from topology import Constraints, Device, ModelSpec, Site, Snapshot, TopologyError, partition

WORDS = 64
MODEL = ModelSpec("toy", 6, 64, 4, 2, 16, 128, WORDS, False, "float32", 256)


@pytest.fixture(name="folder")
def _folder(tmp_path):
    """A model's small files: words w0 .. w63, and a template that obeys what a message tells it to do."""
    tokenizer = Tokenizer(WordLevel({f"w{i}": i for i in range(WORDS)}, unk_token="w0"))
    tokenizer.pre_tokenizer = WhitespaceSplit()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "chat_template.jinja").write_text(
        "{% set word = messages[0].content %}"
        "{% if word == 'loop' %}{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
        "{% elif word == 'grow' %}{{ 'x' * 9999999999 }}"
        "{% else %}{{ word }}{% endif %}"
    )
    return tmp_path


@asynccontextmanager
async def pool(size=1):
    found = HelperPool("tests", size)
    async with trio.open_nursery() as nursery:
        await nursery.start(found.run)
        yield found
        nursery.cancel_scope.cancel()


def prompt(folder, content):
    request = mesh_pb2.GenerateRequest(chat={"messages": [{"role": "user", "content": content}]})
    return PreparePrompt(str(folder), request.SerializeToString(), 100)


async def test_a_process_that_is_being_started_while_the_peer_stops_does_not_stay(monkeypatch, nursery):
    spawn, children, stopping = Child.spawn, [], trio.Event()

    async def slowly(*arguments, **options):
        children.append(await spawn(*arguments, **options))
        with trio.CancelScope(shield=True):  # as in trio's own, whose thread cannot be interrupted
            await stopping.wait()
            await trio.testing.wait_all_tasks_blocked()
        return children[0]

    monkeypatch.setattr(Child, "spawn", slowly)
    calls = PipeCalls(["cat"], "the helper")
    async with trio.open_nursery() as peer:
        await peer.start(calls.run)
        nursery.start_soon(calls.ensure_running)
        while not children:
            await trio.sleep(0.01)
        peer.cancel_scope.cancel()
        stopping.set()
    assert children[0].gone.is_set() and not calls.runs


async def test_an_answer_that_is_too_long_fails_its_call_and_not_the_daemon(monkeypatch, nursery):
    monkeypatch.setattr("mesh.processes.pipe_calls.MAX_MESSAGE_BYTES", 1 << 20)
    calls = PipeCalls(["cat"], "the helper")  # it answers with what it was asked
    await nursery.start(calls.run)
    with pytest.raises(WorkerError, match=r"an answer of more than 1 MiB"):
        await calls.ask({"op": "repeat", "text": "x" * (2 << 20)}, 10.0)
    assert (await calls.ask({"op": "repeat", "ok": 1}, 10.0))["ok"] == 1
    nursery.cancel_scope.cancel()


async def test_what_cannot_be_sent_fails_its_call_and_not_the_daemon():
    async with pool() as helpers:
        with pytest.raises(WorkerError, match="cannot be sent 'PreparePrompt'"):
            await helpers.call(PreparePrompt("", b"", 10**30), 5.0)


async def test_a_helper_that_runs_too_long_or_dies_costs_that_call_alone_and_is_replaced(folder):
    async with pool() as helpers:
        await helpers.call(OpenTokenizer(str(folder)), 30.0)
        with pytest.raises(DeadlineExceeded, match=r"more than 1 s"):
            await helpers.call(prompt(folder, "loop"), 1.0)
        assert (await helpers.call(prompt(folder, "w1 w2"), 30.0))["ok"]["tokens"] == [1, 2]
        (helper,) = helpers._helpers
        pid = (await helper.ensure_running()).process.pid
        answer = await helpers.call(prompt(folder, "grow"), 30.0)
        assert answer["error"] == "request"  # memory has a limit, and reaching it is an error like any other
        assert (await helper.ensure_running()).process.pid == pid
        with pytest.raises(WorkerError, match="killed by SIGKILL"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_kill_soon, helper)
                try:
                    await helpers.call(prompt(folder, "loop"), 30.0)
                except WorkerError as error:
                    killed = error
            raise killed
        assert (await helpers.call(prompt(folder, "w3"), 30.0))["ok"]["tokens"] == [3]


async def test_a_helper_that_is_stopped_is_replaced_long_before_its_time_is_over(folder, monkeypatch):
    monkeypatch.setattr("mesh.processes.liveness.SILENCE_S", 0.1)
    monkeypatch.setattr("mesh.processes.liveness.LOOK_S", 0.1)
    async with pool() as helpers:
        assert (await helpers.call(prompt(folder, "w1"), 30.0))["ok"]["tokens"] == [1]
        (helper,) = helpers._helpers
        os.kill((await helper.ensure_running()).process.pid, signal.SIGSTOP)
        with trio.fail_after(60), pytest.raises(WorkerError, match="killed by SIGKILL"):
            await helpers.call(prompt(folder, "w2"), 3600.0)
        assert (await helpers.call(prompt(folder, "w3"), 30.0))["ok"]["tokens"] == [3]


async def test_a_helper_that_gets_no_processor_time_makes_the_peer_busy_and_the_body_no_worse(monkeypatch, nursery):
    monkeypatch.setattr(ReadBody, "limit_s", 0.1)
    body = b'{"prompt": "x"}'
    async with pool() as prompts, trio.open_nursery() as later:
        helpers = Helpers(HelperCalls({"prompts": prompts}, nursery))
        await helpers.read("completion", body)
        process = psutil.Process((await prompts._helpers[0].ensure_running()).process.pid)

        async def resume():
            await trio.sleep(0.6)
            process.resume()

        process.suspend()
        later.start_soon(resume)
        assert (await helpers.read("completion", body))["requests"]
        monkeypatch.setattr("mesh.app.helpers.BUSY_S", 0.2)
        process.suspend()
        with pytest.raises(PeerBusy, match="machine is busy") as raised:
            await helpers.read("completion", body)
        assert raised.value.retry_after_s == 5


async def test_a_helper_that_cannot_start_makes_the_peer_busy(nursery):
    async def refuse(*arguments, **options):
        raise BlockingIOError("no room for a process")

    prompts = HelperPool("tests", 1, refuse)
    await nursery.start(prompts.run)
    with pytest.raises(PeerBusy, match="no room for a process"):
        await Helpers(HelperCalls({"prompts": prompts}, nursery)).read("completion", b"{}")


async def test_the_processor_time_of_a_call_includes_that_of_the_helpers_children(nursery):
    computes = "import os; os.fork() and os.wait(); parent = os.getppid()\nwhile os.getppid() == parent: pass"
    async with PipeCalls([sys.executable, "-c", computes], "the helper").running() as calls:
        with pytest.raises(CpuExceeded):
            await calls.ask({"op": "compute"}, 60.0, cpu_s=0.1)


async def _kill_soon(helper):
    await trio.sleep(0.1)
    helper.kill()


async def test_a_caller_that_goes_away_leaves_the_helper_to_others(folder):
    async with pool() as helpers:
        await helpers.call(OpenTokenizer(str(folder)), 30.0)
        pid = (await helpers._helpers[0].ensure_running()).process.pid
        with trio.move_on_after(0):
            await helpers.call(prompt(folder, "w1"), 30.0)
        assert (await helpers.call(prompt(folder, "w2"), 30.0))["ok"]["tokens"] == [2]
        assert (await helpers._helpers[0].ensure_running()).process.pid == pid


async def test_a_text_goes_on_where_it_was_after_its_helper_died_and_the_plan_is_the_planners(folder):
    async with pool() as helpers, trio.open_nursery() as nursery:
        offered = Helpers(HelperCalls({"prompts": helpers, "texts": helpers, "plans": helpers}, nursery))
        await offered.open(folder)
        text = offered.text(folder, "j.1", [1, 2])
        assert await text.push([3, 4], ends=False) == ([" w3", " w4"], "", {})
        assert await text.push([5], ends=False) == ([" w5"], "", {})
        await helpers._helpers[0].kill().wait()
        assert await text.push([6, 7], ends=True) == ([" w6", " w7"], "", {})
        device = Device("cpu0", "cpu", "generic", 1 << 30, 1 << 30, {"float32": 1e11}, 1e10)
        snapshot = Snapshot((Site("a", "here", (device,)),), ())
        constraints = Constraints.parse({"context": 128})
        asked = {"strategy": "auto", "previous": None, "origin": "a", "running": []}
        assert await offered.plan(snapshot, MODEL, constraints, **asked) == partition(
            snapshot, MODEL, constraints, origin="a"
        )
        with pytest.raises(TopologyError, match="no feasible plan for toy"):
            await offered.plan(snapshot, MODEL, Constraints.parse({"max_token_latency_ms": 1e-6}), **asked)


async def test_a_tokenizer_that_loads_slowly_holds_up_the_texts_of_its_own_streams_alone(monkeypatch):
    asked = []

    class Pool:
        def __init__(self, kind):
            self.kind = kind

        async def call(self, request, limit_s, inline=False):
            await trio.lowlevel.checkpoint()
            asked.append((self.kind, type(request), near := request.near))
            if isinstance(request, DecodeBatch):
                return {"ok": [{"ok": None} for _ in request.requests]}
            return {"ok": 8.0 if near == "slow" else 0.2} if near != "none" else {"error": "model"}

    async with trio.open_nursery() as nursery:
        calls = HelperCalls({kind: Pool(kind) for kind in SIZES}, nursery)
        for near in ("slow", "quick", "none"):
            for request in (OpenTokenizer(near), DecodeTokens(near, "j.1", 0, [], False)):
                await calls(request)
                await trio.testing.wait_all_tasks_blocked()
    of = {near: {kind for kind, _, other in asked if other == near} - {"prompts"} for near in ("slow", "quick")}
    assert of == {"slow": {"slow texts"}, "quick": {"texts"}}
    assert ("texts", OpenTokenizer, "none") not in asked  # what cannot be loaded is not tried where streams would wait


async def test_texts_of_many_streams_go_to_their_helper_together_and_fail_alone():
    messages, answers = [], {}

    class Pool:
        async def call(self, request, limit_s, inline=False):
            await trio.lowlevel.checkpoint()
            streams = [call.stream for call in request.requests]
            messages.append(streams)
            if "bad" in streams:
                raise WorkerError("it died")
            return {"ok": [{"ok": stream} for stream in streams]}

    async with trio.open_nursery() as nursery:
        calls = HelperCalls({kind: Pool() for kind in SIZES}, nursery)

        async def ask(stream):
            try:
                answers[stream] = (await calls(DecodeTokens("", stream, 0, [], False)))["ok"]
            except WorkerError as error:
                answers[stream] = str(error)

        for stream in ("one", "bad", "two"):
            nursery.start_soon(ask, stream)
    assert answers == {"one": "one", "bad": "it died", "two": "two"}
    assert {*messages[0]} == {"one", "bad", "two"} and sorted(map(len, messages[1:])) == [1, 1, 1]


async def test_one_user_never_has_all_helpers_of_a_kind(folder):
    async with pool(2) as helpers, trio.open_nursery() as nursery:

        async def ask(user, content):
            working_for.set(user)
            return await helpers.call(prompt(folder, content), 60.0)

        for _ in range(3):
            nursery.start_soon(ask, "ada", "loop")
        await trio.testing.wait_all_tasks_blocked(0.1)
        with trio.fail_after(30):
            assert (await ask("bob", "w1"))["ok"]["tokens"] == [1]
        nursery.cancel_scope.cancel()


async def test_what_a_helper_loads_first_does_not_count_against_an_operations_limit(folder):
    async with pool() as helpers:
        # Starting an interpreter takes longer than that, and on a busy machine much longer.
        assert (await helpers.call(prompt(folder, "w1"), 0.01))["ok"]["tokens"] == [1]


async def test_a_helper_that_died_or_was_stopped_for_no_fault_of_the_request_costs_it_a_wait(folder):
    errors = []

    async def call(request):
        if errors:
            raise errors.pop()
        return HelperOperations().answer(request.message())

    helpers = Helpers(call)
    request = mesh_pb2.GenerateRequest(text="w1 w2")
    errors = [WorkerError("killed by SIGKILL")]
    assert (await helpers.prepare(folder, request, 100))["tokens"] == [1, 2]
    errors = [DeadlineExceeded("30 s")]  # that may be the prompt's fault, and the next helper would take as long
    with pytest.raises(RequestError, match="30 s"):
        await helpers.prepare(folder, request, 100)
    text = helpers.text(folder, "j.1", [1])
    errors = [DeadlineExceeded("10 s")]
    assert await text.push([2], ends=False) == ([" w2"], "", {})
    errors = [PeerBusy("late")]
    assert await text.push([2], ends=False) == ([" w2"], "", {})
    errors = [WorkerError("killed"), DeadlineExceeded("10 s")]
    with pytest.raises(RequestError, match="cannot be written: killed"):
        await text.push([3], ends=False)


async def test_a_prompt_that_cannot_fit_is_refused_before_it_is_tokenised(folder):
    seen = []

    async def call(request):
        seen.append(request)
        return HelperOperations().answer(request.message())

    helpers = Helpers(call)
    with pytest.raises(RequestError, match=r"301 characters: the context of this job holds 100 tokens, none longer"):
        await helpers.prepare(folder, mesh_pb2.GenerateRequest(text="x" * 301), 100)
    with pytest.raises(RequestError, match=r"100 tokens: the context of this job holds 100"):
        await helpers.prepare(folder, mesh_pb2.GenerateRequest(text="w1 " * 100), 100)
    assert len((await helpers.prepare(folder, mesh_pb2.GenerateRequest(text="w1 " * 99), 100))["tokens"]) == 99
    before = len(seen)
    with pytest.raises(RequestError, match=r"100 tokens"):
        await helpers.prepare(folder, mesh_pb2.GenerateRequest(tokens={"ids": [1] * 100}), 100)
    assert len(seen) == before  # many numbers are not even sent


def test_a_panic_of_the_tokenizer_is_an_answer(folder, monkeypatch):
    class PanicException(BaseException):  # as pyo3 has it
        pass

    def panic(self, prompt, **options):
        raise PanicException("not a char boundary")

    monkeypatch.setattr("mesh.models.text.tokenizer.Text.encode", panic)
    # Compiling the fixture's template takes 10 GB, and this process has no limit.
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}")
    answer = HelperOperations().answer(prompt(folder, "w1").message())
    assert answer == {"error": "request", "message": "PreparePrompt failed with PanicException: not a char boundary"}


async def test_the_start_of_a_helper_does_not_count_against_the_time_for_a_body(monkeypatch, nursery):
    monkeypatch.setattr(ReadBody, "limit_s", 0.0)
    async with pool() as prompts:
        calls = HelperCalls({"prompts": prompts}, nursery)
        answer = await calls(ReadBody("chat", b"{", ""))
        assert "JSON" in str(answer)


async def test_a_released_helper_ends_quietly_and_the_next_call_starts_another(folder, caplog):
    others = set(psutil.Process().children())
    async with pool() as helpers:
        await helpers.call(OpenTokenizer(str(folder)), 60)
        (first,) = set(psutil.Process().children()) - others
        helpers.release()
        assert "ok" in await helpers.call(OpenTokenizer(str(folder)), 60)
        assert not first.is_running()
    assert not caplog.records


async def test_a_helper_says_what_the_loss_of_a_site_would_do(nursery):
    device = Device("cpu0", "cpu", "generic", 1 << 30, 1 << 30, {"float32": 1e11}, 1e10)
    snapshot = Snapshot((Site("a", "here", (device,)),), ())
    plan = partition(snapshot, MODEL, {"context": 128}).to_dict()
    jobs = [{"job": "j7", "owner": "a", "plan": plan, "strategy": "auto", "constraints": {}}]
    async with pool() as plans:
        helpers = Helpers(HelperCalls({"plans": plans}, nursery))
        assert "j7" in await helpers.losses(snapshot, jobs, ["a"])
        with pytest.raises(RequestError, match="b cannot be lost"):
            await helpers.losses(snapshot, jobs, ["b"])


async def test_a_message_never_overtakes_the_rest_of_one_that_filled_the_pipe():
    heard, parts = bytearray(), [b"a", b"b" * (1 << 20), b"c"]
    child = await Child.spawn(["head", "-c", str(sum(map(len, parts)))], heard.extend, "the helper")
    child.send(parts[0])
    assert not child.unread_bytes
    for part in parts[1:]:
        child.send(part)
    await child.run()
    assert heard == b"".join(parts)
    with pytest.raises(trio.BrokenResourceError):
        child.send(b"d")
