"""A request for a model takes the memory of idle models only."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from mesh.daemon.jobs.memory import LOWEST, Claim
from mesh.daemon.jobs.quotas import check_jobs
from mesh.daemon.owner.deployment.eviction import evict_when_idle
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.on_demand import OnDemand
from mesh.daemon.trust.guard import user_of
from mesh.errors import DeadlineExceeded, PlanError, QuotaExceeded, RequestError
from mesh.frontend.bodies import read
from mesh.identity.users.quota import Quota
from mesh.identity.users.tokens import LOCAL
from mesh.protocol.job_states import JobState
from mesh.wire.v1 import mesh_pb2

SAM = replace(LOCAL, kind="user", name="sam", role="submit")


def on_demand(nursery, *, keep_alive_s=300, model="gull"):
    service, registry = AsyncMock(), Mock(__contains__=lambda *_: True)
    service.submit.return_value = mesh_pb2.JobStatus(job="new")
    registry.get.return_value.job = OwnedJob("new", model, "auto", {}, "a", is_requested=True)
    directory = ModelDirectory(registry, None, None, dict, models=None, aliases={}, keep_alive_s=keep_alive_s)
    directory.is_outdated = AsyncMock(return_value=False)
    directory.held = AsyncMock(return_value={"gull": "gull"})
    prospects = AsyncMock(loading_elsewhere=set, priorities=dict)
    return OnDemand("a", service, registry, directory, prospects, nursery=nursery), service


async def test_models_load_one_by_one_in_the_order_of_their_first_requests(nursery, autojump_clock):
    async def submit(spec, caller, is_requested):
        assert all(job.is_ready for job in jobs.values()) and spec.model not in jobs
        jobs[spec.model] = job = OwnedJob(spec.model, spec.model, "auto", {}, "a", state=JobState.LOADING)
        job.is_requested = is_requested
        nursery.start_soon(load, job)
        return mesh_pb2.JobStatus(job=job.id)

    async def load(job):
        await trio.sleep(20)
        job.transition(JobState.READY)

    (starter, service), jobs = on_demand(nursery), {}
    service.submit, starter._registry.get = submit, lambda name: SimpleNamespace(job=jobs[name])
    async with trio.open_nursery() as requests:
        for name in "acbcab":
            requests.start_soon(starter.start, name, LOCAL)
            await trio.sleep(1)
    assert list(jobs) == ["a", "c", "b"]


async def test_a_request_gives_up_on_a_model_that_stays_busy(nursery, autojump_clock):
    starter, _ = on_demand(nursery)
    job = starter._registry.get("new").job
    job.state, job.waiting = JobState.LOADING, "job old to finish its answers"
    with pytest.raises(DeadlineExceeded, match="what is busy"):
        await starter.start("gull", LOCAL)
    view = Mock(claims=lambda: [Claim("old", "b", LOWEST)])
    displace = view.peer().displace = AsyncMock(side_effect=RequestError(field="only_idle"))
    with pytest.raises(DeadlineExceeded, match="job old"):
        await evict_when_idle(view, job.lead, ["old"], lambda: None)
    assert {call.args[0].only_idle for call in displace.mock_calls} == {True}


@pytest.mark.parametrize("refusal", [QuotaExceeded, RequestError, PlanError])
async def test_a_request_that_its_turn_cannot_help_is_refused_without_waiting(nursery, autojump_clock, refusal):
    starter, _ = on_demand(nursery)
    starter.loading["other"] = 300
    if refusal is QuotaExceeded:
        starter._registry.check_quota.side_effect = refusal
    elif refusal is RequestError:
        starter._prospects.check.side_effect = refusal
    else:
        starter._prospects.of.side_effect = refusal
    with trio.fail_after(1), pytest.raises(refusal):
        await starter.start("gull", LOCAL, [mesh_pb2.GenerateRequest()])


async def test_a_model_waits_for_one_that_a_request_is_loading_at_another_peer(nursery, autojump_clock):
    async def submit(spec, caller, **how):
        if trio.current_time() < 40:
            raise PlanError("no memory")
        return mesh_pb2.JobStatus(job="new")

    starter, service = on_demand(nursery)
    service.submit = submit
    starter._prospects.loading_elsewhere = lambda: {"other"} if trio.current_time() < 40 else set()
    assert await starter.start("gull", LOCAL) == "new"


async def test_a_keep_alive_of_zero_offers_no_model(nursery):
    assert await on_demand(nursery, keep_alive_s=0)[0].names(LOCAL) == []


async def test_a_guest_is_offered_no_model_and_starts_no_job(nursery):
    starter, guest = on_demand(nursery)[0], replace(SAM, quota=Quota.of_guest())
    assert (await starter.names(SAM), await starter.names(guest)) == (["gull"], [])
    with pytest.raises(QuotaExceeded, match="mesh grant"):
        check_jobs(user_of(guest, "a"), 0)


@pytest.mark.parametrize(("model", "shared"), [("gull.gguf", "new"), ("/private/gull.gguf", "")])
async def test_a_file_that_only_an_administrator_may_name_is_granted_to_nobody(nursery, model, shared):
    starter, _ = on_demand(nursery, model=model)
    await starter.start("gull", LOCAL)
    assert starter.share("gull", SAM) == shared


@pytest.mark.parametrize(("caller", "asked_s", "kept_s"), [(LOCAL, 0, 5), (LOCAL, math.inf, 1e6), (SAM, 9, 300)])
async def test_only_who_may_end_a_job_sets_its_idle_time(nursery, caller, asked_s, kept_s):
    starter, _ = on_demand(nursery)
    starter.keep(await starter.start("gull", LOCAL), caller, asked_s)
    assert starter.loading == {"new": kept_s}


@pytest.mark.parametrize("kind", ["ollama-chat", "ollama-embed"])
def test_ollamas_durations_are_read(kind):
    wanted = {90: 90, "1h30m": 5400, "500ms": 0.5, "1.5m": 90, -1: math.inf, "-1m": math.inf, "soon": None, None: None}
    assert {each: read(kind, json.dumps({"keep_alive": each}).encode())["keep_alive_s"] for each in wanted} == wanted


async def test_a_model_that_needs_the_missing_pytorch_is_not_listed(nursery):
    starter, _ = on_demand(nursery)
    assert await starter.listed(LOCAL) == ["gull"]
    starter._directory.lacking_pytorch = lambda: {"gull"}
    assert (await starter.listed(LOCAL), await starter.names(LOCAL)) == ([], ["gull"])
