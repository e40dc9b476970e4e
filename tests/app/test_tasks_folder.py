"""The folder of tasks is temporary, and others clean up there."""

import trio
from task_site import site, value

from mesh.tasks.daemon.host import LOOK_S
from mesh.tasks.folders import folder_of, remove
from mesh.tasks.messages import TaskEnd


async def test_tasks_run_again_after_a_cleaner_has_removed_their_folder(tmp_path):
    async with site(tmp_path, lacking="not needed here") as run:
        assert value(await run("alice", abs, -1)) == 1
        remove(folder_of(tmp_path))
        await trio.sleep(2 * LOOK_S)
        outcome = await run("alice", abs, -2)
        if outcome.end == TaskEnd.DIED:  # its process was being ended, and a client would try again
            outcome = await run("alice", abs, -2)
        assert value(outcome) == 2
