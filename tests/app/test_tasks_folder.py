"""The folder of tasks is temporary, and others clean up there."""

import trio

from mesh.tasks.daemon.host import LOOK_S
from mesh.tasks.folders import folder_of, remove
from mesh.tasks.messages import TaskEnd
from tests.support.app.task_site import site, value


async def test_tasks_run_again_after_a_cleaner_has_removed_their_folder(tmp_path):
    async with site(tmp_path, lacking="not needed here") as run:
        assert value(await run("alice", abs, -1)) == 1
        remove(folder_of(tmp_path))
        assert value(await run("alice", abs, -2)) == 2


async def test_tasks_alone_fail_while_the_temporary_folder_cannot_be_made_again(tmp_path, monkeypatch):
    (temporary := tmp_path / "scratch" / "tmp").mkdir(parents=True)
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    async with site(tmp_path / "peer", lacking="not needed here") as run:
        remove(temporary.parent)
        temporary.parent.touch()
        await trio.sleep(2 * LOOK_S)
        assert (await run("alice", abs, -1)).end == TaskEnd.DIED
        temporary.parent.unlink()
        assert value(await run("alice", abs, -2)) == 2
    assert not list(temporary.iterdir())
