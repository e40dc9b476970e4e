"""Peers come, go, stop and die in the middle of a sentence; clients and commands too. Nothing is lost, nothing stays.

All sites lie 30 ms apart, so that a stream lasts for seconds although the model is tiny. What is sampled depends on the
seed alone: every disturbed stream must say what the undisturbed one said.
"""

import contextlib
import json
import math
import os
import signal
import sys
import time

import grpc
import httpx
import psutil
import pytest

import mesh
from mesh.daemon.services.slots import SIZES
from mesh.wire.v1 import mesh_pb2
from simulations.processes import Fleet, SiteSpec, free_ports, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, ON_GGML, READY_TIMEOUT_S, SPEED
from tests.support.e2e.noise import make_noise, ports_of
from tests.support.e2e.small import (
    COMMAND_S,
    all_ended,
    command,
    ended,
    eventually,
    interpreters,
    member,
    python,
    steady,
    workers,
)

SITES = ("a", "b", "c")
DISTANCES = {frozenset(pair): 30.0 for pair in (("a", "b"), ("a", "c"), ("b", "c"))}
DEVICES = (f"cpu,threads=1,memory=600MiB,{SPEED}",)
PROMPT, TOKENS, SOON = "Once upon a time", 120, 15
SAMPLING = {"temperature": 1.0, "top_k": 3, "seed": 22}
SAMPLED = {**SAMPLING, "ignore_eos": True}
CONTEXT = 512
SHAPE = {"shards": [1, 1, 1], "context": CONTEXT, **ON_GGML}
NOISE_S = float(os.environ.get("ISTHMUS_NOISE_S", "6"))
RECOVERY_S = 90.0


class Mesh3:
    """Three sites and a job over all of them, restored before each test that needs it."""

    def __init__(self, fleet, client, model):
        self.fleet, self.client, self.model = fleet, client, model
        self.job = None

    def whole(self):
        """Every site up and seen by every other."""
        for name in SITES:
            if not self.fleet.alive(name):
                self.fleet.start(name)
        for name in SITES:
            wait_converged(self.fleet, name, CONVERGE_TIMEOUT_S)

    def ready(self):
        """A job of three stages, owned by the first site; the one of the test before where it still is one."""
        self.whole()
        if self.job is not None and (self.job.refresh().state != "ready" or len(self.job.plan.sites) < len(SITES)):
            self.job.cancel(unless_shared=False)
            self.job = None
        if self.job is None:
            self.job = self.submit(self.client)
        return self.job

    def empty(self):
        """Every site up, without the job of the tests before, which may have got another owner."""
        self.whole()
        if self.job is not None:
            with contextlib.suppress(mesh.MeshError):
                self.job.cancel(unless_shared=False)
            self.job = None

    def submit(self, client):
        """A job over all three sites. A site that was lost a moment ago is not planned on at once."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        job = client.submit(self.model, constraints=SHAPE)
        job.wait(max(1.0, deadline - time.monotonic()))
        assert set(job.plan.sites) == set(SITES)
        return job

    def victim(self, role):
        """The site of the last stage that is not the owner's, or of the first such."""
        others = [site for site in self.job.plan.ring if site != "a"]
        return others[-1 if role == "last" else 0]


@pytest.fixture(scope="module")
def mesh3(exact_gguf):
    sites = [SiteSpec(name, DEVICES) for name in SITES]
    with (
        Fleet(sites, rtts_ms=DISTANCES, settings=NO_PROBES, http=True) as fleet,
        mesh.Mesh(fleet.address("a")) as client,
    ):
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield Mesh3(fleet, client, exact_gguf)
        print(*map(fleet.log, SITES), sep="\n")  # a failure ends the fleet, and pytest shows this with it


@pytest.fixture
def job(mesh3):
    return mesh3.ready()


@pytest.fixture(scope="module")
def said(mesh3):
    """What an undisturbed stream says."""
    tokens = mesh3.ready().generate(PROMPT, max_tokens=TOKENS, **SAMPLED).token_ids
    assert len(tokens) == TOKENS
    prompt = mesh3.job.tokenize(PROMPT)
    assert steady(mesh3.model, prompt, tokens, **SAMPLING), "rounding could change a token: take another seed"
    return tokens


def through(job, act, after=SOON, tokens=TOKENS):
    """A stream with `act` called once `after` tokens have come: its tokens, and the longest gap in seconds."""
    gap_s, acted, last = 0.0, False, time.monotonic()
    with job.stream(PROMPT, max_tokens=tokens, idle_timeout_s=RECOVERY_S, **SAMPLED) as stream:
        for _ in stream:
            now = time.monotonic()
            gap_s, last = max(gap_s, now - last), now
            if not acted and len(stream.generation.token_ids) >= after:
                acted = True
                act()
        assert acted
        return stream.generation.token_ids, gap_s


def metric(fleet, site, name):
    import urllib.request

    with urllib.request.urlopen(f"http://{fleet.http_address(site)}/metrics", timeout=10) as answer:
        lines = answer.read().decode().splitlines()
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.startswith(name) and not line.startswith("#"))


def all_workers(fleet):
    return [worker for name in fleet.sites if fleet.alive(name) for worker in workers(fleet.pid(name))]


@contextlib.contextmanager
def no_new_worker(fleet, site):
    """Suspends a site's fork servers, so that a job stays loading for the block, however fast the machine is."""
    servers = [each for each in interpreters(fleet.pid(site)) if "fork_server" in " ".join(each.cmdline())]
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.suspend()
            stack.callback(server.resume)
        yield


def idle(fleet):
    """True once the workers of all sites take no more steps: their processor time stands still."""

    def spent():
        return sum(sum(worker.cpu_times()[:2]) for worker in all_workers(fleet))

    before, tokens = spent(), metric(fleet, "a", "isthmus_tokens_total")
    time.sleep(0.5)
    return metric(fleet, "a", "isthmus_tokens_total") == tokens and spent() - before < 0.2


# -- noise


def test_random_bytes_at_every_port_change_nothing(mesh3, job, said):
    """Throw noise at all that daemons and workers listen on: the tokens, the processes and the epoch stay the same."""
    fleet, client = mesh3.fleet, mesh3.client
    daemons = [psutil.Process(fleet.pid(name)) for name in fleet.sites]
    before = all_workers(fleet)
    assert len(before) == len(fleet.sites)
    tcp, udp = ports_of([*daemons, *before])
    assert len(tcp) >= len(daemons) + len(before)
    assert len(udp) >= len(daemons)
    job.generate(PROMPT, max_tokens=4, **SAMPLED)
    descriptors = [process.num_fds() for process in (*daemons, *before)]
    epoch = job.refresh().epoch
    with make_noise(tcp, udp, seed=5) as thrown:
        end = time.monotonic() + NOISE_S
        while True:
            assert job.generate(PROMPT, max_tokens=TOKENS, **SAMPLED).token_ids == said
            if time.monotonic() > end:
                break
    print(f"{thrown.datagrams} datagrams, {thrown.connections} connections at {len(tcp)} + {len(udp)} ports")
    assert thrown.datagrams > 100 and thrown.connections > 100
    assert job.refresh().epoch == epoch
    assert all_workers(fleet) == before
    fleet.check()
    assert [member(client, name) for name in fleet.sites] == ["alive"] * len(fleet.sites)

    def let_go():
        now = [process.num_fds() for process in (*daemons, *before)]
        return all(after <= was + 6 for was, after in zip(descriptors, now, strict=True))

    eventually(let_go, what="the closing of the connections that the noise had opened")


# -- clients


CLIENT = """
import sys, mesh
job = mesh.connect(sys.argv[1]).job(sys.argv[2])
for chunk in job.stream("Once upon a time", max_tokens=450, ignore_eos=True, temperature=1.0, seed=1):
    print(len(chunk.token_ids), flush=True)
"""


@pytest.mark.parametrize("site", ["a", "b"], ids=["of the owner", "of another peer"])
@pytest.mark.in_ci("another")
def test_the_request_of_a_client_that_vanishes_is_ended(mesh3, job, said, site):
    with python(CLIENT, mesh3.fleet.address(site), job.id) as client:
        for _ in range(SOON):
            assert client.stdout.readline()
        client.kill()
    eventually(lambda: idle(mesh3.fleet), 10.0, "the end of the request's steps")
    # The room it had in the cache is free: a request that needs nearly all of it starts at once.
    with job.stream(PROMPT, max_tokens=CONTEXT, idle_timeout_s=10.0, **SAMPLED) as stream:
        for _ in stream:
            if len(stream.generation.token_ids) >= SOON:
                break
    eventually(lambda: idle(mesh3.fleet), 15.0, "the end of the request's steps")
    assert job.generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]


def test_ctrl_c_ends_a_generation_with_130_and_its_request(mesh3, job):
    arguments = ("--max-tokens", 450, "--ignore-eos", "--peer", mesh3.fleet.address("a"))
    process = command("generate", job.id, PROMPT, *arguments)
    assert process.stdout.read(8)
    process.send_signal(signal.SIGINT)
    code, _, err = ended(process)
    assert (code, err) == (130, "")
    eventually(lambda: idle(mesh3.fleet), 15.0, "the end of the request's steps")


#: `mesh` that prints a line once it waits for its job. Workers may start before the command has the job's id.
ANNOUNCING = """
import sys
from mesh.cli import main, progress
load = progress.load
progress.load = lambda *arguments: print(flush=True) or load(*arguments)
sys.exit(main())
"""


def test_ctrl_c_ends_a_submission_with_130_and_the_job_goes_on(mesh3, job):
    job.cancel(unless_shared=False)
    eventually(lambda: not all_workers(mesh3.fleet), 15.0, "the end of the workers before")
    arguments = "submit", mesh3.model, "-c", "shards=1,1,1", "-c", "backend=ggml", "--peer", mesh3.fleet.address("a")
    with no_new_worker(mesh3.fleet, "c"):
        process = command(*arguments, program=(sys.executable, "-c", ANNOUNCING))
        assert process.stdout.readline() == "\n"
        process.send_signal(signal.SIGINT)
        code, out, err = ended(process)
    assert (code, out) == (130, "")
    (live,) = [entry for entry in mesh3.client.jobs() if entry.state not in ("failed", "cancelled")]
    # Lines of progress may come before.
    assert err.splitlines()[-1] == f"job {live.id} goes on without this command; `mesh cancel {live.id}` ends it"
    mesh3.client.job(live.id).cancel()
    eventually(lambda: not all_workers(mesh3.fleet), 15.0, "the end of the workers")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.in_ci(rows=1)
def test_a_signal_ends_a_peer_that_found_nobody(tmp_path, number):
    (port,) = free_ports(1)
    process = command(
        "up", "--site", "lonely", "--listen", "127.0.0.1:0", "--join", f"127.0.0.1:{port}",
        "--data-dir", tmp_path / "data", "--device", f"cpu,threads=1,memory=100MiB,{SPEED}",
    )  # fmt: skip
    up, _, page, api, join, ready = (process.stdout.readline().strip() for _ in range(6))
    address, url = up.removeprefix("lonely is up at "), page.rpartition(" ")[2]
    assert address.startswith("127.0.0.1:") and url.startswith("http://127.0.0.1:") and api.endswith(f" {url}/v1")
    assert f"`mesh up --site NAME --listen 127.0.0.1:0 --join {address}`" in join and ready == "ready"
    next(line for line in process.stderr if f"nobody answers at 127.0.0.1:{port}" in line)
    process.send_signal(number)
    code, _, _ = ended(process)
    assert code == 0


def test_ctrl_c_ends_a_peer_that_is_still_starting(tmp_path):
    # No figures are stated, so the start spends seconds in a process of its own that measures.
    where = ("--listen", "127.0.0.1:0", "--data-dir", tmp_path / "data")
    process = command("up", *where, "--device", "cpu,threads=1,memory=100MiB")
    eventually(lambda: interpreters(process.pid), COMMAND_S, "the discovery of devices")
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    code, out, err = ended(process)
    assert (code, out) == (0, "")
    assert all("finding this machine's devices" in line for line in err.splitlines())


# -- workers


def test_a_worker_that_dies_while_loading_is_replaced(mesh3, job, said):
    job.cancel(unless_shared=False)
    eventually(lambda: not all_workers(mesh3.fleet), 15.0, "the end of the workers")
    with no_new_worker(mesh3.fleet, "c"):
        mesh3.job = again = mesh3.client.submit(mesh3.model, constraints=SHAPE)
        victim = eventually(lambda: workers(mesh3.fleet.pid("b")), COMMAND_S, "a worker at b")[0]
        assert again.refresh().state == "loading"
        victim.kill()
    again.wait(READY_TIMEOUT_S)
    assert again.refresh().epoch > 1
    assert again.generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]
    assert len(all_workers(mesh3.fleet)) == len(again.plan.sites)


@pytest.mark.parametrize("role", ["owner", "last"])
@pytest.mark.in_ci("last")
def test_a_worker_that_dies_costs_no_token_and_no_site(mesh3, job, said, role):
    fleet = mesh3.fleet
    site = "a" if role == "owner" else mesh3.victim(role)
    (victim,) = workers(fleet.pid(site))
    tokens, _ = through(job, victim.kill)
    assert tokens == said
    assert fleet.alive(site)
    assert len(all_workers(fleet)) == len(job.plan.sites)


# -- sites


def test_a_crowd_of_watchers_is_told_so_and_silences_nobody_else(mesh3, job, said):
    address = mesh3.fleet.address("a")
    with contextlib.ExitStack() as held:
        clients = [held.enter_context(mesh.Mesh(address)) for _ in range(4)]
        watches = []
        with pytest.raises(grpc.RpcError) as refused:
            for number in range(2 * SIZES["watchers"]):
                # Without the client around it, which goes on by asking where there is no room to watch.
                connection = clients[number % 4]._connection
                watch = connection.begin(connection.stub.Watch, mesh_pb2.JobRef(job=job.id), timeout=COMMAND_S)
                watches.append(watch)
                next(watch)
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert len(watches) > SIZES["watchers"] // 2
        assert mesh3.client.status()["site"] == "a"
        assert through(job, lambda: None)[0] == said
        for watch in watches:
            watch.cancel()
    eventually(lambda: mesh3.client.job(job.id).status == "ready", what="room for watchers after the crowd has left")


@pytest.mark.parametrize("role", ["last", "middle"])
@pytest.mark.in_ci("middle")
def test_a_site_that_leaves_costs_no_token(mesh3, job, said, role):
    fleet, left = mesh3.fleet, []
    site = mesh3.victim(role)
    process = fleet._processes[site]
    tokens, _ = through(job, lambda: process.send_signal(signal.SIGTERM))
    left.append(process.wait(30))
    assert tokens == said
    assert left == [0]
    assert member(mesh3.client, site) == "left"
    assert site not in job.plan.sites
    all_ended(process.pid)
    assert "Traceback" not in fleet.log(site)


def test_a_site_that_stands_still_costs_no_token_and_does_no_harm_when_it_returns(mesh3, job, said):
    fleet = mesh3.fleet
    site = mesh3.victim("last")
    try:
        tokens, gap_s = through(job, lambda: fleet.pause(site))
        assert tokens == said
        print(f"the stream stood still for {gap_s:.1f} s")
        assert gap_s < 45.0  # real time, because it is what a user waits
        assert site not in job.plan.sites
        epoch = job.refresh().epoch
        eventually(lambda: member(mesh3.client, site) == "dead", what="the loss of the site")
    finally:
        fleet.resume(site)
    assert job.generate(PROMPT, max_tokens=TOKENS, **SAMPLED).token_ids == said
    wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
    eventually(lambda: member(mesh3.client, site) == "alive", what="the return of the site")

    def has_only_idle_workers():
        (row,) = (row for row in mesh3.client.status()["sites"] if row["site"] == site)
        return len(row["idle_workers"]) == len(workers(fleet.pid(site))) == 1

    eventually(has_only_idle_workers, what="the idleness of the worker that nobody listens to")
    assert job.generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]
    assert job.refresh().epoch == epoch
    fleet.check()


def test_an_owner_that_stands_still_is_succeeded_and_gives_way_when_it_returns(mesh3, job, said):
    fleet = mesh3.fleet
    eventually(lambda: job.refresh().successors, what="successors of the owner")
    with mesh.connect(fleet.address("b")) as beside:
        try:
            fleet.pause("a")
            eventually(lambda: owners(beside, job) in (["b"], ["c"]), RECOVERY_S, "another owner")
            there = beside.job(job.id)
            assert there.wait(RECOVERY_S).generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]
        finally:
            fleet.resume("a")
        eventually(lambda: owners(mesh3.client, job) == owners(beside, job) != ["a"], what="one owner for everybody")
    assert eventually(lambda: served(job), RECOVERY_S, "an answer through the former owner") == said[:SOON]
    fleet.check()


def owners(client, job):
    """Who owns the job, as the client's peer has it."""
    return [entry.owner for entry in client.jobs() if entry.id == job.id]


def served(job):
    try:
        return job.generate(PROMPT, max_tokens=SOON, idle_timeout_s=RECOVERY_S, **SAMPLED).token_ids
    except mesh.PeerUnreachable:  # the connection of before the pause
        return []


def test_an_owner_that_leaves_hands_its_job_over_in_mid_stream(mesh3, said):
    mesh3.empty()
    fleet = mesh3.fleet
    with mesh.connect(fleet.address("b")) as client:
        job = mesh3.submit(client)
        eventually(lambda: job.refresh().successors, what="successors of the owner")
        process = fleet._processes["b"]

        def leave():
            process.send_signal(signal.SIGTERM)
            eventually(lambda: client.status()["state"] == "leaving", what="the peer's intention to leave")
            with pytest.raises(mesh.PeerUnreachable, match="b is leaving"):
                client.submit(mesh3.model)

        tokens, _ = through(job, leave)
        assert tokens == said
        assert process.wait(30) == 0
        all_ended(process.pid)
        again = mesh3.client.job(job.id)
        assert again.refresh().owner in ("a", "c")
        assert again.generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]
        again.cancel()
    eventually(lambda: not all_workers(fleet), what="the end of the job's workers")
    assert member(mesh3.client, "b") == "left"
    assert "Traceback" not in fleet.log("b")


def test_a_killed_owner_costs_no_token_and_hears_where_its_job_went(mesh3, said):
    """It is the peer that the client talks to as well, and runs a stage."""
    mesh3.empty()
    fleet = mesh3.fleet
    with mesh.connect(fleet.address("b")) as client:
        job = mesh3.submit(client)
        eventually(lambda: job.refresh().successors, what="successors of the owner")
        own = workers(fleet.pid("b"))
        tokens, gap_s = through(job, lambda: os.kill(fleet.pid("b"), signal.SIGKILL), after=40)
        assert tokens == said
        print(f"the stream stood still for {gap_s:.2f} s")
        assert job.refresh().owner in ("a", "c")
        assert not psutil.wait_procs(own, timeout=5.0)[1]
    fleet._processes["b"].wait(5)
    fleet.start("b")
    wait_converged(fleet, "b", CONVERGE_TIMEOUT_S)
    with mesh.connect(fleet.address("b")) as client:
        eventually(lambda: owners(client, job) in (["a"], ["c"]), what="the job at its former owner")
        again = client.job(job.id)
        assert again.generate(PROMPT, max_tokens=SOON, **SAMPLED).token_ids == said[:SOON]
        again.cancel()


def test_a_killed_peer_costs_its_clients_no_token(mesh3, said):
    """It has no part in the job. Over gRPC the client goes on by itself, over HTTP it asks again."""
    mesh3.whole()
    fleet = mesh3.fleet
    job = mesh3.client.submit(mesh3.model, constraints={**SHAPE, "sites": ["a", "c"], "shards": [1, 1]})
    job.wait(READY_TIMEOUT_S)
    body = {"model": job.id, "prompt": PROMPT, "max_tokens": TOKENS, "stream": True, **SAMPLED}
    whole, _ = read_http(fleet, "a", body)
    with mesh.connect(fleet.address("b")) as client:
        had, last = read_http(fleet, "b", body, most=SOON)
        tokens, _ = through(client.job(job.id), lambda: os.kill(fleet.pid("b"), signal.SIGKILL))
    assert tokens == said
    assert had + read_http(fleet, "c", body, last=last)[0] == whole
    assert job.refresh().epoch == 1
    job.cancel()


def read_http(fleet, site, body, *, last="", most=math.inf):
    """The texts of up to `most` events of a streamed completion, and the id of the last one."""
    texts = []
    headers = {"last-event-id": last} if last else {}
    with httpx.stream(
        "POST", f"http://{fleet.http_address(site)}/v1/completions", json=body, headers=headers, timeout=RECOVERY_S
    ) as answer:
        for line in answer.iter_lines():
            if line.startswith("id: "):
                last = line.removeprefix("id: ")
            elif line.startswith("data: {"):
                texts.append(json.loads(line.removeprefix("data: "))["choices"][0]["text"])
                if len(texts) >= most:
                    break
    return texts, last
