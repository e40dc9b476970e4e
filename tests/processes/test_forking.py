"""A child that is forked off the fork server is to its daemon what a new interpreter would be."""

import contextlib
import errno
import itertools
import os
import signal
import subprocess
import sys
import time
from functools import partial

import msgpack
import psutil
import pytest
import trio

from mesh.processes import fork_server, forking
from mesh.processes.forking import ForkServer
from mesh.processes.interpreter import python_module

CHILD = """
import os, sys, time
match sys.argv[1:]:
    case ["say", *words]:
        print(__name__, *words)
        print("aside", file=sys.stderr)
        sys.exit(3)
    case ["echo"]:
        os.write(1, os.read(0, 100))
    case ["fail"]:
        raise KeyError("no such thing")
    case ["wait"]:
        print(os.getpid(), flush=True)
        sys.stdin.read()
    case ["leave"]:
        import subprocess
        print(subprocess.Popen(["sleep", "600"], start_new_session=True).pid, flush=True)
        sys.stdin.read()
    case ["start", session]:
        import subprocess
        print(subprocess.Popen(["sleep", "600"], start_new_session=session == "own").pid, flush=True)
        sys.stdin.read()
    case ["sleep", *paths]:
        for path in paths:
            os.write(os.open(path, os.O_WRONLY), b"%d" % os.getpid())
        time.sleep(60)
"""
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.fixture(autouse=True)
def _child(tmp_path, monkeypatch):
    (tmp_path / "isthmus_child.py").write_text(CHILD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def child(*arguments):
    return python_module("isthmus_child", *arguments)


def wait_until_ended(processes):
    """The kernel kills them when their parent has ended, and they may take a moment to die of it."""
    deadline = time.monotonic() + 10
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline, process
                time.sleep(0.02)


@pytest.fixture(params=["forked", "a new interpreter"])
async def server(request, monkeypatch):
    if request.param != "forked":
        monkeypatch.setattr(forking, "FORKS", False)
    elif not forking.FORKS:
        pytest.skip("nothing is forked on this system")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            yield server


async def test_a_child_has_its_own_arguments_streams_and_exit_code(server):
    done = await server.run_process(child("say", "a word", "-x"))
    assert (done.returncode, done.stdout) == (3, b"__main__ a word -x\n")
    process = await server.open_process(child("echo"), **PIPES)
    await process.stdin.send_all(b"there and back")
    assert await process.stdout.receive_some(100) == b"there and back"
    assert await process.wait() == 0


async def test_an_exception_is_told_on_standard_error(server):
    process = await server.open_process(child("fail"), **PIPES)
    told = b"".join([data async for data in process.stderr])
    assert await process.wait() == 1
    assert told.splitlines()[-1] == b"KeyError: 'no such thing'"


async def test_a_signal_is_a_negative_return_code(server):
    process = await server.open_process(child("wait"), **PIPES)
    assert int(await process.stdout.receive_some(100)) == process.pid
    process.kill()
    assert await process.wait() == process.returncode == -signal.SIGKILL
    process.kill()  # of no effect on whoever has the number now


async def test_a_cancelled_run_leaves_no_process(server, tmp_path):
    (told := tmp_path / "pid").touch()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run_process, child("sleep", str(told)))
        while not (pid := told.read_text()):
            await trio.sleep(0.01)
        process = psutil.Process(int(pid))
        nursery.cancel_scope.cancel()
    await trio.to_thread.run_sync(wait_until_ended, [process])  # its start may not have been reported yet


async def test_the_next_child_after_the_fork_server_died_has_another_one():
    async with ForkServer.open() as server:
        first = await server.open_process(child("wait"), **PIPES)
        parent = psutil.Process(first.pid).parent()
        parent.kill()
        assert await first.wait() == -signal.SIGKILL
        second = await server.open_process(child("wait"), **PIPES)
        assert psutil.Process(second.pid).parent().pid not in (parent.pid, os.getpid())
    assert second.returncode == -signal.SIGKILL


async def test_a_released_fork_server_ends_only_without_children_and_comes_back(monkeypatch, tmp_path):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("colorsys",))
    (tmp_path / "isthmus_child.py").write_text("import sys\nprint(len(sys.stdin.read()))\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            process = await server.open_process(child(), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=None)
            servers = psutil.Process(process.pid).parents()[:2]
            server.release()
            assert (await server.run_process(child())).stdout == b"0\n"
            await process.stdin.aclose()
            assert await process.wait() == 0
            server.release()
            await trio.to_thread.run_sync(wait_until_ended, servers)
            assert (await server.run_process(child())).stdout == b"0\n"


async def test_a_child_that_was_just_killed_does_not_keep_a_released_fork_server(tmp_path):
    (tmp_path / "isthmus_child.py").write_text("import sys\nsys.stdin.read()\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            process = await server.open_process(child(), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=None)
            parent = psutil.Process(process.pid).parent()
            process.kill()
            server.release()
            await trio.to_thread.run_sync(wait_until_ended, [parent])
            assert await process.wait() == -signal.SIGKILL
            await process.stdin.aclose()


async def test_a_subprocess_ends_with_the_child_that_started_it_or_with_the_server():
    async with ForkServer.open() as server:
        processes = [await server.open_process(child("leave"), **PIPES) for _ in range(2)]
        first, second = [psutil.Process(int(await each.stdout.receive_some(100))) for each in processes]
        processes[0].kill()
        await trio.to_thread.run_sync(wait_until_ended, [first])
        assert second.status() != psutil.STATUS_ZOMBIE
    wait_until_ended([second])


def test_nothing_outlives_a_killed_daemon():
    daemon = """
import subprocess, trio
from mesh.processes.interpreter import python_module
from mesh.processes.forking import ForkServer
async def main():
    async with ForkServer.open() as server:
        process = await server.open_process(python_module("isthmus_child", "leave"), stdin=-1, stdout=-1, stderr=None)
        print((await process.stdout.receive_some(100)).decode(), flush=True)
        await trio.sleep_forever()
trio.run(main)
"""
    with subprocess.Popen([sys.executable, "-c", daemon], stdout=subprocess.PIPE, text=True) as process:
        left = psutil.Process(int(process.stdout.readline()))
        family = [left, *left.parents()[:2]]
        process.kill()
    wait_until_ended(family)


async def test_what_was_imported_before_is_not_imported_by_the_first_child(monkeypatch, tmp_path):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_slow",))
    (tmp_path / "isthmus_slow.py").write_text("import os\nMADE_BY = os.getpid()\n")
    (tmp_path / "isthmus_child.py").write_text("import isthmus_slow, os\nprint(isthmus_slow.MADE_BY, os.getppid())\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            await server.preload("isthmus_child")
            made_by, parent = (await server.run_process(child())).stdout.split()
            assert made_by == parent


@pytest.mark.parametrize(("wait", "is_forked"), [("pass", True), ("time.sleep(600)", False)], ids=["slow", "hung"])
async def test_only_a_hung_import_gives_way_to_a_new_interpreter(monkeypatch, tmp_path, wait, is_forked):
    monkeypatch.setattr(forking, "STUCK_S", 1.0)
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_slow",))
    slow = f"import time\nend = time.monotonic() + 2.5\nwhile time.monotonic() < end: {wait}\n"
    (tmp_path / "isthmus_slow.py").write_text(slow)
    (tmp_path / "isthmus_child.py").write_text("import sys\nsys.exit('isthmus_slow' in sys.modules)\n")
    with trio.fail_after(60):
        async with ForkServer.open() as server:
            assert (await server.run_process(child())).returncode == is_forked


async def test_while_it_imports_for_one_child_another_is_forked_at_once(monkeypatch, tmp_path):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_slow",))
    slow = "import pathlib, time\nwhile not pathlib.Path(__file__).with_name('go').exists(): time.sleep(0.01)\n"
    (tmp_path / "isthmus_slow.py").write_text(slow)
    (tmp_path / "isthmus_quick.py").write_text("print('here')\n")
    done = []
    with trio.fail_after(30):
        async with ForkServer.open() as server, trio.open_nursery() as nursery:

            async def wait():
                done.append((await server.run_process(child("say", "late"))).stdout)

            nursery.start_soon(wait)
            for _ in range(2):
                assert (await server.run_process(python_module("isthmus_quick"))).stdout == b"here\n"
            assert not done
            (tmp_path / "go").touch()
    assert done == [b"__main__ late\n"]


async def test_children_that_waited_for_imports_hold_no_output_of_each_other_open(monkeypatch, tmp_path):
    """Whoever reads the output of one would not see its end as long as the others live."""
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_first",))
    monkeypatch.setitem(forking.IMPORTS, "isthmus_other", ("isthmus_second",))
    (tmp_path / "isthmus_first.py").write_text("import time\ntime.sleep(0.5)\n")
    (tmp_path / "isthmus_second.py").write_text("")
    (tmp_path / "isthmus_other.py").write_text("print('other')\n")
    said = {}
    with trio.fail_after(30):
        async with ForkServer.open() as server, trio.open_nursery() as nursery:

            async def say(word, command):
                said[word] = (await server.run_process(command)).stdout

            async def stay():
                process = await server.open_process(child("wait"), **PIPES)
                assert await process.stdout.receive_some(100)
                await trio.sleep_forever()

            for wait in (
                stay,
                partial(say, "other", python_module("isthmus_other")),
                partial(say, "a", child("say", "a")),
            ):
                nursery.start_soon(wait)
                await trio.sleep(0.01)  # they are asked for in this order
            while len(said) < 2:
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert said == {"other": b"other\n", "a": b"__main__ a\n"}


async def test_nothing_is_left_of_an_import_when_the_daemon_ends(monkeypatch, tmp_path):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_slow",))
    tell = "import os, pathlib, time\npathlib.Path(__file__).with_name('pid').write_text(str(os.getpid()))\n"
    (tmp_path / "isthmus_slow.py").write_text(tell + "time.sleep(60)\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            await server.preload("isthmus_child")
            while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
                await trio.sleep(0.01)
            importing = psutil.Process(int((tmp_path / "pid").read_text()))
    wait_until_ended([importing])


async def test_a_module_that_kills_the_fork_server_when_it_is_imported_is_left_to_the_child(monkeypatch, tmp_path):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_child", ("isthmus_deadly",))
    (tmp_path / "isthmus_deadly.py").write_text("import os\nos._exit(1)\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            assert (await server.run_process(child("say", "alive"))).stdout == b"__main__ alive\n"


@pytest.mark.parametrize("call", ["os.fork", "pidfds.pidfd_open"])
async def test_the_other_children_live_on_where_the_system_lets_no_more_begin(monkeypatch, tmp_path, call):
    monkeypatch.setitem(forking.IMPORTS, "isthmus_other", ("isthmus_full",))
    full = "import os\nfrom mesh.processes import pidfds\n"
    full += f"def full(*_):\n    raise BlockingIOError('no more of them')\n{call} = full\n"
    (tmp_path / "isthmus_full.py").write_text(full)
    (tmp_path / "isthmus_other.py").write_text("print('here')\n")
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            first = await server.open_process(child("echo"), **PIPES)
            assert (await server.run_process(python_module("isthmus_other"))).stdout == b"here\n"
            monkeypatch.setitem(forking.IMPORTS, "isthmus_other", ("isthmus_more",))  # which another fork would import
            assert (await server.run_process(python_module("isthmus_other"))).stdout == b"here\n"
            await first.stdin.send_all(b"still there")
            assert await first.stdout.receive_some(100) == b"still there"


async def test_a_child_that_cannot_have_all_its_pipes_leaves_none_open(server, monkeypatch):
    pipe, made = os.pipe, []

    def scarce():
        if len(made) == 2:
            raise OSError(errno.EMFILE, "Too many open files")
        made.append(pipe())
        return made[-1]

    monkeypatch.setattr("os.pipe", scarce)
    with pytest.raises(OSError, match="Too many open files"):
        await server.open_process(child("echo"), **PIPES)
    for descriptor in itertools.chain(*made):
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)


async def test_a_fork_server_that_could_not_be_started_is_started_for_the_next_child(monkeypatch):
    starts, real = [], trio.lowlevel.open_process

    async def open_process(command, **options):
        starts.append(command)
        if len(starts) == 1:
            raise OSError("no more processes")
        return await real(command, **options)

    monkeypatch.setattr("trio.lowlevel.open_process", open_process)
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            parents = []
            for _ in range(2):
                process = await server.open_process(child("wait"), **PIPES)
                parents.append(psutil.Process(int(await process.stdout.receive_some(100))).ppid())
                process.kill()
                await process.wait()
            assert parents[0] == os.getpid() != parents[1]


def test_children_that_end_at_once_are_each_told_once(monkeypatch):
    """The signal for the second one may come while the first one is looked at."""
    server, told, ended = fork_server.ForkServerLoop.__new__(fork_server.ForkServerLoop), [], {7: 0, 8: 9}
    server._daemon, server._successor, server._children, server._is_forking = None, 0, {7, 8}, False

    def waitpid(child, options):
        if child not in ended:
            raise ChildProcessError
        status = ended.pop(child)
        server._reap()
        return child, status

    monkeypatch.setattr(os, "waitpid", waitpid)
    monkeypatch.setattr(fork_server, "end_adopted", lambda known: None)
    monkeypatch.setattr(fork_server, "_send", lambda way, packet: told.append(msgpack.unpackb(packet)))
    server._reap()
    assert sorted(told) == [["ended", 7, 0], ["ended", 8, -9]] and not server._children


def test_the_handler_that_ends_orphans_needs_no_import():
    """The end of a second worker would find the module half imported, and crash the server."""
    code = "import sys; from mesh.processes.orphans import end_adopted; sys.meta_path.clear(); end_adopted(())"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=60).returncode == 0


@pytest.mark.parametrize("session", ["same", "own"])
async def test_a_trainings_subprocess_ends_with_its_killed_worker_without_a_fork_server(monkeypatch, session):
    monkeypatch.setattr(forking, "FORKS", False)
    monkeypatch.setattr(forking, "_TRAINING", "isthmus_child")
    monkeypatch.setattr(forking, "SUBPROCESSES_S", 0.01 if session == "own" else 600)
    listed = set()
    is_running = psutil.Process.is_running
    monkeypatch.setattr(psutil.Process, "is_running", lambda process: listed.add(process.pid) or is_running(process))
    with trio.fail_after(30):
        async with ForkServer.open() as server:
            worker = await server.open_process(child("start", session), **PIPES)
            async with worker.stdin, worker.stdout, worker.stderr:
                started = psutil.Process(int(await worker.stdout.receive_some()))
                while session == "own" and started.pid not in listed:
                    await trio.sleep(0.01)
                worker.kill()
                await worker.wait()
                await trio.to_thread.run_sync(wait_until_ended, [started])
