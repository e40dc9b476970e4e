"""A site that its owner needs frees its devices in time, with the real control plane in virtual time."""

import trio

from tests.support.simulations.sites import running


def test_a_site_that_gives_way_ends_the_workers_of_a_job_that_cannot_move_after_two_seconds():
    """The promise is five seconds: noticing the cause takes one, and a busy machine needs over one to end a worker."""
    with running(("a",), gib=12.0) as mesh:
        job, site = mesh.submit(), mesh.sites["a"]
        site.process.call(trio.lowlevel.spawn_system_task, site.peer.give_way, "battery")
        mesh.wait(2.5)
        assert job.state != "ready"
