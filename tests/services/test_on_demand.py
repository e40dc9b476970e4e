"""A request for a model takes the memory of idle models only."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.quotas import check_jobs
from mesh.daemon.services.any_job import JobLocation
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.on_demand import OnDemand
from mesh.daemon.trust.guard import user_of
from mesh.errors import DeadlineExceeded, QuotaExceeded
from mesh.frontend.bodies import read
from mesh.identity.users.quota import GUEST_BYTES, Quota
from mesh.identity.users.tokens import LOCAL
from mesh.wire.v1 import mesh_pb2

SAM = replace(LOCAL, kind="user", name="sam", role="submit")


def on_demand(nursery, *, busy_s, keep_alive_s=300, model="gull"):
    async def describe(*_):
        serving = {"running": int(trio.current_time() < busy_s), "waiting": 0}
        return mesh_pb2.Document(json=json.dumps({"serving": serving}))

    other = JobLocation("old", ("tern",), "", "ready", False, True, True, gives_way=True)
    service, registry = AsyncMock(), Mock(__contains__=lambda *_: True)
    service.plan.return_value = mesh_pb2.Document(json='{"displaces": ["old"]}')
    service.submit.return_value = mesh_pb2.JobStatus(job="new")
    registry.get.return_value.job = OwnedJob("new", model, "auto", {}, "a")
    directory = ModelDirectory(registry, None, None, dict, models=None, aliases={}, keep_alive_s=keep_alive_s)
    directory.held = AsyncMock(return_value={"gull": "gull"})
    jobs = SimpleNamespace(known=lambda caller: [other], describe=describe)
    return OnDemand("a", service, registry, jobs, directory, nursery=nursery), service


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


async def test_a_guest_is_offered_no_model_and_starts_no_job(nursery):
    starter, guest = on_demand(nursery, busy_s=0)[0], replace(SAM, quota=Quota(memory_bytes=GUEST_BYTES))
    assert (await starter.names(SAM), await starter.names(guest)) == (["gull"], [])
    with pytest.raises(QuotaExceeded, match="mesh grant"):
        check_jobs(user_of(guest, "a"), 0)


@pytest.mark.parametrize(("model", "shared"), [("gull.gguf", "new"), ("/private/gull.gguf", "")])
async def test_a_file_that_only_an_administrator_may_name_is_granted_to_nobody(nursery, model, shared):
    starter, _ = on_demand(nursery, busy_s=0, model=model)
    await starter.start("gull", LOCAL, "")
    assert starter.share("gull", SAM) == shared


@pytest.mark.parametrize(("caller", "asked_s", "kept_s"), [(LOCAL, 0, 5), (LOCAL, math.inf, 1e6), (SAM, 9, 300)])
async def test_only_who_may_end_a_job_sets_its_idle_time(nursery, caller, asked_s, kept_s):
    starter, _ = on_demand(nursery, busy_s=0)
    starter.keep(await starter.start("gull", LOCAL, ""), caller, asked_s)
    assert starter.loading == {"new": kept_s}


@pytest.mark.parametrize("kind", ["ollama-chat", "ollama-embed"])
def test_ollamas_durations_are_read(kind):
    wanted = {90: 90, "1h30m": 5400, "500ms": 0.5, "1.5m": 90, -1: math.inf, "-1m": math.inf, "soon": None, None: None}
    assert {each: read(kind, json.dumps({"keep_alive": each}).encode())["keep_alive_s"] for each in wanted} == wanted


async def test_a_model_that_needs_the_missing_pytorch_is_not_listed(nursery):
    starter, _ = on_demand(nursery, busy_s=0)
    assert await starter.listed(LOCAL) == ["gull"]
    starter._directory.lacking_pytorch = lambda: {"gull"}
    assert (await starter.listed(LOCAL), await starter.names(LOCAL)) == ([], ["gull"])
