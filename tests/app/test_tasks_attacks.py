"""What a stranger's function may try against the site that runs it. The processes are real ones, and confined."""

import ctypes
import os
import resource
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

import cloudpickle
import msgpack
import psutil
import pytest

from mesh.processes import sandbox
from mesh.tasks import folders
from mesh.tasks.daemon import host
from mesh.tasks.messages import OUTPUT_BYTES, TaskEnd
from tests.support.app.task_site import site, value

# So that a task's process need not import this.
cloudpickle.register_pickle_by_value(sys.modules[__name__])

pytestmark = pytest.mark.skipif(bool(sandbox.lacking(Path("/nowhere"))), reason="tasks cannot be confined here")


def call(number):
    return msgpack.packb({"call": [number, "/mesh.wire.v1.Mesh/Status", b"", None]})


#: What a function may write to its daemon in place of an outcome, and what is said of it.
NONSENSE = {
    "a call twice": (call(1) * 2, b"it began call 1 twice"),
    "hundreds of calls": (b"".join(map(call, range(300))), b"more than 256 calls at a time"),
    "a result without a digest": (msgpack.packb([[1, "kept", b"", 0, 0.0, b""]]), b"outcomes of tasks that are none"),
    "lists of 56 times their size": (msgpack.packb([[[]] * 60] * 60), b"more than outcomes of tasks"),
    "more than it may print": (
        msgpack.packb([[1, "value", b"", 0, 0.0, bytes(OUTPUT_BYTES + 1)]]),
        b"outcomes of tasks that are none",
    ),
    "a text": (msgpack.packb("x"), b"outcomes of tasks that are none"),
}


def tell(data):
    """Write to the daemon, as only the process itself should."""
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(path.readlink()).startswith("pipe:"):
                os.write(int(path.name), data)
    time.sleep(60)


def bury():
    """Make folders in each other, too many for a recursion."""
    for _ in range(1100):
        Path("d").mkdir()
        os.chdir("d")


def vanish():
    """End, but leave a process that holds the way to the daemon open."""
    if os.fork():
        os._exit(0)
    time.sleep(60)


def disturb(peer, file):
    """What succeeds of all that would disturb others."""
    libc = ctypes.CDLL(None, use_errno=True)

    def system_call(*arguments):
        if libc.syscall(*arguments) < 0:
            raise OSError(ctypes.get_errno(), "")

    def change():
        file.chmod(0o666)
        os.utime(file, (1, 1))
        if file.stat().st_mode & 0o777 == 0o600 and file.stat().st_mtime > 1:
            raise PermissionError

    shmget, clone, new_user = (29, 56, 0x10000000) if os.uname().machine == "x86_64" else (194, 220, 0x10000000)
    found = []
    for name, attempt in {
        "shared memory that stays": lambda: system_call(shmget, 0, 4096, 0o1600),
        "a user namespace": lambda: system_call(clone, new_user | 17, 0, 0, 0, 0),
        "others' cores": lambda: os.sched_setaffinity(0, range(64)),
        "the peer's cores": lambda: os.sched_setaffinity(peer, {0}),
        "the peer's priority": lambda: os.setpriority(os.PRIO_PROCESS, peer, 19),
        "the account's priority": lambda: os.setpriority(os.PRIO_USER, 0, 19),
        "the peer's limits": lambda: resource.prlimit(peer, resource.RLIMIT_NOFILE, (64, 64)),
        "a signal": lambda: os.kill(peer, 0),
        "a socket": lambda: socket.socket(socket.AF_UNIX),
        "others' files": change,
    }.items():
        with suppress(OSError):
            attempt()
            found.append(name)
    return found


def processes_in(folder):
    """The processes of this machine that lie in a site's folder for tasks."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if folder in Path(process.cwd()).parents:
                found.append(process)
    return found


async def test_what_a_task_tells_its_peer_costs_its_own_process_alone(tmp_path):
    async with site(tmp_path) as run:
        for name, (data, why) in NONSENSE.items():
            outcome = await run("alice", tell, data)
            assert outcome.end == TaskEnd.DIED and why in outcome.data, (name, outcome)
            assert value(await run("bob", len, "abc")) == 3


async def test_a_task_that_goes_leaves_neither_folders_nor_processes(tmp_path):
    async with site(tmp_path) as run:
        assert value(await run("alice", bury)) is None
        folder = Path(value(await run("bob", os.getcwd))).parent
        assert (await run("bob", vanish)).end == TaskEnd.DIED
        assert value(await run("bob", len, "abc")) == 3
        assert len(processes_in(folder)) == 2
    assert processes_in(folder) == []
    assert not folder.exists()


def fill():
    """Write many files."""
    for number in range(20):
        Path(str(number)).write_bytes(bytes(1 << 20))
    time.sleep(60)


@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="all sessions share the processor here")
async def test_jobs_that_serve_go_before_tasks_at_the_processor(tmp_path):
    async with site(tmp_path) as run:
        assert value(await run("alice", Path("/proc/self/autogroup").read_text)).split()[-1] == "10"


async def test_a_task_that_fills_the_disk_ends(tmp_path, monkeypatch):
    left = iter([32 << 20])  # at the start
    monkeypatch.setattr(folders, "free_bytes", lambda folder: next(left, 0))
    monkeypatch.setattr(host, "free_bytes", lambda folder: next(left, 0))
    async with site(tmp_path) as run:
        assert value(await run("bob", len, "abc")) == 3
        outcome = await run("alice", fill)
        assert outcome.end == TaskEnd.ERROR and b"the task has filled the disk of its site" in outcome.data
        assert value(await run("bob", len, "abc")) == 3


@pytest.mark.parametrize("shared", [False, True], ids=["own account", "the peer's account"])
async def test_a_task_cannot_disturb_others(tmp_path, shared):
    file, data = tmp_path / "file", tmp_path / "data"
    file.write_text("private")
    file.chmod(0o600)
    data.mkdir(mode=0o700 if shared else 0o755)  # what others cannot read keeps tasks under root's account
    async with site(tmp_path / "peer", task_data=data) as run:
        assert value(await run("alice", disturb, os.getpid(), file)) == []
