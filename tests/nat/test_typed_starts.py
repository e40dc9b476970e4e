"""The README's commands on machines whose address, IP version or clock is not the usual one."""

import json
import math
import time
from unittest import mock
from urllib.request import urlopen

import pytest

from mesh.identity import certificate
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from simulations.nat.internet import InternetAccess
from simulations.nat.typed import TypedFleet
from simulations.processes import MESH
from tests.support.nat.changing import timed
from tests.support.nat.two_stages import serve, wait_for_path

pytestmark = pytest.mark.long

NONE = ("--device", "none")


@pytest.fixture
def typed(internet):
    with TypedFleet(internet, {site: internet.machine() for site in ("hub", "kim")}) as typed:
        typed.publish_hub()
        yield typed
        print(*(f"--- {site}\n{typed.log(site)}" for site in typed.machines), sep="\n")


def start_hub(typed, listen="0.0.0.0:7700"):
    typed.type("hub", "cluster", "create", "lab", "--site", "hub")
    typed.type("hub", "up", "-d", "--site", "hub", "--listen", listen, *NONE)


def status(typed, site):
    return json.loads(typed.type(site, "status", "--json"))


def wait_for(holds):
    deadline = time.monotonic() + 120
    while not (value := holds()):
        assert time.monotonic() < deadline
        time.sleep(0.5)
    return value


def join(typed, site="kim"):
    typed.type(site, "join", typed.invite(site), *NONE)
    wait_for(lambda: [member["state"] for member in status(typed, site)["members"]].count("alive") >= 2)


def give_ipv6(typed, site, *, keeps_ipv4):
    machine = typed.machines[site]
    number = machine.host.split(".")[2]
    typed.internet.backbone.sysctl("ipv6/conf/all/forwarding", 1)
    typed.internet.backbone.ip(f"address add 2001:db8:{number}::1/64 dev line{number} nodad")
    machine.namespace.ip(
        *(() if keeps_ipv4 else (f"address delete {machine.host}/24 dev eth0",)),
        f"address add 2001:db8:{number}::2/64 dev eth0 nodad",
        f"route add ::/0 via 2001:db8:{number}::1",
    )


@pytest.mark.parametrize(("listen", "hub_has_ipv4"), [("[::]:7700", True), ("0.0.0.0:7700", False)])
def test_a_machine_with_only_ipv6_joins(typed, listen, hub_has_ipv4):
    give_ipv6(typed, "hub", keeps_ipv4=hub_has_ipv4)
    give_ipv6(typed, "kim", keeps_ipv4=False)
    start_hub(typed, listen)
    join(typed)
    assert status(typed, "kim")["address"] == "[2001:db8:2::2]:7700"


def test_a_machine_with_only_ipv6_is_told_how_its_hub_can_offer_it(typed):
    give_ipv6(typed, "kim", keeps_ipv4=False)
    start_hub(typed)
    assert "start hub with `mesh up --listen [::]:7700`" in typed.type("kim", "join", typed.invite("kim"), check=False)


def test_a_hub_with_a_new_address_invites_to_it_and_stays_open(typed):
    start_hub(typed)
    typed.machines["hub"].change_address()
    typed.machines["home"] = typed.internet.machine(InternetAccess.PORT_RESTRICTED)
    address = f"{typed.machines['hub'].host}:7700"
    assert Invitation.parse(typed.type("hub", "invite").strip()).addresses == (address,)
    for site in ("kim", "home"):
        join(typed, site)
    assert (status(typed, "hub")["address"], status(typed, "hub")["problems"]) == (address, [])


def test_a_cluster_that_a_fast_clock_created_works_once_the_clock_is_right(typed):
    typed.type("hub", "cluster", "create", "lab", "--site", "hub")
    (data_dir,) = (path.parent for path in typed.folder("hub").rglob("authority"))
    data_dir.rename(data_dir.with_name("unused"))
    with mock.patch.object(certificate, "EARLIEST_S", math.inf):  # as 0.5 dated it
        Authority.create_cluster(data_dir, "lab", "hub", time.time() + 9 * 3600)
    assert "by a clock that was ahead" in typed.type("hub", "doctor", "--site", "hub", check=False)
    typed.type("hub", "up", "-d", "--site", "hub", "--listen", "0.0.0.0:7700", *NONE)
    join(typed)
    # Kim calls the hub for this, over TLS.
    typed.type("hub", "token", "create", "sam")
    assert "sam" in typed.type("kim", "token", "list")


def test_the_doctor_finds_no_fault_in_a_stopped_hub_without_devices(typed):
    start_hub(typed)
    typed.type("hub", "down")
    assert "none on this machine" in typed.type("hub", "doctor")


def test_a_pair_without_a_path_is_named_with_its_remedy_everywhere(internet, fleet):
    fleet.add("hub", internet.machine(), device=["none"], relay_mbps=0)
    for site in "ab":
        fleet.add(site, internet.machine(), device=["none"], relay_mbps=0, http="127.0.0.1:7780")
    fleet.wait_connected()
    b = fleet.machines["b"].host
    fleet.machines["a"].namespace.ip(f"route add blackhole {b}")
    (problem,) = fleet.wait(lambda: fleet.call("a", lambda client: client.status()["problems"]), "a finds a problem")
    assert (problem["where"], problem["cause"]) == ("a - b", "no_path") and "firewall" in problem["advice"]
    for command in ("status", "reach", "doctor"):
        assert problem["advice"] in " ".join(fleet.run("a", command).stdout.split())
    fleet.wait(lambda: f"a - b {problem['found']}: {problem['advice']}" in fleet.log("a"), "a logs it")

    def metrics(client):
        with urlopen("http://127.0.0.1:7780/metrics") as response:
            return response.read().decode()

    assert 'cause="no_path"' in fleet.call("a", metrics)
    fleet.machines["a"].namespace.ip(f"route delete blackhole {b}")
    fleet.wait(lambda: not fleet.call("a", lambda client: client.status()["problems"]), "the problem has gone")


#: Makes a peer's clock run ahead by the seconds in a file.
FAST_CLOCK = """
import os, pathlib, time
true_time, ahead = time.time, pathlib.Path(os.environ["AHEAD"])
time.time = lambda: true_time() + float(ahead.read_text() or 0)
"""


def test_a_running_hub_follows_its_corrected_clock_and_a_newcomer_joins_it(internet, fleet, tmp_path):
    (ahead := tmp_path / "ahead").write_text(str(9 * 3600))
    command = (*MESH[:-1], FAST_CLOCK + MESH[-1])
    with (
        mock.patch.object(certificate, "EARLIEST_S", math.inf),
        mock.patch("simulations.nat.fleet.time", time=lambda: time.time() + 9 * 3600),
    ):
        fleet.add("hub", internet.machine(), command=command, variables={"AHEAD": str(ahead)})
    fleet.wait_ready()
    ahead.write_text("0")
    fleet.wait(lambda: "the certificate was renewed" in fleet.log("hub"), "the hub signs again")
    assert fleet.run("hub", "status").returncode == 0
    invitation = fleet.run("hub", "invite").stdout.strip()
    fleet.add("kim", internet.machine(), invitation=invitation)
    fleet.wait_connected()
    serve(fleet, "kim", "hub")


def test_two_sites_that_lose_udp_take_a_tunnel(internet, fleet):
    for site in ("hub", "kim"):
        fleet.add(site, internet.machine())
    fleet.wait_connected()
    fleet.machines["kim"].drop_udp()
    with timed("UDP is dropped"):
        turned = fleet.wait(
            lambda: [site for site in ("hub", "kim") if "no answer over UDP" in fleet.log(site)], "one of them turns"
        )
        wait_for_path(fleet, "hub", "kim", "direct")
    serve(fleet, "hub", "kim")
    fleet.machines["kim"].drop_udp(False)
    with timed("UDP is back"):
        fleet.wait(lambda: "accepts connections again" in fleet.log(turned[0]), "it opens again", 240)
    fleet.wait_connected()
    wait_for_path(fleet, "hub", "kim", "direct")
    serve(fleet, "kim", "hub")
