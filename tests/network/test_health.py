"""A peer compares the mesh with who should be there, and names the cause."""

import math

import pytest
import trio

from mesh.cli.tables import show_status
from mesh.common.address import outbound_address
from mesh.daemon.network.health import Observations, problems
from mesh.daemon.network.nat.black_holes import drops_large_packets
from mesh.daemon.network.nat.reachability import _is_side_door
from mesh.gossip.membership.absent import KnownSite
from topology.network.pair_report import NO_PATH, PairReport


def at_home(hub="alive", b="alive", **more):
    homes = [KnownSite(site, outbound_address(site), 1, state) for site, state in (("a", "alive"), ("b", b))]
    return problems(Observations(site="a", issuer="hub", known=[*homes, KnownSite("hub", "hub:1", 1, hub)], **more))


@pytest.mark.parametrize(
    ("seen", "causes"),
    [
        ({}, {}),
        ({"b": "left"}, {}),
        ({"b": "dead"}, {"b": "missing"}),
        ({"b": "dead", "revoked": ["b"]}, {}),
        ({"b": "dead", "clocks_off_s": {"b": 900}}, {"b": "clock"}),
        ({"hub": "left"}, {"hub": "hub_down"}),
        ({"hub": "dead", "b": "dead", "unanswered": {"hub:1": "nobody"}}, {"hub": "hub_down", "b": "missing"}),
        ({"hub": "dead", "b": "dead", "unanswered": {"hub:1": "the peer at hub:1: a was revoked"}}, {"a": "revoked"}),
        ({"hub": "dead", "b": "dead", "namesakes": {"a": ("x", "y")}}, {"a": "clone"}),
        ({"black_holes": {"a": ["b", "gone"], "b": ["a"]}}, {"a - b": "large_packets"}),
        ({"pathless": [PairReport(("a", "b"), NO_PATH)]}, {"a - b": "no_path"}),
        ({"b": "dead", "pathless": [PairReport(("a", "b"), NO_PATH)]}, {"b": "missing"}),
        ({"unresolved": {"hub.example": "refused"}}, {"hub.example": "dns"}),
        ({"incompatible": {"b": "upgrade b"}}, {"b": "release"}),
        ({"b": "left", "incompatible": {"b": "upgrade b"}}, {}),
        ({"certificate_days": {"a": 200, "b": 20}}, {"b": "certificate"}),
    ],
)
def test_each_difference_has_its_cause(seen, causes):
    assert sorted((each.where, each.cause) for each in at_home(**seen)) == sorted(causes.items())


def test_a_hub_that_was_stopped_only_has_to_be_started():
    assert [each.advice for each in at_home(hub="left") if each.where == "hub"] == ["run `mesh up -d` at hub"]


def test_the_status_blames_the_hub_and_not_the_homes_behind_it(capsys):
    show_status({"problems": [each._asdict() for each in at_home(hub="dead", b="dead")]})
    shown = capsys.readouterr().out
    assert "hub is the hub, and does not answer" in shown and "b cannot be found while the hub is down" in shown


@pytest.mark.parametrize(
    ("large_s", "small_s", "verdict"), [(0, 0, False), (math.inf, 0, True), (21, 20, False), (math.inf, math.inf, None)]
)
async def test_a_black_hole_is_told_from_a_busy_site_and_a_lost_one(autojump_clock, large_s, small_s, verdict):
    async def trial(segment_bytes):
        await trio.sleep_until(small_s if segment_bytes else large_s)
        return True

    assert await drops_large_packets(trial) is verdict


async def test_a_path_that_comes_back_during_its_test_is_no_black_hole(autojump_clock):
    async def trial(segment_bytes):
        await trio.sleep(math.inf if trio.current_time() < 1 else 0.1)
        return True

    assert await drops_large_packets(trial) is False


@pytest.mark.parametrize(
    ("member", "advertised", "is_beside"),
    [
        ("192.168.1.3", "203.0.113.5", True),
        ("203.0.113.9", "[2001:db8::1]", True),
        ("203.0.113.9", "203.0.113.5", False),
        ("203.0.113.9", "192.168.1.3", False),
        ("192.168.1.4", "192.168.1.3", False),
    ],
)
async def test_only_a_member_that_should_reach_an_address_judges_it(member, advertised, is_beside):
    assert await _is_side_door(f"{member}:7700", f"{advertised}:7700") is is_beside
