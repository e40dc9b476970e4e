"""One quick case of each change of network, on real peers that ask their members more often than by default.

`test_network_changes.py` has the default settings, a third site and every kind of router.
"""

import contextlib

import pytest

import mesh
from simulations.nat.internet import InternetAccess
from simulations.processes import MESH
from tests.support.nat.changing import HUB_NAME, ChangingMesh, far_client, later
from tests.support.nat.two_stages import PROMPT

pytestmark = pytest.mark.e2e

HURRIED = """
from mesh.common import resolver
resolver.STALE_S = resolver.FAILING_S = 0.5
from mesh.daemon.network.nat import inbound, inbound_watch, reachability
inbound.SURVEY_S, inbound.CONFIRM_S, inbound_watch.LOOK_S, inbound_watch.UDP_GAP_S = 1.0, 0.1, 0.2, 0.05
reachability.DIAL_BACKS = (100.0, 100.0), (100.0, 100.0)
"""


@pytest.fixture(scope="module")
def running(namespaces, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        command = (*MESH[:-1], HURRIED + MESH[-1])
        yield ChangingMesh(stack, tmp_path_factory.mktemp("names"), InternetAccess.PUBLIC, command=command)


@pytest.fixture
def world(running):
    yield running
    running.print_logs()
    running.check_answer()


def test_a_hub_whose_own_name_is_loopback_in_its_hosts_file_is_open(world):
    assert world.address("hub", at="kim") == f"{HUB_NAME}:7700"


@pytest.mark.parametrize("firewall", ["drop_udp", "refuse_connections"])
@pytest.mark.in_ci("refuse")
def test_a_site_dials_out_while_a_firewall_is_in_the_way(world, firewall):
    getattr(world.kim, firewall)(True)
    world.wait_until_kim_is(is_open=False)
    world.check_answer()
    getattr(world.kim, firewall)(False)
    world.wait_until_kim_is(is_open=True)


def test_requests_go_on_while_the_name_server_is_silent(world):
    world.names.mode = "silent"
    world.fleet.wait(lambda: world.causes("kim") == {HUB_NAME: "dns"}, "kim names the failure")
    world.check_answer()
    world.names.mode = "answers"


def test_a_far_client_waits_out_a_silence_of_its_line(world):
    job, count, token, hub = world.job, len(world.expected), world.fleet.token, f"{world.hub.host}:7700"

    def generate():
        with mesh.Mesh(hub, token=token) as client:
            return list(client.job(job).generate(PROMPT, max_tokens=count, ignore_eos=True).token_ids)

    with far_client(world.internet) as (_, line, program), later(3.0, line.fall_silent, 2.0):
        line.rtt_s = 0.4
        assert program.call(generate) == world.expected


def test_a_site_with_a_new_address_is_open_there(world):
    world.kim.change_address()
    world.fleet.wait(lambda: world.address("kim", at="hub") == f"{world.kim.host}:7700", "the hub knows it")
