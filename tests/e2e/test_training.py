"""Real sites train a small model, while some are killed: the one that owns the job, too."""

import time

import psutil
import pytest
from safetensors.numpy import load_file

import mesh
from mesh.client.training import TrainingProgress
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, SPEED
from tests.support.e2e.pipelines import PipelineProof
from tests.support.e2e.small import eventually
from tests.support.paths import PROGRAMS

DEVICES = (f"cpu,threads=1,memory=600MiB,{SPEED}",)
PROGRAM = PROGRAMS / "small_program.py"
DATA = str(PROGRAM)
LOAD_S = 120.0


@pytest.fixture(scope="module")
def fleet():
    policies = {"a": "on", "b": "trusted", "c": "on", "d": "off"}
    settings = {name: {"training": policy} for name, policy in policies.items()}
    settings["c"] |= {"tasks": "trusted", "task_data": str(PROGRAM.parent)}
    twice = (DEVICES[0].replace("600MiB", "1200MiB"),)  # tasks keep half of it
    sites = [SiteSpec(name, twice if name == "c" else DEVICES, settings=each) for name, each in settings.items()]
    with Fleet(sites, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield fleet


def train(fleet, peer, sites, **more):
    options = {"rounds": 100_000, "steps": 5, "strategy": "diloco", "memory": "200MiB", **more}
    data = sites if isinstance(sites, dict) else dict.fromkeys(sites, DATA)
    return mesh.train(f"{PROGRAM}:make", data=data, peer=fleet.address(peer), **options)


def until(job, holds):
    """Follow the job until its progress is as it should be."""
    for status in job.watch(LOAD_S):
        progress = TrainingProgress.of(status.report)
        assert status.failure is None, status.error
        if status.state == "ready" and holds(progress):
            return status, progress
    raise AssertionError(f"it ended: {status}")


def agreed(fleet, job, site):
    """The bytes of the model and of the outer momentum in a site's checkpoint."""
    tensors = load_file(fleet.data_dir(site) / "training" / job.id / "checkpoint.safetensors")
    found = {name: each.tobytes() for name, each in tensors.items() if name.startswith(("model.", "momentum."))}
    assert found
    return found


@pytest.mark.long
def test_a_training_goes_on_whoever_is_killed_and_resumes_on_other_sites(fleet):
    job = train(fleet, "b", "abc", save_s=0.5)
    status, before = until(job, lambda now: now.round >= 5 and len(now.took_part) == 3)
    assert set(status.successors) <= {"a", "c", "d"}

    fleet.kill("c")
    _, after = until(job, lambda now: now.sites == ("a", "b") and set(now.took_part) == {"a", "b"})
    assert after.round > before.round
    fleet.start("c")
    _, back = until(job, lambda now: len(now.sites) == 3 and len(now.took_part) == 3)
    assert back.round > after.round
    until(job, lambda now: now.round > back.round + 5)

    fleet.kill("b")  # the owner, and the peer that this client talks to
    status, later = until(job, lambda now: now.sites == ("a", "c") and now.round > back.round + 10)
    assert status.owner != "b"
    assert later.tokens > back.tokens
    assert later.loss < 4 < before.history[0][1], "less than what a uniform guess costs, which is 5.5"
    time.sleep(0.6)  # for a checkpoint
    until(job, lambda now: now.round > later.round + 2)
    job.cancel()
    assert job.last.state == "cancelled"

    fleet.start("b")
    wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
    rounds = TrainingProgress.of(job.last.report).round + 50
    again = train(fleet, "a", "bc", resume=job.id, rounds=rounds)
    again.wait(LOAD_S)
    progress = again.progress()
    assert progress.round == rounds
    assert progress.history[0][0] > before.round, "it begins where the checkpoint was written"
    assert agreed(fleet, again, "b") == agreed(fleet, again, "c")


def test_sites_that_stream_in_four_bits_learn_and_end_with_the_same_bits(fleet):
    job = train(fleet, "a", "ab", strategy="streaming", rounds=9).wait(LOAD_S)
    progress = job.progress()
    assert (progress.strategy, progress.round) == ("streaming", 9)
    assert progress.loss < progress.history[0][1]
    model = agreed(fleet, job, "a")
    assert model == agreed(fleet, job, "b")
    whole = sum(len(each) for name, each in model.items() if name.startswith("model."))
    assert 0 < progress.sent_bytes < 2 * whole, "less than a single round of diloco"


@pytest.mark.long
def test_sites_fetch_the_model_that_they_train_and_it_is_served_by_its_new_name(fleet, tiny):
    """Also at a site that has no part in it: there it was submitted and published."""
    job = mesh.train(
        model=tiny, data=dict.fromkeys("ac", str(PROGRAM)), rounds=2, steps=2, lora=2, context=16, memory="200MiB",
        held_out=0.1, peer=fleet.address("d"),
    )  # fmt: skip
    root = job.wait(LOAD_S).publish("parrot")
    progress = job.progress()
    assert {site: each["round"] for site, each in progress.held_out.items()} == {"a": 2, "c": 2}
    assert progress.held_out_history[0][0] == 0 and progress.held_out_history[-1] == [2, progress.held_out_loss]
    for name, peer in (("parrot", "d"), (root, "b")):
        answering = mesh.submit(name, peer=fleet.address(peer)).wait(LOAD_S)
        assert len(answering.generate("The sea", max_tokens=4, ignore_eos=True).token_ids) == 4
        answering.cancel()
    with pytest.raises(mesh.RequestError, match=r"'a/b' is no name for a model"):
        job.publish("a/b")


def test_sites_take_every_step_together_on_data_named_by_path_or_reference(fleet):
    with mesh.Executor(fleet.address("a")) as executor:
        file, value = executor.put(PROGRAM.name, site="c"), executor.put([1], site="c")
    for data, why in (({"a": file}, "for a lies at c"), ({"c": value}, "is an object"), ({"c": 5}, "data is a path")):
        with pytest.raises(mesh.RequestError, match=why):
            train(fleet, "a", data)
    job = train(fleet, "a", {"a": PROGRAM, "c": file}, strategy="data_parallel", rounds=6).wait(LOAD_S)
    progress = job.progress()
    assert progress.strategy == "data_parallel"
    assert {site: work["steps"] for site, work in progress.took_part.items()} == {"a": 5, "c": 5}
    assert progress.round == 6
    assert progress.loss < progress.history[0][1]


@pytest.mark.parametrize("start", ["spawn", "forkserver"])
@pytest.mark.in_ci("forkserver")
def test_a_site_without_data_is_left_out_and_the_others_train_and_leave_no_loader(fleet, tmp_path, caplog, start):
    program = tmp_path / "train.py"
    program.write_text(
        PROGRAM.read_text() + SPAWNED.replace("START", start).replace("PIDS", str(tmp_path / "pids")), "utf-8-sig"
    )
    options = {"rounds": 2, "steps": 2, "memory": "200MiB", "peer": fleet.address("a")}
    progress = mesh.train(f"{program}:spawned", data={"a": DATA, "c": "none"}, **options).wait(LOAD_S).progress()
    assert progress.round == 2 and list(progress.took_part) == ["a"]
    assert "there is no batch" in progress.left_out["c"] and "c does not take part" in caplog.text
    pids = list(map(int, (tmp_path / "pids").read_text().split()))
    assert pids
    eventually(lambda: not any(map(psutil.pid_exists, pids)), what="the end of the loader and of its parent")


SPAWNED = """

def collate(rows):
    import os
    with open("PIDS", "a") as file:
        print(os.getpid(), os.getppid(), file=file)
    return rows[0]


def spawned(data):
    module, batches, optimiser = make(data if data != "none" else %r)
    if data == "none":
        return module, [], optimiser
    how = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "START", "collate_fn": collate}
    return module, torch.utils.data.DataLoader([next(iter(batches))], **how), optimiser
""" % str(DATA)  # noqa: UP031 - the program has braces


def test_what_is_wrong_is_said_in_one_line(fleet):
    with pytest.raises(mesh.NotAllowed, match="d takes no training: its operator has to set training"):
        train(fleet, "a", "ad").wait(LOAD_S)
    with pytest.raises(mesh.RequestError, match=r"data names the site 'mars', which is unknown: known are a, b, c, d$"):
        train(fleet, "a", ["a", "mars"])
    with pytest.raises(mesh.RequestError, match=r"a: cpu0: small_program.py:\d+: FileNotFoundError"):
        train(fleet, "a", {"a": "/none"}).wait(LOAD_S)


@pytest.mark.long
def test_a_pipeline_follows_peft_though_a_site_is_killed_and_its_model_is_served(fleet, tiny, tmp_path):
    """Last, because a site stays dead."""
    proof = PipelineProof(tmp_path, steps=6, gate_at=4, context=16, batch=2)
    options = {"strategy": "pipeline", "lora": 2, "learning_rate": 0.01, "save_s": 0.1}
    job = proof.train(tiny, "a", fleet.address("a"), {"trusted_sites": list("abc")}, **options)
    progress, lost = proof.kill_middle_stage(job, fleet)
    assert [each["site"] for each in progress.stages] == ["a", *set("bc") - {lost}]
    assert proof.losses(job) == pytest.approx(proof.reference(tiny, job)[0], rel=1e-3)
    job.publish("piped")
    answering = mesh.submit("piped", peer=fleet.address("a")).wait(LOAD_S)
    assert len(answering.generate("The sea", max_tokens=4, ignore_eos=True).token_ids) == 4
