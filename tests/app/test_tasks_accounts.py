"""Under which accounts users' functions run. The processes are real ones of a site without Landlock, so that what is
refused here is refused to the account.
"""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import cloudpickle
import psutil
import pytest
import trio

from tests.support.app.task_site import GIB, USERS, WAIT_S, kept, site, value
from tests.support.paths import ROOT

UNCONFINED = "this kernel has no Landlock"
# So that a task's process need not import this.
cloudpickle.register_pickle_by_value(sys.modules[__name__])

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give other accounts")


def account():
    """Who a task is, and where its own files lie."""
    return [*os.getresuid(), *os.getresgid()], os.getgroups(), str(Path.cwd())


def refused(private, other, peer):
    """What a task tries against the peer and another user's task."""
    found = []
    for attempt in (
        lambda: list(private.iterdir()),
        lambda: list(other.iterdir()),
        lambda: list(other.parent.iterdir()),
        lambda: list((other.parent / "objects").iterdir()),
        lambda: os.kill(peer, 0),
        lambda: Path(f"/proc/{peer}/environ").read_bytes(),
        lambda: Path("/etc/shadow").read_bytes(),
    ):
        try:
            found.append(attempt())
        except PermissionError, FileNotFoundError:  # others' processes are not to be seen
            pass
    return found


def leave(seconds):
    """Start a process that leaves the task's session and loses its parent. Returns its pid and its account."""
    script = f"sleep {seconds} >/dev/null & echo $!; id -u"
    return list(map(int, subprocess.check_output(["sh", "-c", script], start_new_session=True).split()))


async def end_of(pid):
    """Wait until a process has ended, or only its parent has to be told."""
    with trio.fail_after(WAIT_S), suppress(psutil.NoSuchProcess):
        while psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
            await trio.sleep(0.01)


@as_root
async def test_each_process_has_an_account_that_may_do_nothing_and_leaves_nothing(tmp_path):
    (tmp_path / "key.pem").write_text("private")
    async with site(tmp_path, lacking=UNCONFINED) as run:
        (numbers, groups, folder), (others, _, other) = [value(await run(user, account)) for user in USERS]
        assert len(set(numbers)) == len(set(others)) == 1 and len({0, numbers[0], others[0]}) == 3
        assert groups == []
        assert value(await run("alice", refused, tmp_path, Path(other), os.getpid())) == []

        status = value(await run("alice", Path("/proc/self/status").read_text))
        assert "CapEff:\t0000000000000000" in status and "NoNewPrivs:\t1" in status

        result = kept(await run("alice", bytes, 100_000))
        where = value(await run("alice", lambda data: (len(data), os.getuid()), result, memory_bytes=2 * GIB))
        assert where[0] == 100_000 and where[1] != numbers[0]  # other needs take another process

        left, uid = value(await run("alice", leave, 600))
        assert uid == numbers[0]
        assert value(await run("alice", abs, -1)) == 1
        await end_of(left)
    assert not Path(folder).exists()  # noqa: ASYNC240 - nothing else runs


@as_root
async def test_where_other_accounts_cannot_read_what_tasks_need_the_peers_own_runs_them(tmp_path, caplog):
    data = tmp_path / "data"
    data.mkdir(mode=0o700)
    (data / "scans.txt").write_text("one")
    async with site(tmp_path / "peer", lacking=UNCONFINED, task_data=data) as run:
        for user in USERS:
            assert value(await run(user, lambda: (os.getuid(), (data / "scans.txt").read_text()))) == (0, "one")
        await end_of(value(await run("alice", leave, 600))[0])
    (line,) = [record.getMessage() for record in caplog.records if "keep" in record.getMessage()]
    assert line == f"tasks keep this peer's account: others cannot read {data}, which `chmod -R o+rX` would change"


async def ordinary(folder):
    """A site whose peer is not root."""
    async with site(folder / "peer", lacking=UNCONFINED) as run:
        return [value(await run(user, account))[0] for user in USERS]


_ORDINARY = """
import json, os, sys
from pathlib import Path
import trio
from mesh.processes import accounts, sandbox
folder, root = map(Path, sys.argv[1:])
accounts.take(folder, [*sandbox.of_python(), root])
sys.path.append(str(root))
from tests.app.test_tasks_accounts import ordinary
print(json.dumps([os.getuid(), *trio.run(ordinary, folder)]))
"""


@as_root
def test_a_peer_that_is_not_root_runs_tasks_under_its_own_account(tmp_path):
    command = [sys.executable, "-c", _ORDINARY, str(tmp_path), str(ROOT)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert ended.returncode == 0, ended.stderr
    own, *found = json.loads(ended.stdout)
    assert own > 0 and found == [[own] * 6] * 2
