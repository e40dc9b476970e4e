"""What jobs take by default, and give up again, with the real owners and hosts in virtual time."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import trio

from mesh.daemon.owner.planning.sizing import RESIZE_S
from mesh.errors import PlanError, RequestError
from mesh.protocol.advice import happening
from mesh.wire.v1 import mesh_pb2
from simulations.peers import stand_ins
from simulations.peers.tokens import tokens_of
from simulations.peers.training import ASKED
from simulations.peers.user import MODEL_NAME, Client, SimulatedUser
from simulations.peers.virtual.process import chance_of, deterministic
from simulations.seeds.toy import Scenario

GIB = 1 << 30
#: The model has 7.6 GiB with the least caches, and 8 GiB more with its whole context.
LONGEST = 131_072
SHORT = {"context": 2048}


def play(memory_gib, script):
    """Run `script(simulation, clients)` on a mesh of these sites, while the simulator's checks watch."""
    simulation = Scenario(1, memory_gib, users=0, model=replace(stand_ins.MODEL, context=LONGEST)).simulation()
    done = []

    class Scripted(SimulatedUser):
        async def _run(self):
            await trio.sleep(8)
            chance = chance_of(1, "client")
            clients = {name: Client(simulation.identities, self.process, chance, at=name) for name in memory_gib}
            await script(simulation, clients)
            done.append(True)

    with deterministic(1), simulation.tasks:
        try:
            simulation.restart(list(memory_gib))
            user = Scripted(simulation.identities, "user", next(iter(memory_gib)), chance_of(1, "user"))
            simulation.users.append(user)
            while not done and user.fault is None and simulation.clock.now_s < 900:
                if not simulation.passes(simulation.clock.now_s + 1):
                    break
        finally:
            simulation.close()
    if user.fault is not None:
        raise user.fault
    assert not simulation.wrongs and done


async def ready(client, **constraints):
    job = await client.submit(MODEL_NAME, "auto", constraints)
    await job.wait(300)
    return job


async def plan_of(job):
    return (await job.refresh()).plan


async def answers(job, prompt_tokens, tokens, begun=None):
    """Checks one whole answer. `begun` is set with its first token."""
    prompt, made = [100] * prompt_tokens, []
    async with job.stream(prompt, max_tokens=tokens, ignore_eos=True, idle_timeout_s=120) as stream:
        async for chunk in stream:
            made += chunk.token_ids
            if made and begun is not None:
                begun.set()
    assert made == tokens_of(MODEL_NAME, prompt, tokens)


async def during_an_answer(job, prompt_tokens, tokens, action):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(answers, job, prompt_tokens, tokens, begun := trio.Event())
        await begun.wait()
        return await action()


def test_a_job_takes_the_whole_context_and_says_so():
    async def script(simulation, clients):
        job = await ready(clients["a"])
        plan = await plan_of(job)
        assert (plan.context, plan.concurrency, plan.sites) == (LONGEST, 2, ("a",))
        assert "by default context 131072 (the model's own) and concurrency 2" in plan.why[-1]
        assert "-c context=N" in plan.why[-1]
        await answers(job, 3031, 5)

    play({"a": 48}, script)


@pytest.mark.parametrize("owner", ["a", "b"])
def test_a_later_job_gets_the_memory_and_the_first_one_gets_it_back(owner):
    async def script(simulation, clients):
        first = await ready(clients["a"])
        assert (await plan_of(first)).context == LONGEST
        await trio.sleep(3)
        second = await during_an_answer(first, 30, 200, lambda: ready(clients[owner], **SHORT))
        assert (await plan_of(second)).sites == ("a",)
        smaller = await plan_of(first)
        assert 2048 < smaller.context < LONGEST
        assert smaller.memory_bytes["a/gpu0"] + second.plan.memory_bytes["a/gpu0"] <= 0.8 * 21 * GIB
        with pytest.raises(RequestError, match=rf"holds {smaller.context}; the model allows 131072, but .* no room"):
            await answers(first, 120_000, 1)
        await second.cancel()
        await trio.sleep(RESIZE_S + 20)
        assert (await plan_of(first)).context == LONGEST
        assert not (await first.refresh()).recoveries

    play({"a": 21, "b": 0.1}, script)


def test_a_later_job_waits_for_a_request_that_needs_the_long_context():
    async def script(simulation, clients):
        first = await ready(clients["a"])

        async def submit():
            await ready(clients["a"], **SHORT)
            assert not simulation.sites["a"].registry.get(first.id).rings.lead.serving.live

        await during_an_answer(first, 20_000, 100, submit)
        assert (await plan_of(first)).context == 2048

    play({"a": 16}, script)


@pytest.mark.parametrize("owner", ["a", "b"])
def test_a_job_says_that_it_waits_for_the_memory_of_another(owner):
    async def script(simulation, clients):
        first = await ready(clients["a"])
        await trio.sleep(3)

        async def submit():
            job = await clients[owner].submit(MODEL_NAME, "auto", SHORT)
            await trio.sleep(3)
            status = await job.refresh()
            assert status.state == "loading"
            assert "GiB at a/gpu0, which another job's KV cache holds" in status.waiting_for
            assert happening(status) == f"it waits for {status.waiting_for}"
            await job.wait(300)
            assert not (await job.refresh()).waiting_for

        await during_an_answer(first, 20_000, 800, submit)

    play({"a": 16, "b": 0.1}, script)


def test_what_a_user_asked_for_is_not_given_up():
    async def script(simulation, clients):
        await ready(clients["a"], context=LONGEST)
        with pytest.raises(PlanError, match="memory"):
            await ready(clients["a"], **SHORT)

    play({"a": 21}, script)


def test_jobs_that_are_submitted_at_once_all_start_without_a_recovery():
    async def script(simulation, clients):
        async def one(client):
            job = await ready(client)
            await answers(job, 10, 5)
            assert not (await job.refresh()).recoveries

        async with trio.open_nursery() as nursery:
            for client in clients.values():
                nursery.start_soon(one, client)

    play({"a": 30, "b": 0.1, "c": 0.1}, script)


@pytest.mark.parametrize("how", ["kill", "drain"])
@pytest.mark.parametrize("prompt_tokens", [30, 5000])
@pytest.mark.in_ci(rows=2)
def test_a_job_goes_on_at_a_site_that_has_no_room_for_its_defaults(how, prompt_tokens):
    async def script(simulation, clients):
        job = await ready(clients["a"], sites=["b", "c"])
        assert ((plan := await plan_of(job)).sites, plan.context) == (("b",), LONGEST)

        async def lose():
            site = simulation.sites["b"]
            simulation.after(0, site.kill) if how == "kill" else simulation.after(0, site.drain, True)

        await during_an_answer(job, prompt_tokens, 300, lose)
        await trio.sleep(15)
        plan = await plan_of(job)
        assert plan.sites == ("c",) and plan.context < 16_384

    play({"a": 0.1, "b": 21, "c": 8.3}, script)


def test_a_standby_limits_the_default_and_is_never_given_up_for_it():
    async def script(simulation, clients):
        job = await ready(clients["a"], standbys=1)
        await trio.sleep(20)
        status = await job.refresh()
        assert len(status.standing_by) == 1 and 2048 < status.plan.context < LONGEST
        simulation.after(0, simulation.sites[status.plan.sites[0]].kill)
        await trio.sleep(30)
        status = await job.refresh()
        assert status.state == "ready" and status.standing_by == ("d/gpu0",)

    play({"a": 0.1, "b": 14, "c": 14, "d": 10}, script)


def test_only_the_long_request_fails_when_no_site_is_left_for_it():
    async def script(simulation, clients):
        job = await ready(clients["a"], recovery_timeout=20)

        async def lose():
            simulation.after(0, simulation.sites["b"].kill)

        with pytest.RaisesGroup(pytest.RaisesExc(RequestError, match="holds 12288 after a loss")):
            await during_an_answer(job, 20_000, 300, lose)
        await answers(job, 30, 5)

    play({"a": 0.1, "b": 21, "c": 8}, script)


@pytest.mark.parametrize("stated", [{}, {"context": 65536, "rebalance": False}])
def test_short_requests_are_served_after_a_loss_while_a_long_one_waits_for_the_lost_site(stated):
    async def script(simulation, clients):
        job = await ready(clients["a"], **stated)

        async def outage():
            simulation.after(0, simulation.sites["b"].kill)
            await trio.sleep(15)
            await answers(job, 30, 5)
            status = await job.refresh()
            assert (status.state, status.plan.sites) == ("ready", ("c",)) and status.plan.context < 20_000
            assert not stated or f"texts of up to {status.plan.context} tokens" in status.waiting_for
            simulation.after(0, lambda: simulation.restart(["b"]))

        await during_an_answer(job, 20_000, 300, outage)
        assert (await plan_of(job)).context >= stated.get("context", 20_300)

    play({"a": 0.1, "b": 21, "c": 8}, script)


def test_long_requests_go_to_the_rings_that_still_hold_them():
    async def script(simulation, clients):
        job = await ready(clients["a"], replicas=2)
        await trio.sleep(20)
        (other,) = (await plan_of(job)).replicas[0].ring
        await ready(clients["a"], sites=[other], **SHORT)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(answers, job, 20_000, 5)

    play({"a": 16, "b": 16}, script)


def test_a_training_gets_the_memory():
    async def script(simulation, clients):
        job = await ready(clients["a"])
        asked = json.dumps({**ASKED, "memory_bytes": 8 * GIB})
        started = await clients["a"]._ask("Train", mesh_pb2.TrainSpec(program=b"toy", asked_json=asked), "train")
        await trio.sleep(15)
        assert simulation.floor.rounds.models and started.job
        assert (await plan_of(job)).context < LONGEST

    play({"a": 21}, script)


@pytest.mark.parametrize(("other_gib", "sites"), [(0.1, 1), (8.3, 2)])
def test_a_context_grows_for_a_prompt_beside_a_running_answer_and_stays(other_gib, sites):
    async def script(simulation, clients):
        simulation.after(0, simulation.sites["b"].drain, True)
        await trio.sleep(3)
        job, tokens = await ready(clients["a"]), 5000 if sites == 1 else 20_000
        simulation.after(0, simulation.sites["b"].drain, False)
        await trio.sleep(3)
        assert (job.plan.context, len(job.plan.sites)) == (2048, 1)
        await during_an_answer(job, 30, 300, lambda: answers(job, tokens, 5))
        await trio.sleep(3 * RESIZE_S)
        status = await job.refresh()
        assert status.plan.context > tokens and len(status.plan.sites) == sites and not status.recoveries

    play({"a": 8.3, "b": other_gib}, script)


def test_a_context_grows_for_the_answers_that_fill_it():
    async def script(simulation, clients):
        job = await ready(clients["a"])
        assert job.plan.context == 2048
        await during_an_answer(job, 1530, 530, lambda: answers(job, 1520, 540))
        status = await job.refresh()
        assert status.plan.context > 2048 and not status.recoveries

    play({"a": 8.3}, script)


def test_a_prompt_evicts_a_model_only_while_that_has_no_request():
    async def script(simulation, clients):
        other = await ready(clients["b"], **SHORT)
        await other.cancel(unless_shared=True, keep_alive_s=1000)
        await trio.sleep(3)
        job = await ready(clients["a"])
        with pytest.RaisesGroup(pytest.RaisesExc(RequestError, match="no room")):
            await during_an_answer(other, 30, 1000, lambda: answers(job, 20_000, 5))
        await trio.sleep(3)
        await answers(job, 20_000, 5)
        assert (await other.refresh()).state == "cancelled"

    play({"a": 15, "b": 0.1}, script)


def test_two_jobs_that_want_the_same_memory_both_answer_their_long_prompts():
    async def script(simulation, clients):
        jobs = [await ready(client) for client in clients.values()]
        for job in 2 * jobs:
            await answers(job, 9000, 5)
        async with trio.open_nursery() as nursery:
            for job in jobs:
                nursery.start_soon(answers, job, 11_000, 5)

    play({"a": 15, "b": 0.1}, script)


def test_a_submission_with_a_longer_context_grows_the_job_and_then_limits_it():
    async def script(simulation, clients):
        first = await ready(clients["a"])
        second = await ready(clients["a"], context=5000)
        assert (second.id, second.plan.context, sum(second.plan.spare_bytes.values())) == (first.id, 5000, 0)
        with pytest.raises(RequestError, match=r"holds 5000; the model allows 131072: .*-c context=N"):
            await answers(first, 5000, 1)

    play({"a": 8.3}, script)
