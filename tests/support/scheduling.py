"""Which of xdist's workers runs which test file.

A file with real daemons keeps several processes busy. Three such files at once leave each site a fifth of one of two
cores, and the product's own deadlines then pass. So one worker in three takes those files, and the others the rest.
"""

from xdist.scheduler import LoadFileScheduling

WITH_DAEMONS = ("tests/e2e/", "tests/nat/", "tests/combinations/", "tests/test_docs.py")
WORKERS_PER_FLEET = 3
#: The files of this folder share their daemons, so one worker runs them all.
SHARED_FLEET = "tests/e2e/shared_fleet/"


def next_file(files, worker):
    """The first of `files` that is of the kind for the worker of that number, or else the last of the other kind."""
    runs_daemons = worker % WORKERS_PER_FLEET == 0
    return next((file for file in files if file.startswith(WITH_DAEMONS) == runs_daemons), files[-1])


class FleetScheduling(LoadFileScheduling):
    """xdist's `--dist loadfile`, in the order of `next_file`."""

    def _split_scope(self, nodeid):
        return SHARED_FLEET if nodeid.startswith(SHARED_FLEET) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node):
        self.workqueue.move_to_end(next_file(list(self.workqueue), self.nodes.index(node)), last=False)
        super()._assign_work_unit(node)
