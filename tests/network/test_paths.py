"""What follows for a pair from what its two sites publish about their tunnels."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.network.nat.paths import PATHS, OutboundCause, PathKind, SitePaths, pair_path, read_paths
from mesh.gossip.links import LinkReport
from tests.support.network.views import capabilities, view

DIRECT, PUNCHED, RELAYED = PathKind.DIRECT, PathKind.PUNCHED, PathKind.RELAYED


def home(public, **more):
    return SitePaths(**{"outbound": OutboundCause.UNREACHABLE, "public": (public,), **more})


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        (SitePaths(tunnels={"b": DIRECT}), SitePaths(tunnels={"a": DIRECT}), None),
        (SitePaths(tunnels={"b": DIRECT}, bridged=("b",)), SitePaths(tunnels={"a": DIRECT}), (DIRECT, "worker_ports")),
        (SitePaths(tunnels={"b": DIRECT}), home("y", tunnels={"a": DIRECT}), (DIRECT, "unreachable")),
        (home("x", tunnels={"b": PUNCHED}), home("y", tunnels={"a": PUNCHED}), (PUNCHED, "unreachable")),
        (home("x", tunnels={"b": DIRECT}), home("x", tunnels={"a": DIRECT}), (PathKind.LOCAL, "router")),
        (home("x", tunnels={"b": PUNCHED}), home("y"), (RELAYED, "trying")),
        (home("x", failed=("b",)), home("y"), (RELAYED, "failed")),
        (home("x", failed=("b",)), home("y", changes_ports=True), (RELAYED, "symmetric")),
        (home("x", failed=("b",)), SitePaths(OutboundCause.PROXY), (RELAYED, "proxy")),
    ],
)
def test_both_ends_name_the_same_path_and_reason(a, b, expected):
    published = {"a": read_paths(a.to_entry()), "b": read_paths(b.to_entry())}
    found = pair_path("a", "b", published)
    assert found == pair_path("b", "a", published)
    assert (found and found[:2]) == expected


PLAIN = st.recursive(
    st.none() | st.integers() | st.text(max_size=3), lambda s: st.lists(s) | st.dictionaries(st.text(), s), max_leaves=5
)


@given(st.dictionaries(st.sampled_from(list(SitePaths().to_entry())), PLAIN))
def test_any_entry_can_be_read(entry):
    assert pair_path("a", "b", {"a": read_paths(entry), "b": home("y")}).kind is RELAYED


def test_a_pair_without_a_tunnel_takes_the_nearest_relay_even_one_without_devices_until_it_has_one():
    to_hubs = {"near": DIRECT, "far": DIRECT}
    rtts_s = {("a", "near"): 0.01, ("b", "near"): 0.01, ("a", "far"): 0.05, ("b", "far"): 0.05, ("a", "b"): 0.021}
    links = {site: {} for site in ("a", "b", "near", "far")}
    for (one, other), rtt_s in rtts_s.items():
        links[one][other] = links[other][one] = LinkReport(rtt_s, rtt_s, out=True, into=True).row()
    hub = {"region": "here", "devices": [], "relays": True}
    paths = {site: home(site, tunnels=to_hubs).to_entry() for site in "ab"}
    paths |= dict.fromkeys(to_hubs, SitePaths(tunnels={"a": DIRECT, "b": DIRECT}).to_entry())
    entries = {"capabilities": {"a": capabilities(), "b": capabilities(), "far": hub, "near": hub}, PATHS: paths}
    seen = view({**entries, "links": links}, dict.fromkeys(links, "alive"))

    def link():
        return next(
            (each.reachable, each.via) for each in seen.snapshot().links if (each.source, each.target) == ("a", "b")
        )

    assert link() == (False, "near")
    for one, other in ("ab", "ba"):
        paths[one]["tunnels"][other] = "punched"
    assert link() == (True, "")
