"""Functions run on real peers: where the data lies, within their limits, and again where a site is lost."""

import concurrent.futures
import io
import json
import os
import signal
import socket
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import dask.base
import joblib
import psutil
import pytest
from tqdm import tqdm

import mesh
from mesh.errors import DeadlineExceeded, NotAllowed, PlanError, RequestError, WorkerError
from mesh.tasks.client.overview import Overview
from mesh.tasks.joblib import MeshBackend
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, device
from tests.support.e2e.small import below, command, ended, eventually

WAIT_S = 60.0
#: A command line that no other test on this machine has.
SLEEP = ["sleep", f"600.{os.getpid()}"]


def double(number):
    return 2 * number


def where():
    return Path("/proc/self/cwd").readlink().parent.name


def lines(path):
    return len(path.read_text().splitlines())


def sleepers():
    return [each.pid for each in psutil.process_iter(["cmdline"]) if each.info["cmdline"] == SLEEP]


@pytest.fixture(name="three", scope="module")
def _three(tmp_path_factory):
    """Three sites that run tasks, one with data, and an executor by the first."""
    data = tmp_path_factory.mktemp("data")
    data.chmod(0o755)  # where the peer is root, tasks run under other accounts
    (data / "scans.txt").write_text("one\ntwo\nthree\n")
    tasks, board = {"tasks": "on"}, tmp_path_factory.mktemp("dev") / "board0"
    board.touch()
    board.chmod(0o666)
    board.parent.chmod(0o755)
    fpga = {"resources": "fpga=1", "resource_files": f'{{"fpga": ["{board.parent}/board*"]}}'}
    sites = [
        SiteSpec("ams", device(), settings=tasks),
        SiteSpec("clinic", device(), settings={**tasks, "task_data": str(data)}),
        SiteSpec("fra", device(), settings=tasks | fpga),
    ]
    with Fleet(sites, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "ams", CONVERGE_TIMEOUT_S)
        with mesh.Executor(fleet.address("ams")) as executor:
            homes = {site: executor.task(where, sites=[site]).result(WAIT_S) for site in fleet.sites}
            yield SimpleNamespace(fleet=fleet, executor=executor, homes=homes, data=data, board=board)


def test_a_function_goes_to_data_that_stays(three):
    scans = three.executor.put("scans.txt", site="clinic")
    assert three.executor.submit(lines, scans).result(WAIT_S) == 3
    secret = three.executor.put([1, 2, 3], site="clinic")
    assert three.executor.submit(sum, secret).result(WAIT_S) == 6
    assert three.executor.submit(lambda _: where(), secret).result(WAIT_S) == three.homes["clinic"]
    with pytest.raises(PlanError, match="has to run at clinic, where its data stays"):
        three.executor.task(sum, secret, sites=["fra"]).result(WAIT_S)
    kept = three.executor.task(sorted, secret, movable=False)
    with pytest.raises(NotAllowed, match="may not leave its site"):
        kept.result(WAIT_S)
    assert three.executor.submit(len, kept).result(WAIT_S) == 3
    for path in ("nothing.txt", "../../etc/passwd", "a\0b", "a" * 5000):
        with pytest.raises(RequestError, match="nothing at"):
            three.executor.put(path, site="clinic")


def test_a_task_goes_to_the_site_with_its_resource_and_only_a_holder_opens_its_files(three):
    def program(board):
        board.write_text("bitstream")
        return where()

    held = three.executor.task(program, three.board, needs={"resources": {"fpga": 1}})
    assert held.result(WAIT_S) == three.homes["fra"] and three.board.read_text() == "bitstream"
    with pytest.raises((PermissionError, FileNotFoundError)):
        three.executor.task(program, three.board, sites=["fra"]).result(WAIT_S)


def test_results_go_from_site_to_site_and_arguments_of_any_size_and_depth_arrive(three):
    large = three.executor.task(bytes, 3_000_000, sites=["fra"])
    assert three.executor.task(len, large, sites=["ams"]).result(WAIT_S) == 3_000_000
    assert len(large.result(WAIT_S)) == 3_000_000
    movable = three.executor.put({"a": 1}, site="clinic", movable=True)
    assert three.executor.task(dict, movable, sites=["ams"]).result(WAIT_S) == {"a": 1}
    parts = {"deep": [three.executor.submit(double, number) for number in range(5)]}
    assert three.executor.submit(lambda all_: sum(all_["deep"]), parts).result(WAIT_S) == 20
    assert three.executor.submit(len, bytes(2_000_000)).result(WAIT_S) == 2_000_000


def test_tasks_with_equal_large_arguments_each_get_theirs(three):
    rows = [[bytes(100_000)]] * 30
    runs = three.executor.each(lambda data: (time.sleep(0.02), len(data))[1], rows, sites=["ams"], retries=0)
    assert [each.result(WAIT_S) for each in runs] == [100_000] * 30


def test_it_is_an_executor_like_others(three):
    assert list(three.executor.map(double, range(100), timeout=WAIT_S)) == list(range(0, 200, 2))
    futures = [three.executor.submit(double, number) for number in range(10)]
    assert {each.result() for each in concurrent.futures.as_completed(futures, WAIT_S)} == set(range(0, 20, 2))
    endless = three.executor.submit(time.sleep, 600)
    assert endless.cancel() and endless.cancelled()
    with pytest.raises(RequestError, match="unknown option 'prority'; did you mean 'priority'"):
        three.executor.task(double, 1, prority=3)


def test_a_folder_is_put_by_its_path(three):
    (three.data / "scans" / "2026").mkdir(parents=True)
    (three.data / "scans" / "2026" / "one").touch()
    for path in ("scans/2026", Path("scans/2026")):
        assert three.executor.submit(os.listdir, three.executor.put(path, site="clinic")).result(WAIT_S) == ["one"]


def test_a_large_result_can_be_read_after_the_executor_was_shut_down(three):
    with mesh.Executor(three.fleet.address("ams"), sites=["fra"]) as executor:
        large = executor.submit(bytes, 100_000)
    executor.shutdown()
    assert large.result(WAIT_S) == bytes(100_000)
    with pytest.raises(mesh.MeshError, match="was shut down"):
        executor.put([1])


def test_a_progress_bar_knows_how_many_results_a_map_has(three, monkeypatch):
    monkeypatch.setattr("mesh.tasks.client.executor._usual", lambda: three.executor)
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # its thread would outlive the test
    shown = io.StringIO()
    assert list(tqdm(mesh.map(double, iter(range(3))), file=shown)) == [0, 2, 4]
    assert "3/3" in shown.getvalue()


def test_dask_keeps_all_cores_of_the_mesh_busy(three):
    assert dask.base.get_scheduler(scheduler=three.executor).args[1] == three.executor.cores


def test_a_malformed_option_is_refused_and_harms_no_other_task(three):
    for key, value in (("near", ["ams"]), ("sites", iter(["ams"])), ("needs", "cpu"), ("movable", "no")):
        with pytest.raises(RequestError, match=f"^{key} is "):
            three.executor.task(double, 1, **{key: value})
    with pytest.raises(RequestError, match="this data cannot be sent"):
        three.executor.put(each for each in "a")
    assert three.executor.submit(double, 1).result(WAIT_S) == 2


def test_a_site_that_is_not_there_to_run_near_is_named(three, caplog):
    assert three.executor.task(double, 1, near="AMS").result(WAIT_S) == 2
    assert "near='AMS' has no effect: the sites known to tasks are ams, clinic, fra" in caplog.text


def test_joblib_runs_on_it_and_ends_the_rest_after_an_error(three):
    with joblib.parallel_config(backend=MeshBackend(three.executor), n_jobs=-1):
        assert joblib.Parallel()(joblib.delayed(double)(number) for number in range(20)) == list(range(0, 40, 2))
        rest = [joblib.delayed(time.sleep)(600)] * 100
        with pytest.raises(ValueError, match="invalid literal"):
            joblib.Parallel()([joblib.delayed(int)("x"), *rest])
    assert three.executor.submit(double, 1).result(WAIT_S) == 2


def test_a_result_does_not_wait_for_the_task_behind_it_that_was_taken_for_a_short_one(three):
    def nap(seconds):
        return time.sleep(seconds) if seconds else None

    for each in three.executor.each(nap, [[0]] * 200, sites=["fra"]):
        each.result(WAIT_S)
    *short, long = three.executor.each(nap, [[0]] * 40 + [[600]], sites=["fra"])
    try:
        assert [each.result(WAIT_S) for each in short] == [None] * 40
    finally:
        long.cancel()


def test_an_error_has_one_clear_line_and_the_traceback_of_its_site(three):
    def blank(pixels):
        raise LookupError(f"no pixel {pixels}")

    with pytest.raises(LookupError, match="no pixel 7") as caught:
        three.executor.task(blank, 7, sites=["fra"]).result(WAIT_S)
    assert str(caught.value) == "no pixel 7"
    (note,) = caught.value.__notes__
    assert "blank at fra:\nTraceback" in note and "in blank" in note


def test_a_task_keeps_to_its_limits(three):
    private = three.fleet.data_dir("ams")

    def tries():
        found = []
        for attempt in (
            lambda: socket.create_connection(("127.0.0.1", 7700)),
            lambda: list(private.iterdir()),
            lambda: Path("/tmp/elsewhere").write_text("x"),
            lambda: Path(f"/proc/{os.getppid()}/environ").read_bytes(),
            lambda: bytearray(2 << 30),
        ):
            try:
                found.append(attempt())
            except OSError:
                found.append("refused")
            except MemoryError:
                found.append("too much")
        return found, "MESH_TOKEN" in os.environ

    found, leaked = three.executor.task(tries, needs={"memory": "300MiB"}, sites=["ams"]).result(WAIT_S)
    assert found == ["refused"] * 4 + ["too much"] and not leaked
    with pytest.raises(DeadlineExceeded, match=r"sleep ran longer than its timeout of 0\.5 s at"):
        three.executor.task(time.sleep, 60, timeout_s=0.5).result(WAIT_S)

    before = set(sleepers())
    parent = three.executor.task(subprocess.run, SLEEP)
    eventually(lambda: set(sleepers()) - before, what="a process that a task starts")
    assert parent.cancel()
    eventually(lambda: set(sleepers()) <= before, what="its end with the task")
    with pytest.raises(WorkerError, match=r"was lost 2 times, .* killed by SIGABRT"):
        three.executor.task(os.abort, retries=1).result(WAIT_S)


def test_a_task_uses_a_job_of_another_site_without_a_network(three, tiny_gguf):
    def ask(job):
        with mesh.connect() as client:
            there = client.job(job)
            with there.stream("Once", max_tokens=1000, ignore_eos=True) as stream:
                next(stream)  # and no more: the request ends
            many = there.generate_many(["Twice"] * 4, max_tokens=1, ignore_eos=True)
            return sum(len(each.token_ids) for each in many), there.generate("Once", max_tokens=8).token_ids

    with mesh.connect(three.fleet.address("ams")) as client:
        job = client.submit(tiny_gguf).wait(WAIT_S)
        said = job.generate("Once", max_tokens=8).token_ids
        assert three.executor.task(ask, job.id, sites=["fra"]).result(WAIT_S) == (4, said)
        job.cancel()
    with pytest.raises(NotAllowed, match=r"^a task cannot submit tasks, but return what they need: "):
        three.executor.task(lambda: mesh.task(len, "abc").result(10)).result(WAIT_S)


def test_the_command_lists_shows_and_cancels_tasks(three):
    peer = ("--peer", three.fleet.address("fra"))

    def speaks():
        print("halfway", flush=True)
        time.sleep(600)

    future = three.executor.task(speaks, sites=["clinic"])

    def listed():
        code, out, _ = ended(command("task", "list", "--json", *peer))
        assert code == 0
        return [task for task in json.loads(out)["tasks"] if task["name"].endswith("speaks")]

    (task,) = eventually(lambda: [task for task in listed() if task["state"] == "running"])
    assert task["site"] == "clinic"
    assert eventually(lambda: ended(command("task", "logs", task["task"], *peer))[1]) == "halfway\n"
    assert ended(command("task", "cancel", task["task"], *peer))[0] == 0
    with pytest.raises(concurrent.futures.CancelledError):
        future.result(WAIT_S)
    assert ended(command("task", "cancel", task["task"], *peer))[0] == 7
    assert listed()[0]["state"] == "stopped"


def test_a_drained_site_ends_its_tasks_and_keeps_their_results(three, monkeypatch):
    monkeypatch.setattr("mesh.tasks.client.runner.OFTEN_S", 0.1)
    go = three.data / "go"

    def waits():
        while not go.exists():
            time.sleep(0.01)
        return where()

    address = three.fleet.address("clinic")
    with mesh.Executor(address, near="clinic", retries=0) as executor, mesh.connect(address) as client:
        unread, large = executor.submit(bytes, 100_000), executor.submit(os.urandom, 100_000)
        before, cores = large.result(WAIT_S), executor.cores
        running = executor.submit(waits)
        eventually(lambda: any(each["state"] == "running" for each in Overview(address).tasks()))
        client.drain()
        try:
            eventually(lambda: executor.cores < cores)
        finally:
            go.touch()
        assert running.result(WAIT_S) == three.homes["clinic"]
        home, read = executor.submit(lambda data: (where(), data), large).result(WAIT_S)
        assert home != three.homes["clinic"] and read == before == large.result(WAIT_S)
        executor.shutdown()
        assert unread.result(WAIT_S) == bytes(100_000)
        client.drain(False)


def test_a_lost_site_costs_no_result_and_gives_none_twice(three):
    """The last test: fra does not come back."""
    runs = [three.executor.task(lambda at: (time.sleep(0.05), at)[1], at) for at in range(60)]
    kept = three.executor.task(bytes, 1_000_000, near="fra")
    concurrent.futures.wait([kept, *runs[:10]], WAIT_S)
    processes = below(three.fleet.pid("fra"))
    os.kill(three.fleet.pid("fra"), signal.SIGKILL)  # the peer alone: its processes end by themselves
    assert [each.result(WAIT_S) for each in runs] == list(range(60))
    assert len(kept.result(WAIT_S)) == 1_000_000
    eventually(lambda: not any(each.is_running() for each in processes), what="the end of the processes of tasks")
