"""A job with the constraint `survive`, and jobs that share fallback devices, in virtual time."""

import json

import pytest
import trio

from mesh.common.codec import decode
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.rings.survival import SurvivalWatch
from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from mesh.errors import PlanError
from mesh.protocol.survival import GoalState
from tests.support.simulations.failures import drilled
from tests.support.simulations.heavy import heavy
from tests.support.simulations.sites import running
from topology.weights.disks import Disks

#: A device of this size holds the model alone.
ROOMY_GIB = 12.0
GOAL = {"survive": "site", "max_pause_s": 5}


def is_met(mesh):
    return [job.survival and job.survival.goal_met for job in mesh.jobs()] == [True]


def test_a_goal_of_spare_copies_is_met_once_they_have_arrived_and_outlasts_the_owner():
    with heavy(gib=ROOMY_GIB) as mesh:
        job = mesh.submit({"survive": "site", "max_pause_s": 18})
        assert job.plan.redundancy.spare_bytes and not job.plan.standbys
        assert job.survival.line == "survive=site is unmet: losing a would stop it until a is back; spare copy 0 %"
        mesh.copy_spares()
        assert is_met(mesh) and job.survival.line.startswith("survives the loss of any one site, in about")
        times_s = mesh.stream(job, site="c")
        mesh.begin("lose", 1000, "a")
        mesh.wait(16)
        assert mesh.pause_s(times_s) < 18
        assert mesh.jobs()[0].wanted.max_pause_s == 18 and not is_met(mesh)
        mesh.copy_spares()
        assert is_met(mesh)


def test_a_goal_is_unmet_while_gossip_does_not_say_yet_that_only_the_owner_has_the_weights(monkeypatch):
    with heavy(gib=ROOMY_GIB) as mesh:
        monkeypatch.setattr(Disks, "_is_tracked", property(lambda _: False, lambda *_: None), raising=False)
        job = mesh.submit({"survive": "site", "max_pause_s": 36_000})
        mesh.wait(2)
        assert job.survival.goal_met is False and "spare copy" in job.survival.line


@pytest.mark.parametrize(
    "more",
    [{}, {"mirror": False, "max_pause_s": 8}, {"replicas": 2, "max_pause_s": 8}],
    ids=["a mirror", "a standby", "a ring"],
)
def test_a_goal_is_unmet_during_a_loss_and_restored_when_the_site_is_back(more):
    with heavy("ab", gib=ROOMY_GIB, files_at=["a", "b"]) as mesh:
        job = mesh.submit(GOAL | more)
        mesh.until(lambda: is_met(mesh))
        times_s = mesh.stream(job, tokens=400, site="b")
        mesh.begin("lose", 12, "a")
        mesh.wait(10)
        (job,) = mesh.jobs()
        assert mesh.pause_s(times_s) < job.wanted.max_pause_s and job.survival.line.startswith(
            "survive=site is unmet: losing b"
        )
        assert job.survival.line.endswith("no other site may take the job over")
        mesh.until(lambda: is_met(mesh), within_s=60)
        assert job.sites == {"a", "b"}


def test_a_standby_takes_over_from_a_shard_whose_device_is_lost():
    goal = {"survive": "device", "max_pause_s": 5, "shards": 2}
    document = {
        "duration": "8 s",
        "sites": [{"name": "lab", "devices": ["4 x H100"]}],
        "jobs": [{"model": "llama-3-70b", "constraints": goal}],
        "load": [{"requests": "60/min", "prompt_tokens": 100, "answer_tokens": 20}],
        "faults": [{"at": "3 s", "lose": "lab/gpu0"}],
        "expect": {"failed_requests": 0, "longest_pause": "5 s"},
    }
    assert drilled(document).passed


def test_a_goal_whose_spare_copies_are_turned_off_takes_other_means_within_the_quota():
    goal = {"survive": "site", "max_pause_s": 18}
    with heavy("ab", gib=ROOMY_GIB) as mesh:
        job = mesh.submit(goal)
        job.quota_bytes = 1.1 * job.charged_bytes
        assert mesh.submit(goal | {"spare_weights": False}) is job
        with mesh.hours():
            mesh.wait(25)
            assert job.survival.goal_met is False and not job.plan.standbys
            job.quota_bytes *= 3
            mesh.until(lambda: is_met(mesh) and job.plan.standbys, within_s=60)


def test_a_job_comes_back_after_a_restart_even_if_its_goal_cannot_be_met():
    with running("ab", gib=ROOMY_GIB, a={"restart_wait_s": 2}) as mesh:
        mesh.submit(GOAL)
        mesh.stop("ab")
        mesh.start("a")
        mesh.until(lambda: [job.state for job in mesh.jobs()] == ["ready"])
        mesh.wait(3)
        assert mesh.jobs()[0].survival.goal_met is False
        mesh.start("b")
        mesh.until(lambda: is_met(mesh), within_s=90)


def test_a_submission_is_refused_if_no_other_site_could_go_on():
    with running("a", gib=ROOMY_GIB) as mesh, pytest.raises(PlanError, match="survive=site: no successor"):
        mesh.submit({"survive": "site"})


def test_records_keep_the_goal():
    with running("ab", gib=ROOMY_GIB) as mesh:
        job = mesh.submit(GOAL)
        info = mesh.sites["a"].registry.get(job.id).info
        packed, stored = pack_job(job, info, b""), StoredJob.of(job, job.plan, info, "", 0.0).encode()
        described = mesh.ask("b", lambda client: client.describe(job.id))
        for document in (decode(packed), json.loads(stored), described):
            assert document["constraints"] == GOAL
        for copy in (RecordedJob.read(packed, job.id, "b").job, StoredJob.decode(stored).job()):
            assert (copy.wanted, copy.redundancy) == (job.wanted, job.redundancy) and copy.wanted.standbys


def test_two_jobs_do_not_both_promise_to_fall_back_on_one_device():
    with heavy("ab", gib={"a": 2 * ROOMY_GIB, "b": ROOMY_GIB}, files_at=["a", "b"]) as mesh:
        with mesh.without("b"):
            for _ in range(2):
                mesh.ask("a", lambda client: client.submit("toy", "auto", {"context": 2048}, share=False))
                mesh.until(lambda: all(job.is_ready for job in mesh.jobs()))
        mesh.wait(10)
        promised = [job.id for job in mesh.jobs() if job.survival.pause_s is not None]
        assert len(promised) == 1
        mesh.begin("lose", 1000, "a")
        mesh.wait(20)
        assert [job.id for job in mesh.jobs() if job.is_ready] == promised


def test_the_status_says_when_recent_texts_would_take_longer_than_the_goal():
    line = GoalState("region", 20.0, "", pause_s=4.0, recent_pause_s=47.0).line
    assert line.endswith("in about 4 s; its recent texts would take 45 s, beyond max_pause_s")


def test_a_job_that_answers_again_is_not_said_to_be_down_while_the_planner_is_busy(monkeypatch):
    async def wait_for_planner(*_, **__):
        await trio.sleep_forever()

    with running("abc", gib=ROOMY_GIB) as mesh:
        job = mesh.submit({**GOAL, "sites": ["b", "c"]})
        mesh.stop("bc")
        mesh.until(lambda: "none of its rings serves" in job.survival.line)
        monkeypatch.setattr(SurvivalWatch, "_remedies", wait_for_planner)
        mesh.start("bc")
        mesh.served()
        assert job.survival.line == "survive=site is unmet: its means have not been checked yet"
