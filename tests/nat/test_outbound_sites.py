"""A site that only dials out is a full member, in every kind of network."""

import json
import socket
import subprocess
from urllib.parse import urlsplit

import pytest

import mesh
from simulations.nat.gateway import natpmp_service
from simulations.nat.internet import InternetAccess
from simulations.processes import MESH
from tests.support.e2e.small import write_model
from tests.support.nat.two_stages import TOKENIZER, generate, hosts_of_workers, new_model, serve, submit, wait_for_path
from tests.support.paths import PROGRAMS

pytestmark = pytest.mark.long

PROGRAM = PROGRAMS / "small_program.py"
#: What is open where a firewall lets in one port.
ONE_PORT = """table ip firewall { chain input { type filter hook input priority filter; policy drop
    iifname "lo" accept; ct state established, related accept; th dport 7700 accept; }; }"""


@pytest.fixture
def hub(internet, fleet):
    """The one public site. It has no device, and only one port."""
    machine = internet.machine()
    machine.namespace.nft(ONE_PORT)
    fleet.add("hub", machine, device=["none"])
    return machine


@pytest.fixture
def homes(internet, fleet, hub):
    """Starts two sites whose path is relayed, with more settings."""

    def start(**settings):
        fleet.add("a", internet.machine(InternetAccess.PORT_RESTRICTED), **settings)
        fleet.add("b", internet.machine(InternetAccess.SYMMETRIC), **settings)
        fleet.wait_connected()

    return start


def test_tasks_run_at_another_home_and_large_results_come_back(fleet, homes):
    homes(tasks="trusted")

    def run(client):
        made = mesh.task(lambda: bytes(range(256)) * 4096, sites=["b"])
        return mesh.task(len, made, sites=["a"]).result(), made.result()

    assert fleet.call("a", run) == (1 << 20, bytes(range(256)) * 4096)


def test_two_homes_train_together(fleet, homes):
    homes(training="trusted")

    def train(client):
        data = dict.fromkeys("ab", str(PROGRAM))
        job = mesh.train(f"{PROGRAM}:make", data=data, rounds=3, steps=5, strategy="diloco", memory="200MiB")
        job.wait()
        progress = job.progress()
        return progress.round, sorted(progress.took_part)

    assert fleet.call("a", train, timeout_s=300) == (3, ["a", "b"])


def test_a_home_succeeds_the_owner_in_another_and_a_client_follows_through_the_hub(internet, fleet, hub, homes):
    fleet.add("owner", internet.machine(InternetAccess.UDP_BLOCKED), device=["none"])
    homes()
    model, expected = new_model(fleet, "owner")
    job = submit(fleet, "owner", model, "ab")
    at_hub = {"peer": fleet.address("hub")}
    assert generate(fleet, "a", job, len(expected), **at_hub) == expected
    fleet.wait(lambda: fleet.call("owner", lambda client: client.job(job).refresh().successors), "it has successors")
    fleet.kill("hub")  # so that it is no successor
    fleet.start("hub")
    fleet.wait_connected()
    fleet.wait(lambda: generate(fleet, "owner", job, len(expected)) == expected, "the job answers again")
    fleet.kill("owner")
    owner = lambda client: client.job(job).refresh().owner  # noqa: E731
    fleet.wait(lambda: fleet.call("a", owner, **at_hub) != "owner", "a successor has the job")
    assert generate(fleet, "a", job, len(expected), **at_hub) == expected


def test_a_site_whose_only_way_out_is_a_proxy_joins_and_serves(internet, fleet, hub):
    router = internet.router(InternetAccess.PROXY_ONLY, login="user:password")
    fleet.add("office", router.machine(), proxy=router.proxy_url)
    fleet.add("home", internet.machine(InternetAccess.PORT_RESTRICTED))
    fleet.wait_connected()
    assert "proxy" in wait_for_path(fleet, "office", "home", "relayed").why
    serve(fleet, "office", "home")
    assert fleet.address("hub") in router.proxy.targets
    assert "password" not in fleet.log("office")


def test_two_sites_behind_one_router_use_their_local_addresses(internet, fleet, hub):
    router = internet.router()
    for site in "ab":
        fleet.add(site, router.machine())
    fleet.wait_connected()
    assert "one router" in wait_for_path(fleet, "a", "b", "direct").why

    def stays_inside():
        assert hosts_of_workers(fleet, "a") == {fleet.machines["b"].host}

    serve(fleet, "a", "b", stays_inside)


def test_one_forwarded_port_at_each_router_is_enough(internet, fleet, hub):
    for site in "ab":
        machine = internet.machine(InternetAccess.SYMMETRIC)
        for protocol in ("tcp", "udp"):
            machine.router.forward(protocol, 7700, machine.host)
        fleet.add(site, machine, advertise=f"{machine.public_host}:7700")
    fleet.wait_connected()
    serve(fleet, "a", "b")
    assert wait_for_path(fleet, "a", "b", "direct").advice == ""
    assert fleet.run("a", "reach").returncode == 0


def test_the_advice_for_a_relayed_pair_is_shown_everywhere_and_makes_it_direct(fleet, homes):
    homes()
    path = wait_for_path(fleet, "a", "b", "relayed")
    assert path.via == "hub" and "port_mapping" in path.advice
    for command in ("reach", "topology"):
        assert any(
            (each["kind"], each["why"], each["advice"]) == ("relayed", path.why, path.advice)
            for each in json.loads(fleet.run("a", command, "--json").stdout)["paths"]
        )
    findings = json.loads(fleet.run("a", "doctor", "--json").stdout)["findings"]
    assert {
        "what": "path to b",
        "state": "notice",
        "found": f"relayed via hub: {path.why}",
        "advice": path.advice,
    } in findings

    with natpmp_service(fleet.machines["b"].router) as mappings:
        fleet.leave("b")
        fleet.sites["b"].settings["port_mapping"] = True
        fleet.start("b")
        fleet.wait_connected()
        wait_for_path(fleet, "a", "b", "direct")
        serve(fleet, "a", "b")
        fleet.leave("b")
        assert not mappings.table


def test_a_first_site_at_home_with_a_mapped_port_invites_others(internet, fleet):
    first = internet.machine(InternetAccess.PORT_RESTRICTED)
    with natpmp_service(first.router) as mappings:
        fleet.add("first", first, port_mapping=True, http="127.0.0.1:0", device=["none"])
        fleet.wait_ready()
        invitation = fleet.run("first", "invite").stdout.strip()
        fleet.add("second", internet.machine(InternetAccess.SYMMETRIC), invitation=invitation, device=["none"])
        fleet.wait_connected()
        wait_for_path(fleet, "first", "second", "direct")

        url = urlsplit(json.loads(fleet.run("first", "guest", "add", "sam", "--json").stdout)["url"])
        assert url.hostname == first.public_host
        fleet.machines["second"].namespace.call(lambda: socket.create_connection((url.hostname, url.port), 30).close())
        fleet.run("first", "guest", "close")
        fleet.wait(lambda: len(mappings.table) == 1, "the router has the guests' port back")


def test_the_drills_of_routers_and_relays_pass(namespaces, tmp_path):
    model = write_model(tmp_path / "tiny", TOKENIZER)
    command = [*MESH, "drill", "run", "router-restart", "router-address", "kill-relay", "--model", model, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [run["passed"] for run in json.loads(done.stdout)["runs"]] == [True] * 3
