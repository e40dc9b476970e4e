"""What commands say while they wait, and when they give up. Jobs are scripted, and time is virtual."""

import queue
import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from mesh.cli import pauses, progress
from mesh.cli.load_meter import LoadMeter, activity
from mesh.cli.models.training import _follow
from mesh.client.blocking import Job
from mesh.errors import DeadlineExceeded
from mesh.protocol.values import Chunk, JobStatus

MIB = 1 << 20


def status(done_mib=0, state="loading", step="receiving"):
    steps = ({"site": "fra", "step": step, "done_bytes": done_mib * MIB, "total_bytes": 4096 * MIB},)
    return JobStatus("j1", "org/m", state, "ams", 1, done_mib * MIB, 8192 * MIB, "", "", None, progress=steps)


class ScriptedJob:
    """Receives a MiB a second until `stops_s`, and is ready at 4096 s if it has not stopped."""

    id = "j1"

    def __init__(self, stops_s=4096):
        self.now_s, self.stops_s, self.last, self.kept_s = 0, stops_s, status(), None

    def until_ready(self, timeout_s):
        self.now_s += int(timeout_s)
        done = min(self.now_s, self.stops_s)
        self.last = status(done, "ready" if done >= 4096 else "loading")
        yield self.last
        if done < 4096:
            raise DeadlineExceeded

    def cancel(self, *, unless_shared, keep_alive_s):
        self.kept_s = keep_alive_s
        self.last = self.last if keep_alive_s else replace(self.last, state="cancelled")


@pytest.fixture(autouse=True)
def _no_json(monkeypatch):
    monkeypatch.setattr(progress.REPORTER, "json", False)


def wait_for(job, timeout_s, monkeypatch):
    monkeypatch.setattr(progress, "load", partial(progress.load, clock=lambda: job.now_s))
    progress.load_or_drop(job, timeout_s, 300)


def test_a_transfer_of_over_an_hour_is_waited_for_and_a_pipe_gets_lines(monkeypatch, capsys):
    job = ScriptedJob()
    wait_for(job, None, monkeypatch)
    lines = capsys.readouterr().err.splitlines()
    assert job.kept_s is None and len(lines) == 410
    assert lines[204] == "org/m: loading 25% of 8 GiB (fra: receiving 50%, 1 MiB/s, 34 min left)"


def test_with_json_stderr_is_left_to_errors(monkeypatch, capsys):
    monkeypatch.setattr(progress.REPORTER, "json", True)
    wait_for(ScriptedJob(), None, monkeypatch)
    assert not capsys.readouterr().err


def test_a_job_without_progress_is_cancelled_and_that_is_said(monkeypatch):
    job = ScriptedJob(stops_s=1000)
    with pytest.raises(DeadlineExceeded, match=r"no progress for 10 min: .*fra: receiving 24%\); job j1 was cancelled"):
        wait_for(job, None, monkeypatch)
    assert job.now_s == 1600


def test_a_timeout_ends_the_wait_and_not_a_transfer_that_advances(monkeypatch):
    job = ScriptedJob()
    with pytest.raises(DeadlineExceeded, match=r"still loading after 25 s: .* goes on without this command"):
        wait_for(job, 25, monkeypatch)
    assert (job.now_s, job.kept_s) == (25, 300)


def test_a_rate_is_of_one_step_alone():
    meter = LoadMeter(status(), 0)
    for now_s, each in (
        (0, status(0)),
        (10, status(4000)),
        (11, status(0, step="loading")),
        (13, status(64, step="loading")),
    ):
        meter.update(each, now_s)
    assert meter.details() == ["fra: loading 1%, 32 MiB/s, 2 min left"]


def test_the_time_left_of_a_transfer_is_the_owners():
    half = status(2048)
    timed = replace(half, progress=(half.progress[0] | {"left_s": 1024.0},))
    assert LoadMeter(timed, 0).details() == ["fra: receiving 50%, 2 MiB/s, 17 min left"]


def test_a_listing_of_jobs_tells_the_steps_apart():
    assert activity(status(step="verifying")) == "verifying at fra"
    assert activity(status(state="recovering")) == "recovering: receiving at fra"


@pytest.mark.parametrize("state", ["recovering", "ready"])
def test_a_pause_in_an_answer_is_said_if_a_recovery_is_its_reason(state, monkeypatch, capsys):
    monkeypatch.setattr(pauses, "QUIET_S", 0.001)
    looks = threading.Semaphore(0)

    def look(job):
        looks.release()
        return SimpleNamespace(last=replace(status(1024, state), recovering_from="the loss of nyc"))

    def stream():
        yield Chunk("Once", [1])
        while looks.acquire(blocking=False):  # the looks before the first token do not count
            pass
        assert all(looks.acquire(timeout=30) for _ in range(4))
        yield Chunk(" upon", [2])

    job = SimpleNamespace(id="j1", mesh=SimpleNamespace(job=look))
    assert [chunk.text for chunk in pauses.reporting_pauses(job, stream())] == ["Once", " upon"]
    err = capsys.readouterr().err
    paused = (
        "paused: the job recovers from the loss of nyc, and the answer goes on where it stopped; fra: receiving 25%"
    )
    assert (paused in err and "resumed after" in err) if state == "recovering" else not err


def test_a_long_wait_for_the_first_token_is_said(monkeypatch):
    said = queue.SimpleQueue()
    for name, value in (("QUIET_S", 0.001), ("FIRST_TOKEN_S", 0.0), ("note", said.put)):
        monkeypatch.setattr(pauses, name, value)

    def stream():
        yield Chunk(said.get(timeout=30), [1])

    job = SimpleNamespace(id="j1", mesh=SimpleNamespace(job=lambda job: SimpleNamespace(last=status(0, "ready"))))
    (chunk,) = pauses.reporting_pauses(job, stream())
    assert chunk.text.startswith("waiting for the first token")


def test_a_pipe_gets_every_round_of_a_training(capsys):
    def after(number):
        history = [[each, 2.0] for each in range(1, number + 1)]
        return replace(status(), report={"round": number, "rounds": 5, "loss": 2.0, "history": history})

    _follow(SimpleNamespace(watch=lambda: map(after, (1, 2, 2, 5)), last=after(5)))
    assert [line[:12] for line in capsys.readouterr().err.splitlines()] == [f"round {n} of 5" for n in range(1, 6)]


def test_a_programs_wait_lasts_while_the_job_advances_and_no_longer():
    def job_with(statuses):
        def watch(job, deadline_s):
            yield next(statuses)
            raise DeadlineExceeded

        return Job(SimpleNamespace(_watch=watch), status())

    assert job_with(iter([status(1), status(2), status(3, "ready")])).wait().last.state == "ready"
    with pytest.raises(DeadlineExceeded, match=f"still loading after 600 s, {2 * MIB} of"):
        job_with(iter([status(1), status(2), status(2)])).wait()
    with pytest.raises(DeadlineExceeded, match=f"still loading after 5 s, {MIB} of"):
        job_with(iter([status(1), status(2)])).wait(5)


def test_a_submission_says_that_it_waits_for_pytorch_unless_it_names_a_gguf_file():
    names = ("smollm2:135m", "smollm2:135m-q4_K_M", "model.gguf", "Org/Model-GGUF")
    assert ["PyTorch" in progress.planning_line(name) for name in names] == [True, False, False, False]


@pytest.mark.parametrize("kept", [False, True])
def test_ctrl_c_before_the_peers_reply_says_where_to_find_a_job_that_is_kept(capsys, kept):
    with pytest.raises(KeyboardInterrupt), progress.submitting("model.gguf", kept=kept):
        raise KeyboardInterrupt
    assert ("`mesh ps` lists it" in capsys.readouterr().err) == kept
