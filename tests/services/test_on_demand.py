"""A request for a model takes the memory of idle models only."""

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.services.any_job import JobLocation
from mesh.daemon.services.on_demand import OnDemand
from mesh.errors import DeadlineExceeded
from mesh.identity.users.tokens import LOCAL
from mesh.wire.v1 import mesh_pb2


def on_demand(nursery, *, busy_s, keep_alive_s=300):
    async def describe(*_):
        serving = {"running": int(trio.current_time() < busy_s), "waiting": 0}
        return mesh_pb2.Document(json=json.dumps({"serving": serving}))

    other = JobLocation("old", ("tern",), "", "ready", False, True, True, gives_way=True)
    service, registry, directory = AsyncMock(), Mock(__contains__=lambda *_: True), AsyncMock()
    service.plan.return_value = mesh_pb2.Document(json='{"displaces": ["old"]}')
    service.submit.return_value = mesh_pb2.JobStatus(job="new")
    registry.get.return_value.job = OwnedJob("new", "gull", "auto", {}, "a")
    directory.held.return_value = {"gull": "gull"}
    jobs = SimpleNamespace(known=lambda caller: [other], describe=describe)
    return OnDemand("a", service, registry, jobs, directory, nursery=nursery, keep_alive_s=keep_alive_s), service


async def test_requests_wait_for_a_busy_model_and_then_share_one_job(nursery, autojump_clock):
    starter, service = on_demand(nursery, busy_s=40)
    async with trio.open_nursery() as requests:
        for _ in range(3):
            requests.start_soon(starter.start, "gull", LOCAL, "")
        await trio.sleep(39)
        service.submit.assert_not_called()
    service.submit.assert_called_once()


async def test_a_model_that_stays_busy_is_never_evicted(nursery, autojump_clock):
    starter, service = on_demand(nursery, busy_s=1e9)
    with pytest.raises(DeadlineExceeded, match="what is busy"):
        await starter.start("gull", LOCAL, "")
    service.submit.assert_not_called()


async def test_a_keep_alive_of_zero_offers_no_model(nursery):
    assert await on_demand(nursery, busy_s=0, keep_alive_s=0)[0].names(LOCAL) == []
