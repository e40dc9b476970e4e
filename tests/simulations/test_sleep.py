"""Sleep and wake with the real control plane in virtual time: a hub without memory, a PC, and a priced machine."""

import json
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from hashlib import sha256

import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.power.budget import LEASE_S
from mesh.daemon.power.life import DAY_S
from mesh.daemon.power.machine import CommandResult
from mesh.daemon.power.records import SiteRecords
from mesh.errors import NotAllowed, PlanError, QuotaExceeded, RequestError
from mesh.identity.users.quota import Quota
from mesh.protocol.values import JobStatus
from mesh.tasks.client.runner import Runner
from mesh.tasks.client.work import Work
from mesh.tasks.messages import TaskEnd, pack
from mesh.wire.v1 import mesh_pb2
from simulations.peers import tasks, training
from simulations.peers.power import FAILED, HUNG, REFUSED, SleepingMachine
from simulations.peers.tokens import tokens_of
from simulations.peers.virtual.process import deterministic
from simulations.peers.weights.world import WeightsSetup
from simulations.seeds.toy import with_sleepers
from tests.support.simulations.sites import Sites

IDLE_S = 30.0
PC, CLOUD = SleepingMachine(0.0, IDLE_S, 5.0), SleepingMachine(3.6, IDLE_S, 10.0)
#: The model needs 9 GiB.
WHOLE, HALF, NOTHING = 12.0, 6.0, 0.01


class SleepingSites(Sites):
    def __init__(self, memory_gib, **scenario):
        super().__init__(memory_gib, **scenario)
        self.switches = self.simulation.switches

    def until(self, condition, within_s=200):
        super().until(condition, within_s)

    def wait(self, seconds):
        self.simulation.needed_s = self.simulation.clock.now_s + seconds  # these tests say when sites have to sleep
        super().wait(seconds)

    @property
    def on(self):
        return set(self.switches.on_since)

    def all_asleep(self):
        self.until(lambda: not self.on, int(2 * IDLE_S + 30))
        self.wait(3)

    def row(self, site, at="a"):
        return next(row for row in self.ask(at, lambda client: client.status())["sites"] if row["site"] == site)

    def problems(self):
        return self.ask("a", lambda client: client.status())["problems"]

    def long_answer(self, job, tokens, meanwhile):
        """Stream an answer, and call `meanwhile` after its first token."""

        async def stream(client):
            found = []
            async with (await client.job(job.id)).stream([20, 21], max_tokens=tokens, ignore_eos=True) as chunks:
                async for chunk in chunks:
                    if not found:
                        self.simulation.after(0.0, meanwhile)
                    found += chunk.token_ids
            return found

        return self.ask("a", stream) == tokens_of("toy", [20, 21], tokens)


@contextmanager
def sleeping(gib=WHOLE, *, budget=100.0, others=None, machines=None, settings=None, asleep=True, **scenario):
    machines = machines or {"pc": PC, "cloud": CLOUD}
    memory_gib = {"a": NOTHING, **dict.fromkeys(machines, gib), **(others or {})}
    with deterministic(1):
        mesh = SleepingSites(memory_gib, sleepers=machines, budget_per_day=budget, **scenario)
        with mesh.simulation.tasks:
            try:
                for name, own in (settings or {}).items():
                    mesh.sites[name].settings |= own
                mesh.start(memory_gib)
                mesh.wait(6)
                if asleep:
                    mesh.all_asleep()
                yield mesh
            finally:
                mesh.simulation.close()


async def submit_and_wait(client):
    await (await client.submit("toy")).wait()


async def ready(job, client):
    return await (await (await client.job(job.id)).wait(5)).refresh()


def test_a_model_wakes_the_cheapest_site_sleeps_with_it_and_a_request_wakes_both_again():
    with sleeping() as mesh:
        row = mesh.row("pc")
        assert (row["state"], row["power"]["waker"], len(row["devices"])) == ("asleep", "a", 1)
        assert mesh.problems() == []
        plan = mesh.ask("a", lambda client: client.plan("toy"))
        assert (plan.sites, plan.why[0], mesh.on) == (("pc",), "it would wait for pc to wake", set())
        job = mesh.submit()
        assert mesh.on == {"pc"} and mesh.answers("a", job)
        mesh.all_asleep()
        mesh.wait(700)  # longer than a job waits for a lost site
        assert (job.condition, job.recovery_log.losses, job.overdue, mesh.on) == ("asleep", 0, None, set())
        waited = mesh.ask("a", partial(ready, job))
        assert (waited.state, waited.condition, mesh.on) == ("ready", "asleep", set())
        assert 5 < mesh.row("pc")["power"]["wake_s"] < 10
        assert mesh.answers("a", job) and mesh.switches.wakes == {"pc": 2}


def test_a_job_wakes_no_site_to_restore_its_survival_goal():
    with sleeping(machines={"pc": PC}, others={"a": WHOLE, "b": WHOLE}) as mesh:
        job = mesh.submit({"survive": "site", "max_pause_s": 5})
        mesh.until(lambda: job.survival and job.survival.goal_met)
        mesh.stop("b")
        mesh.wait(40)
        assert job.is_ready and job.survival.goal_met is False and not mesh.switches.wakes


def test_a_larger_model_wakes_both_and_the_quick_one_waits_for_the_slow_one():
    slow = SleepingMachine(3.6, IDLE_S, 3 * IDLE_S)
    with sleeping(HALF, machines={"pc": PC, "cloud": slow}) as mesh:
        job = mesh.submit()
        assert set(job.plan.sites) == {"pc", "cloud"} and mesh.switches.wakes == {"pc": 1, "cloud": 1}
        mesh.all_asleep()
        assert mesh.row("a")["power"]["spent"] == pytest.approx(mesh.switches.cost(woken=True), abs=0.02)


def test_two_sites_that_had_no_path_when_they_were_last_seen_are_woken_together(monkeypatch):
    note = SiteRecords._note

    def note_without_path(records, site, former):
        note(records, site, former)
        links = records.get(site).links
        links[:] = [each if "a" in (each.source, each.target) else replace(each, reachable=False) for each in links]

    monkeypatch.setattr(SiteRecords, "_note", note_without_path)
    with sleeping(HALF) as mesh:
        assert set(mesh.submit().plan.sites) == {"pc", "cloud"}


def test_after_a_restart_of_the_waker_a_site_that_never_met_the_sleepers_wakes_them():
    with sleeping(others={"new": NOTHING}, asleep=False) as mesh:
        mesh.stop(["new"])
        mesh.sites["new"].disk.power.clear()
        mesh.sites["new"].disk.known.clear()
        job = mesh.submit()
        mesh.all_asleep()
        mesh.stop(["a"])
        mesh.start(["a", "new"])
        mesh.until(lambda: [each.condition for each in mesh.jobs()] == ["asleep"], 30)
        assert mesh.row("cloud", at="new")["state"] == "asleep" and not mesh.on
        peer = mesh.sites[mesh.jobs()[0].owner].peer
        assert list(peer.jobs().values()) == ["asleep"]
        assert mesh.answers("new", job)
        mesh.cancel("a", job)
        mesh.all_asleep()
        mesh.ask("new", lambda client: client.submit("toy"))
        assert mesh.served().owner == "new" and mesh.on == {"pc"}


@pytest.mark.parametrize(("how", "why"), [(REFUSED, "start command ended with code 1"), (HUNG, "did not come within")])
@pytest.mark.in_ci(rows=1)
def test_a_site_that_does_not_come_is_stopped_passed_over_and_tried_again_later(how, why):
    with sleeping(machines={"cheap": SleepingMachine(1.0, IDLE_S, 5.0), "cloud": CLOUD}) as mesh:
        mesh.switches.failing["cheap"] = how
        job = mesh.submit()
        assert job.plan.sites == ("cloud",) and mesh.on == {"cloud"}
        assert [(each["where"], why in each["found"]) for each in mesh.problems()] == [("cheap", True)]
        mesh.switches.failing.clear()
        mesh.all_asleep()
        mesh.wait(30)
        assert mesh.answers("a", job) and mesh.on == {"cheap"}


def test_where_no_site_comes_the_error_is_that_of_too_little_memory_with_the_reason():
    with sleeping(machines={"pc": PC}) as mesh:
        mesh.switches.failing["pc"] = REFUSED
        with pytest.raises(PlanError, match=r"no feasible plan.*pc is passed over: its peer did not come within 15 s"):
            mesh.ask("a", submit_and_wait)


def test_a_request_hears_of_a_failing_start_command_at_once_and_ends_with_its_last_try():
    with sleeping(machines={"cloud": CLOUD}, asleep=False) as mesh:
        job, told = mesh.submit(), []

        async def ask(client):
            async with (await client.job(job.id)).stream([20, 21], max_tokens=2) as stream:
                stream.on_waiting = told.append
                await stream.result()

        mesh.all_asleep()
        mesh.switches.failing["cloud"] = REFUSED
        with pytest.raises(PlanError, match="cloud is passed over: its start command ended with code 1"):
            mesh.ask("a", ask)
        assert "cloud to wake; cloud is tried again: its start command ended with code 1" in told
        mesh.switches.failing.clear()
        mesh.until(lambda: [each.condition for each in mesh.jobs()] == ["asleep"])
        assert mesh.answers("a", job)


def test_a_priced_site_is_not_woken_without_a_budget():
    with sleeping(budget=None, machines={"cloud": CLOUD}) as mesh:
        with pytest.raises(PlanError, match="give a a `budget_per_day`"):
            mesh.submit()
        assert not mesh.on


def test_a_waker_with_a_full_disk_wakes_no_priced_site_until_it_has_room():
    with sleeping(machines={"cloud": CLOUD}) as mesh:
        mesh.sites["a"].disk.full = True
        with pytest.raises(PlanError, match="cannot save its budget"):
            mesh.ask("a", submit_and_wait)
        assert not mesh.switches.wakes
        mesh.sites["a"].disk.full = False
        assert mesh.submit().plan.sites == ("cloud",)


def test_a_damaged_budget_counts_as_spent():
    with sleeping(machines={"cloud": CLOUD}) as mesh:
        mesh.sites["a"].kill()
        mesh.sites["a"].disk.power["budget.json"] = b'{"budget": {"spe'
        mesh.simulation.restart(["a"])
        mesh.wait(6)
        with pytest.raises(QuotaExceeded, match="budget of a is spent"):
            mesh.submit()
        assert not mesh.switches.wakes


def test_only_the_users_whom_its_owner_allows_wake_a_site():
    with sleeping(settings={"pc": {"wake_users": ["kim"]}, "cloud": {"wake_users": ["kim", "@members"]}}) as mesh:
        job = mesh.submit(users=["kim", "sam"])
        assert mesh.on == {"cloud"}
        mesh.all_asleep()
        with pytest.raises(NotAllowed, match="sam may not wake it"):
            mesh.answers("a", job, "sam")
        assert not mesh.on and mesh.answers("a", job, "kim") and mesh.on == {"pc"}


def test_what_is_refused_wakes_nothing_also_after_a_restart(monkeypatch):
    kim = User("kim", quota=Quota(tokens_per_minute=3))
    for module in ("any_job", "entry"):
        monkeypatch.setattr(f"mesh.daemon.services.{module}.user_of", lambda caller, site: kim)

    async def ask(client, prompt):
        return await (await client.job(job.id)).generate(prompt, max_tokens=3)

    with sleeping(machines={"cloud": CLOUD}) as mesh:
        job = mesh.submit({"context": 512}, users=["kim"])
        mesh.ask("a", partial(ask, prompt=[20] * 40))
        mesh.all_asleep()
        with pytest.raises(QuotaExceeded, match="may take 5:"):
            mesh.answers("a", job)
        for _ in range(2):
            with pytest.raises(RequestError, match="512"):
                mesh.ask("a", partial(ask, prompt=[20] * 600))
            mesh.wait(5)
            mesh.stop(["a"])
            mesh.start(["a"], gap_s=2)
        assert mesh.switches.wakes == {"cloud": 1} and mesh.answers("a", job)


def test_a_model_that_is_too_large_for_the_sleepers_is_told_the_memory_that_they_lack():
    with sleeping(HALF, machines={"pc": PC}) as mesh:
        errors = []
        for work in (lambda client: client.plan("toy"), submit_and_wait):
            with pytest.raises(PlanError, match=r"\d GiB available") as refused:
                mesh.ask("a", work)
            errors.append(str(refused.value))
        assert errors[0] == errors[1] and not mesh.on


def test_the_budget_ends_a_site_that_its_owner_uses_and_refuses_requests_also_after_a_restart():
    with sleeping(budget=0.2, machines={"cloud": CLOUD}) as mesh:
        job = mesh.submit()
        mesh.sites["cloud"].machine.has_user = True
        mesh.wait(IDLE_S + 20)
        assert mesh.row("cloud")["power"]["awake_for"] == "its owner uses it"
        mesh.until(lambda: not mesh.on)
        assert 0.17 < mesh.switches.cost(woken=True) <= 0.2
        for _ in range(2):
            mesh.wait(10)
            assert "the budget of a is spent" in mesh.row("cloud")["power"]["refusal"]
            with pytest.raises(QuotaExceeded, match="the budget of a is spent") as refused:
                mesh.answers("a", job)
            assert refused.value.retry_after_s == pytest.approx(
                DAY_S - mesh.simulation.identities.wall_s("a") % DAY_S, abs=5
            )
            mesh.stop(["a"])
            mesh.start(["a"])
        mesh.simulation.identities.skipped_s += 86400
        mesh.wait(10)
        assert mesh.answers("a", job)


def test_a_site_that_loses_its_waker_stops_when_its_lease_ends_whatever_keeps_it_awake():
    with sleeping(machines={"cloud": CLOUD}) as mesh:
        mesh.submit()
        mesh.sites["cloud"].machine.has_user = True
        mesh.stop(["a"])
        mesh.wait(LEASE_S - 100)
        assert mesh.on == {"cloud"}
        mesh.until(lambda: not mesh.on, 100)


def test_a_site_that_has_taken_over_from_a_lost_owner_still_sleeps_and_its_job_stays_known():
    with sleeping(machines={"cloud": CLOUD}) as mesh:
        submitted = mesh.submit()
        mesh.stop(["a"])
        mesh.until(lambda: [job.owner for job in mesh.jobs()] == ["cloud"])
        mesh.start(["a"], gap_s=15)
        assert [job.owner for job in mesh.jobs()] == ["cloud"]
        mesh.stop(["a"])
        mesh.all_asleep()
        mesh.start(["a"], gap_s=70)
        assert mesh.answers("a", submitted)


def test_a_site_that_its_owner_has_started_is_not_charged_or_stopped():
    with sleeping(budget=0.0, machines={"cloud": CLOUD}, asleep=False) as mesh:
        mesh.sites["cloud"].machine.has_user = True
        mesh.wait(5 * IDLE_S)
        assert mesh.on == {"cloud"} and mesh.row("a")["power"]["spent"] == 0


def test_a_site_whose_sleep_command_fails_comes_back_and_says_so():
    with sleeping(machines={"pc": PC}, asleep=False) as mesh:
        mesh.sites["pc"].machine.on_command = lambda command: mesh.switches._run(["notice", "pc"])
        mesh.wait(IDLE_S + 15)
        assert mesh.row("pc")["state"] == "online"
        assert [each["found"] for each in mesh.problems()] == ["did not sleep: its sleep_command ended with code 1"]


@pytest.mark.parametrize(
    ("result", "is_in_use", "most"),
    [(FAILED, False, 0.06), (FAILED, True, 0.11), (CommandResult(), False, 0.18)],
    ids=["idle", "in use until the budget is spent", "the command does nothing"],
)
@pytest.mark.in_ci(rows=1)
def test_a_woken_machine_that_cannot_stop_itself_is_charged_and_stopped_by_its_waker(result, is_in_use, most):
    with sleeping(budget=0.1 if is_in_use else 1.0, machines={"cloud": CLOUD}) as mesh:
        mesh.submit()
        mesh.sites["cloud"].machine.has_user = is_in_use
        mesh.sites["cloud"].machine.on_command = lambda command: result if command[0] == "stop" else FAILED
        mesh.until(lambda: not mesh.on)
        mesh.wait(30)
        assert mesh.switches.cost(woken=True) < most and mesh.row("cloud")["state"] == "asleep"
        assert mesh.row("a")["power"]["spent"] == pytest.approx(mesh.switches.cost(woken=True), abs=0.015)


def test_a_machine_that_nothing_stops_is_charged_past_the_budget_until_a_stop_command_works():
    # Only the waker gets the small budget: no invariant can hold a machine that obeys no command to it.
    with sleeping(machines={"cloud": CLOUD}, settings={"a": {"budget_per_day": 0.1}}) as mesh:
        mesh.submit()
        works = mesh.sites["a"].machine.on_command
        for site in mesh.sites.values():
            site.machine.on_command = lambda command: FAILED
        mesh.until(lambda: mesh.switches.cost(woken=True) > 0.2)
        assert mesh.row("a")["power"]["spent"] == pytest.approx(0.2, abs=0.02)
        assert ("cloud", "stop") in [(problem["where"], problem["cause"]) for problem in mesh.problems()]
        mesh.sites["a"].machine.on_command = works
        mesh.until(lambda: not mesh.on)


def test_the_authority_and_a_waker_stay_awake():
    own = {"sleep_command": ["stop", "a"], "sleep_after_s": 5}
    settings = {"a": own, "b": own | {"wake": {"c": {"mac": "00:00:00:00:00:09"}}}}
    with sleeping(machines={"pc": PC}, others={"b": NOTHING}, settings=settings) as mesh:
        assert [mesh.row(site)["power"]["awake_for"] for site in "ab"] == [
            "it is the cluster's authority",
            "it wakes c",
        ]


def test_a_relay_stays_awake_while_no_other_site_could_relay():
    routers, settings = {"x": "symmetric", "y": "symmetric"}, {"a": {"relay_mbps": 0}}
    others = dict.fromkeys(routers, NOTHING)
    with sleeping(machines={"pc": PC}, others=others, settings=settings, routers=routers, asleep=False) as mesh:
        mesh.wait(2 * IDLE_S)
        assert mesh.row("pc")["power"]["awake_for"] == "it is the relay of x, y"


def test_after_a_notice_the_answer_goes_on_at_a_site_that_is_woken_in_the_time_that_is_left():
    with sleeping(machines={"cloud": CLOUD, "dearer": SleepingMachine(9.0, IDLE_S, 5.0)}) as mesh:
        job = mesh.submit()
        assert mesh.long_answer(job, 900, lambda: mesh.switches.preempt("cloud"))
        assert (job.plan.sites, job.recovery_log.losses) == (("dearer",), 0)
        mesh.until(lambda: mesh.on == {"dearer"})
        assert (mesh.row("cloud")["state"], mesh.row("cloud")["cause"]) == ("offline", "preempted")


def test_a_lost_site_is_replaced_by_one_that_sleeps():
    with sleeping(others={"b": WHOLE}) as mesh:
        job = mesh.submit()
        assert not mesh.on and mesh.long_answer(job, 60, mesh.sites["b"].kill) and mesh.on == {"pc"}


def test_lasting_load_wakes_a_site_for_a_replica():
    with sleeping(others={"b": WHOLE}) as mesh:
        job = mesh.submit({"max_replicas": 2, "concurrency": 1})

        async def crowd(client):
            async def ask():
                while not job.scaled_plans:
                    await handle.generate([20, 21], max_tokens=300, ignore_eos=True)

            handle = await client.job(job.id)
            async with trio.open_nursery() as nursery:
                for _ in range(24):
                    nursery.start_soon(ask)
                while not job.scaled_plans:
                    await trio.sleep(1)
                nursery.cancel_scope.cancel()

        mesh.ask("a", crowd)
        assert [plan.sites for plan in job.scaled_plans.values()] == [("pc",)] and mesh.on == {"pc"}


def test_a_prompt_that_does_not_fit_wakes_a_site_for_a_longer_context():
    with sleeping(others={"b": 7.2}, settings={"b": {"reserve": 0}}) as mesh:
        job = mesh.submit()
        prompt = [20] * 4000

        async def generate(client):
            return await (await client.job(job.id)).generate(prompt, max_tokens=3, ignore_eos=True)

        assert not mesh.on and len(mesh.ask("a", generate).token_ids) == 3 and mesh.on == {"pc"}


def test_a_training_wakes_a_site_and_keeps_it_awake():
    with sleeping() as mesh:
        asked = training.ASKED | {"options": training.ASKED["options"] | {"rounds": 150}}
        spec = mesh_pb2.TrainSpec(program=b"toy", asked_json=json.dumps(asked))
        job = JobStatus.from_wire(mesh.ask("a", lambda client: client._ask("Train", spec, "train"))).id
        mesh.wait(IDLE_S + 20)
        assert mesh.on == {"pc"} and mesh.row("pc")["power"]["awake_for"] in (
            "it computes",
            f"it runs the training {job}",
        )
        mesh.until(lambda: not mesh.jobs(), 600)
        assert mesh.sites["a"].registry.get(job).job.state == "finished" and mesh.switches.wakes == {"pc": 1}


def test_a_task_wakes_its_site_and_keeps_it_awake():
    with sleeping(tasks=True) as mesh:

        async def run(client):
            runner, future = Runner(client.address, None), tasks.PendingOutcome(mesh.simulation.tasks)
            runner._loop = trio.lowlevel.current_trio_token()
            payload, name = pack([b"text", 2 * IDLE_S, 50]), sha256(tasks.FUNCTION).digest()
            work = Work("long", name, tasks.FUNCTION, payload, (), needs=tasks.NEEDS, sites=frozenset({"cloud"}))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(runner._run, Future())
                await trio.sleep(0.1)
                runner.submit(work, future)
                outcome = await future.outcome()
                runner._closing.set()
            return outcome.end, work.losses

        assert mesh.ask("a", run) == (TaskEnd.VALUE, 0) and mesh.switches.wakes == {"cloud": 1}


@pytest.mark.parametrize("seed", [2])
@pytest.mark.long
def test_sites_sleep_and_budgets_hold_through_faults_and_failed_starts(seed):
    outcome = with_sleepers(seed, 3, 400.0).simulation().run()
    assert not outcome.wrongs and outcome.figures["wakes"]


def test_a_request_wakes_the_site_with_the_weights_instead_of_waiting_for_a_transfer():
    weights = WeightsSetup(files_at=["a", "pc"], up_mbps={"a": 20.0, "pc": 20.0})
    with sleeping(machines={"pc": PC}, others={"desk": WHOLE}, asleep=False, weights=weights) as mesh:
        job = mesh.submit()
        assert job.plan.sites == ("pc",)
        mesh.all_asleep()
        assert mesh.answers("a", job)
        assert job.plan.sites == ("pc",)
