"""Ctrl-C can come between taking a lock and its block, which then never releases the lock."""

from contextlib import closing

import pytest

from mesh.client.blocking import Mesh
from tests.support.client.fake_peer import FakePeer


@pytest.mark.timeout(30)
def test_a_thread_that_was_interrupted_with_its_connections_locks_can_still_cancel_its_job():
    peer = FakePeer()
    try:
        with closing(Mesh(peer.address)) as client:
            job, connection = client.submit("slow/watch"), client._connection
            connection._opening.acquire()
            connection.transport._lock.acquire()
            job.cancel()
            assert peer.jobs[job.id].state == "cancelled"
    finally:
        peer.stop()
