"""A UCX with verbs is found and reported. In the guests of `make rdma`, tensors really travel over it."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trio

import mesh
from mesh.cli.site import doctor
from mesh.cli.site.doctor_ucx import UCXX, judge, ucx
from mesh.cli.site.findings import FAULT, NOTICE, OK
from mesh.processes.interpreter import pip_install
from mesh.rpc.diagnosis import Responder, look
from simulations.processes import MESH
from tests.support.transport import rdma_job
from tests.support.transport.harness import Neighbour
from tests.support.transport.other_host import HOSTS, RemoteProcess, packets, run_there
from tests.support.weights.store_processes import fetch_through_a_crash
from transport.ucx import rdma

in_guests = pytest.mark.skipif(not HOSTS, reason="runs in the guests of `make rdma`")
SLIM_PYTHON = Path(__file__).parents[2] / ".venv/rdma/slim/bin/python"
ALL_REDUCES = 2 * 2 * rdma_job.TOKENS  # two in each of two layers
WHEEL = {"version": "1.21.0", "library": "", "transports": ["posix/memory"]}
VERBS = {"version": "1.22.0", "library": "/opt/ucx/lib", "transports": ["posix/memory", "rc_verbs/mlx5_1:1"]}


def installation(prefix, version, *, verbs=True):
    """A library that has nothing but UCX's version."""
    (prefix / "lib" / "ucx").mkdir(parents=True)
    source = f'const char *ucp_get_version_string(void) {{ return "{version}"; }}'
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", prefix / "lib" / "libucp.so.0"]
    subprocess.run(command, input=source, text=True, check=True)
    if verbs:
        (prefix / "lib" / "ucx" / "libuct_ib.so.0").touch()
    return str(prefix)


def test_the_first_library_that_has_verbs_and_is_new_enough_is_taken(tmp_path):
    env = {
        "HPCX_UCX_DIR": installation(tmp_path / "old", "1.13.1"),
        "UCX_HOME": installation(tmp_path / "plain", "1.21.0", verbs=False),
        "CONDA_PREFIX": installation(tmp_path / "good", "1.19.0"),
    }
    assert rdma.find_verbs_library(env) == tmp_path / "good" / "lib"
    assert rdma.find_verbs_library({**env, rdma.VARIABLE: env["UCX_HOME"]}) is None
    (tmp_path / "good" / "lib" / "libucp.so.0").write_text("damaged")
    assert rdma.find_verbs_library({rdma.VARIABLE: env["CONDA_PREFIX"]}) is None


@pytest.mark.parametrize(
    ("value", "allowed"), [("^tcp", False), ("rc,ud", False), ("rc,tcp", True), ("all", True), ("^sm", True)]
)
def test_rendezvous_stays_off_only_where_the_operator_allows_tcp(value, allowed):
    assert rdma.allows_tcp(value) is allowed


@pytest.mark.parametrize(
    ("report", "devices", "locked_bytes", "state", "words"),
    [
        (None, [], None, OK, "no RDMA device"),
        (None, ["mlx5_1"], None, FAULT, "ucxx"),
        (WHEEL, [], 65536, OK, "posix/memory"),
        (WHEEL, ["mlx5_1"], None, FAULT, rdma.install_command()),
        (VERBS, ["mlx5_1"], None, OK, "rc_verbs/mlx5_1:1"),
        (VERBS, ["mlx5_1"], 65536, FAULT, "ulimit -l"),
        (VERBS, ["mlx5_10"], None, FAULT, "cannot use mlx5_10"),
        (VERBS, ["mlx5_0", "mlx5_1"], None, NOTICE, "cannot use mlx5_0"),
        ({"error": "No such device"}, ["mlx5_1"], None, FAULT, "No such device"),
    ],
)
def test_the_doctor_faults_a_device_that_cannot_be_used(report, devices, locked_bytes, state, words):
    finding = judge(report, devices, nvidia=False, locked_bytes=locked_bytes)
    assert finding.state == state and words in f"{finding.found} {finding.advice}"


@pytest.mark.parametrize("verbs", [None, Path("/opt/ucx/lib")])
def test_the_doctor_names_one_command_for_all_that_is_missing(verbs, monkeypatch, capsys):
    monkeypatch.setattr(rdma, "library", lambda: verbs)
    monkeypatch.setattr("shutil.which", lambda name: name == "conda")
    doctor._show([judge(None, ["mlx5_1"], nvidia=False, locked_bytes=None)])
    command = capsys.readouterr().out.splitlines()[-1]
    assert command.startswith(pip_install(UCXX)) and (" && conda create " in command) == (verbs is None)


@in_guests
def test_the_doctor_lists_the_verbs_of_the_ucx_that_was_found():
    finding = ucx(nvidia=False)
    assert finding.state == OK and "rc_verbs/rxe0:1" in finding.found and rdma.HOME_PREFIX in finding.found


@in_guests
def test_a_long_ucx_message_passes_both_adapters():
    with Neighbour("ucx", "echo", bytes(range(32))) as neighbour:
        before, data = packets(), os.urandom(1 << 20)
        neighbour.channel.send(b"", data)
        assert bytes(neighbour.channel.receive(30).payload) == data
        # A packet of RoCE carries 4 KiB at most.
        assert all(after - was >= len(data) // 4096 for was, after in zip(before, packets(), strict=True))


@in_guests
def test_weights_pass_the_adapter_over_ucx_and_a_crash_there_loses_no_block(tmp_path):
    """Both stores run in this guest, where UCX may use only verbs."""
    before = packets()[0]
    over_ucx = trio.run(fetch_through_a_crash, tmp_path, "fetcher", HOSTS[0])
    print(f"{over_ucx} bytes came over UCX, and the adapter received {(received := packets()[0] - before)} packets")
    assert received >= over_ucx // 4096 > 0


def up(site, host, *options, python=sys.executable, **settings):
    """The command that starts a peer. Its device has given figures, because an emulated one calibrates for minutes."""
    settings = {"preload": "false", "tasks": "off", **settings}
    environment = [f"MESH_{key.upper()}={value}" for key, value in settings.items()]
    device = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=1e9"
    command = [python, *MESH[1:], "up", "--site", site, "--listen", f"{host}:7700", "--device", device]
    return ["env", *environment, *command, *options]


def output_of(*arguments):
    return subprocess.run([*MESH, *arguments], stdout=subprocess.PIPE, text=True, check=False).stdout


def run_job_of_two_shards(client, model="model"):
    """Checks its tokens. Returns its shards, and the packets that each guest's adapter received meanwhile."""
    folder = Path(os.environ["ISTHMUS_TEST_JOB"])
    job = client.submit(model=str(folder / model), constraints={"shards": [2], "draft": "off"})
    job.wait()
    before = packets()
    answer = job.generate(rdma_job.PROMPT, max_tokens=rdma_job.TOKENS, temperature=0)
    received = [after - was for was, after in zip(before, packets(), strict=True)]
    print(f"the adapters received {received} packets")
    assert list(answer.token_ids) == json.loads((folder / "tokens.json").read_text())[model]
    shards = job.plan.stages[0].shards
    job.cancel()
    return shards, received


@pytest.fixture(name="slow_tcp")
def _slow_tcp():
    """Soft-RoCE is no faster than TCP. A delay puts TCP behind, as it is on a real fabric. RoCE and gossip use UDP."""
    for command in (
        "qdisc add dev eth0 root handle 1: prio bands 4",
        "qdisc add dev eth0 parent 1:4 netem delay 4ms",
        "filter add dev eth0 parent 1: protocol ip u32 match ip protocol 6 0xff flowid 1:4",
    ):
        subprocess.run(["tc", *command.split()], check=True)
    yield
    subprocess.run(["tc", "qdisc", "delete", "dev", "eth0", "root"], check=True)


@contextmanager
def two_sites(monkeypatch, name, **settings):
    """A client of a new cluster with a site in each guest. `name` tells its files from those of other clusters."""
    data = f"XDG_DATA_HOME=/run/{name}"
    monkeypatch.setenv(*data.split("="))
    subprocess.run([*MESH, "cluster", "create", "--site", "a"], check=True)
    with ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(up("a", HOSTS[0], **settings))).kill)
        poll(lambda: look(f"{HOSTS[0]}:7700").answer is Responder.TLS)  # far cheaper than a command that fails
        invitation = poll(lambda: output_of("invite", "--site", "b"))
        run_there(sys.executable, "-c", f"open('/run/invitation', 'w').write({invitation!r})")
        second = up("b", HOSTS[1], "--invite", "/run/invitation", **settings)
        stack.callback(stack.enter_context(RemoteProcess(["env", data, *second])).kill)
        client = stack.enter_context(mesh.connect())
        poll(lambda: any(link.measured for link in client.topology().links))
        yield client


@in_guests
def test_slim_sites_choose_ucx_by_themselves_and_shards_of_a_gguf_file_give_its_tokens(monkeypatch, slow_tcp):
    with two_sites(monkeypatch, "chosen", python=SLIM_PYTHON) as client:
        shards, received = run_job_of_two_shards(client, "model.gguf")
        print(output_of("topology"))
        assert {(shard.site, shard.backend) for shard in shards} == {("a", "ggml"), ("b", "ggml")}
        assert min(received) >= ALL_REDUCES
        poll(lambda: [link.transport for link in client.topology().links] == ["ucx", "ucx"])


@in_guests
def test_shards_on_a_trusted_fabric_sum_over_ucx_and_give_transformers_tokens(monkeypatch):
    with two_sites(monkeypatch, "forced", transport="ucx", trusted_fabric="a,b") as client:
        shards, received = run_job_of_two_shards(client)
        assert {shard.site for shard in shards} == {"a", "b"} and min(received) >= ALL_REDUCES


@in_guests
def test_nodes_of_a_site_choose_ucx_by_themselves(tmp_path):
    """submitit's local mode starts both nodes in this guest, where UCX may use only verbs.

    So their all-reduces take shared memory, and the adapter carries the frame of each step.
    """
    (settings := tmp_path / "site.toml").write_text(
        'engine = "slurm"\nnodes = 2\n[engine_options]\ncluster = "local"\n'
    )
    with ExitStack() as stack:
        command = up("lab", "127.0.0.1", "--config", settings, "--data-dir", tmp_path / "data")
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        poll(lambda: "n1-cpu0" in (status := output_of("status", "--verbose")) and "n0-cpu0" in status)
        shards, received = run_job_of_two_shards(stack.enter_context(mesh.connect()), "model.gguf")
        assert {shard.device for shard in shards} == {"n0-cpu0", "n1-cpu0"} and received[0] >= rdma_job.TOKENS


def poll(find):
    """The first true value of `find()`. It pauses for a second, because an emulated processor has none to spare."""
    deadline = time.monotonic() + 180
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(1)
    return found
