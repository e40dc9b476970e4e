"""Real peers in networks that are late, lossy for large packets or without NAT loopback, and what they say of them."""

import json
import shutil

import pytest

import mesh
from mesh.identity.invitation import Invitation
from simulations.nat.internet import InternetAccess
from simulations.processes import MESH
from tests.support.nat.two_stages import new_model, serve, submit, wait_for_path

pytestmark = pytest.mark.long

HOME, NONE = InternetAccess.PORT_RESTRICTED, ["none"]


def causes(fleet, site):
    def ask(_):
        with mesh.Mesh("127.0.0.1:7700") as client:  # one that has seen this peer stop asks another
            return client.status()["problems"]

    return {each["where"]: each["cause"] for each in fleet.call(site, ask)}


def wait_for_cause(fleet, site, where, cause):
    fleet.wait(lambda: causes(fleet, site).get(where) == cause, f"{site} finds {cause} at {where}")


def invite(fleet, site):
    fleet.wait_ready(site)
    return fleet.run(site, "invite").stdout.strip()


def drop_large_packets(internet, machine):
    """Let the backbone drop the packets of a machine that are longer than PPPoE allows, and tell nobody."""
    internet.backbone.nft(f"""table ip hole {{ chain forward {{ type filter hook forward priority filter
        ip saddr {machine.public_host} meta length > 1492 drop; ip daddr {machine.public_host} meta length > 1492 drop
    }}; }}""")


def unbatched(machine):
    """A machine whose packets cross the virtual links one by one, as they cross real ones."""
    machine.namespace.ip("link set eth0 gso_max_segs 1")
    return machine


@pytest.mark.parametrize(("access", "later"), [(HOME, False), (HOME, True), (InternetAccess.PUBLIC, False)])
def test_a_site_whose_uplink_drops_large_packets_joins_and_serves(internet, fleet, access, later):
    hub, a, b = (unbatched(internet.machine(each)) for each in (InternetAccess.PUBLIC, access, access))
    if not later:
        drop_large_packets(internet, b)
    fleet.add("hub", hub, device=NONE)
    fleet.add("a", a)
    fleet.add("b", b)
    fleet.wait_connected()
    if later:
        job = submit(fleet, "a", new_model(fleet, "a")[0], "ab")
        drop_large_packets(internet, b)
        ask = lambda client: len(client.job(job).generate([5] * 60, max_tokens=4, ignore_eos=True).token_ids)  # noqa: E731
        assert fleet.call("a", ask) == 4
        fleet.call("a", lambda client: client.job(job).cancel())
    fleet.wait(lambda: "large_packets" in causes(fleet, "a").values(), "the black hole is named")
    serve(fleet, "a", "b")
    assert "drops large packets" in fleet.run("a", "reach").stdout
    assert "a - hub" not in causes(fleet, "a")
    if later:
        assert "a - b" in causes(fleet, "a")
        internet.backbone.nft("delete table ip hole")

        def is_cleared():
            serve(fleet, "a", "b")  # a path is tested when it gets a new connection
            return "a - b" not in causes(fleet, "a")

        fleet.wait(is_cleared, "the mended path is not reported any more")


def test_two_homes_make_new_connections_while_the_hub_is_down(internet, fleet):
    fleet.add("hub", internet.machine(), device=NONE)
    for site in "ab":
        fleet.add(site, internet.machine(HOME))
    fleet.wait_connected()
    wait_for_path(fleet, "a", "b", "punched")
    fleet.kill("hub")
    wait_for_cause(fleet, "a", "hub", "hub_down")
    serve(fleet, "a", "b")


@pytest.mark.parametrize("inbound", ["auto", "on"])
def test_a_second_machine_in_the_lan_of_the_hub_leaves_the_cluster_open(internet, fleet, inbound):
    hub = internet.machine(HOME)
    hub.router.forward("tcp", 7700, hub.host)
    fleet.add("hub", hub, advertise=hub.public_host, inbound=inbound, device=NONE)
    fleet.add("beside", hub.router.machine(), invitation=invite(fleet, "hub"))
    fleet.wait(lambda: "a tunnel to hub" in fleet.log("beside"), "the neighbour dials the private address")
    fleet.add("far", internet.machine(HOME), invitation=invite(fleet, "hub"))
    fleet.wait_connected()
    for site in ("hub", "beside"):
        fleet.kill(site)
        fleet.start(site)
    fleet.wait_connected()
    serve(fleet, "far", "beside")
    assert Invitation.parse(invite(fleet, "hub")).addresses == (f"{hub.public_host}:7700",)


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_a_hub_that_listens_on_both_families_invites_by_its_stable_addresses(internet, fleet, has_ipv6):
    hub = internet.machine()
    if has_ipv6:
        hub.namespace.sysctl("ipv6/conf/eth0/use_tempaddr", 2)
        hub.namespace.sysctl("ipv6/conf/eth0/accept_dad", 0)
        hub.namespace.ip("address add 2001:db8:1::2/64 dev eth0 nodad mngtmpaddr", "route add ::/0 dev eth0")
    fleet.add("hub", hub, listen="[::]:7700", device=NONE)
    invitation = invite(fleet, "hub")
    assert Invitation.parse(invitation).addresses == (*["[2001:db8:1::2]:7700"] * has_ipv6, fleet.address("hub"))
    fleet.add("public", internet.machine(), invitation=invitation, device=NONE)
    fleet.add("home", internet.machine(HOME), invitation=invite(fleet, "hub"), device=NONE)
    fleet.wait_connected()
    wait_for_path(fleet, "public", "hub", "direct")
    assert "over outgoing connections" not in fleet.log("hub")


def test_an_office_joins_through_its_proxy_when_the_authority_only_dials_out(internet, fleet):
    fleet.add("first", internet.machine(), device=NONE)
    fleet.add("hub", internet.machine(), device=NONE)
    fleet.wait_connected()
    fleet.leave("first")
    fleet.sites["first"].settings.update(inbound="off", join=[fleet.address("hub")])
    fleet.start("first")
    router = internet.router(InternetAccess.PROXY_ONLY, login="user:password")
    invitation = invite(fleet, "first")
    assert "@" in Invitation.parse(invitation).addresses[0]
    variables = {"no_proxy": "198.18.0.0/16"}
    fleet.add(
        "office", router.machine(), invitation=invitation, proxy=router.proxy_url, variables=variables, device=NONE
    )
    fleet.wait_connected()


def test_a_peer_waits_for_its_route_and_runs_with_its_output_on_a_full_disk(internet, fleet):
    hub = internet.machine(HOME)
    hub.namespace.ip("route delete default")
    fleet.add("hub", hub, device=NONE)
    fleet.wait(lambda: "waiting: " in fleet.log("hub"), "it waits")
    hub.namespace.ip(f"route add default via {hub.router.lan_host}")
    full = ("sh", "-c", 'exec "$@" > /dev/full 2>&1', "sh", *MESH)
    fleet.add("mute", hub.router.machine(), command=full, variables={"MESH_UNKNOWN": "1"}, device=NONE)
    fleet.wait(lambda: len(fleet.call("mute", lambda client: client.status()["members"])) == 2, "it has joined")
    wait_for_path(fleet, "mute", "hub", "direct")
    assert fleet.leave("mute") == 0


def clone(fleet, machine):
    """Start a copy of the data directory of `a`, which the fleet calls `copy`."""
    shutil.copytree(fleet.data_dir("a"), fleet.data_dir("copy"))
    command = ("sh", "-c", '"$@"; echo "exit $?"; exec sleep 600', "sh", *MESH)
    fleet.add("copy", machine, command=MESH if machine.router else command, variables={"MESH_SITE": "a"}, device=NONE)


def test_the_clone_of_an_open_site_ends_and_the_original_names_it(internet, fleet):
    for site in ("hub", "a"):
        fleet.add(site, internet.machine(), device=NONE)
    fleet.wait_connected()
    clone(fleet, internet.machine())
    fleet.wait(lambda: "exit 2" in fleet.log("copy"), "the clone has ended")
    assert f"already in the mesh, at {fleet.address('a')}" in fleet.log("copy")
    fleet.wait(lambda: f"a clone at {fleet.address('copy')}" in fleet.log("a"), "the original has logged it")


def test_homes_name_a_clone_a_revocation_and_a_hub_that_is_down(internet, fleet):
    fleet.add("hub", internet.machine(), device=NONE)
    for site in "ab":
        fleet.add(site, internet.machine(HOME), device=NONE)
    fleet.wait_connected()
    assert causes(fleet, "b") == {}
    clone(fleet, internet.machine(HOME))
    for site in ("hub", "a", "copy"):
        wait_for_cause(fleet, site, "a", "clone")
    fleet.leave("copy")
    fleet.wait_connected("hub", "a", "b")

    assert fleet.run("hub", "revoke", "a").returncode == 0
    wait_for_cause(fleet, "a", "a", "revoked")
    fleet.kill("a")
    fleet.start("a")
    wait_for_cause(fleet, "a", "a", "revoked")

    fleet.leave("hub")
    wait_for_cause(fleet, "b", "hub", "hub_down")
    fleet.kill("b")
    fleet.start("b")
    fleet.wait_ready("b")
    assert causes(fleet, "b") == {"hub": "hub_down"}
    for command in ("status", "reach", "doctor"):
        assert "is the hub" in json.dumps(json.loads(fleet.run("b", command, "--json").stdout))
