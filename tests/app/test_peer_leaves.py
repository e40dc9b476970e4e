"""How long a peer that is told to stop waits for jobs to move away."""

import math
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from mesh.app.peer import Peer
from mesh.config import load
from mesh.daemon.host.site_load import SiteLoad


@pytest.mark.parametrize(
    ("variables", "moved_s", "left_s"),
    [({}, 100, 15), ({"MESH_MOVE_S": "300"}, 100, 100), ({"MESH_MOVE_S": "300"}, math.inf, 300)],
)
async def test_it_serves_until_jobs_have_moved_for_move_s_at_most(autojump_clock, variables, moved_s, left_s):
    service = SimpleNamespace(load=SiteLoad("a", [], Mock()), drain=AsyncMock(), cache=Mock(), inventory=list)
    service.load.idle = partial(trio.sleep, moved_s)
    gossip, registry = Mock(leave=AsyncMock()), Mock(close=AsyncMock())
    peer = Peer(config=load({}, variables), gossip=gossip, view=None, registry=registry, service=service, proves=None)
    began_s = trio.current_time()
    await peer.leave()
    assert trio.current_time() - began_s == pytest.approx(left_s)
