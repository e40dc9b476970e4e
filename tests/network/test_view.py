"""The snapshot takes what honest peers publish and leaves out what no honest peer would."""

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.view import APART_S, COMPLAINT_S, MeshView
from mesh.errors import PeerUnreachable
from mesh.gossip.protocol.coordinates import DIMENSIONS, Coordinate
from mesh.version import THIS_RELEASE
from tests.support.network.views import DEVICE, FakeGossip, capabilities, view
from topology.model import ModelSpec
from topology.planner import partition
from topology.snapshot import Link, Site, Snapshot


def test_present_sites_with_their_load_and_links_make_the_snapshot():
    snapshot = view(
        {
            "capabilities": {"a": capabilities(), "b": capabilities()},
            "load": {"b": {"free": {"cpu0": 250}, "slowdown": {"cpu0": 1.5}, "lent": {}}},
            "links": {"a": {"b": [20_000, 21_000, 1_000, 0, True, True, None, 2, None]}},
        }
    ).snapshot()
    assert [site.name for site in snapshot.sites] == ["a", "b"]
    assert snapshot.sites[1].devices[0].free_bytes == 250
    assert [site.devices[0].slowdown for site in snapshot.sites] == [1.0, 1.5]
    assert snapshot.links[0].rtt_s == 0.02


def test_what_another_said_ages_until_it_says_something_new():
    now = 100.0
    gossip = FakeGossip(
        {
            "capabilities": {"a": capabilities(), "b": capabilities(), "c": capabilities()},
            "links": {
                "b": {"c": [20_000, 21_000, 0, 0, True, True, 5e6, 2, "tcp"]},
                "c": {"b": [20_000, 21_000, 0, 0, True, True, None, 7, None]},
            },
        },
        dict.fromkeys("abc", "alive"),
    )
    seen = MeshView("a", gossip, local=object(), clock=lambda: now)

    def link():
        return {(each.source, each.target): each for each in seen.annotated(seen.snapshot()).links}["b", "c"]

    assert (link().age_s, link().bandwidth, link().bandwidth_measured, link().transport) == (2.0, 5e6, True, "tcp")
    now = 160.0
    assert link().age_s == 62.0
    seen.links_published("c")
    assert link().age_s == 7.0


@pytest.mark.parametrize("state", ["dead", "left"])
def test_sites_that_are_gone_are_not_planned_on(state):
    entries = {"capabilities": {"a": capabilities(), "b": capabilities()}}
    snapshot = view(entries, {"a": "alive", "b": state}).snapshot()
    assert [site.name for site in snapshot.sites] == ["a"]


@pytest.mark.parametrize(
    "change",
    [
        {"memory_bytes": -1},
        {"memory_bytes": float("nan")},
        {"memory_bytes": 1e30},
        {"memory_bandwidth": float("inf")},
        {"flops": {"float32": "fast"}},
        {"flops": None},
        {"reserve": 2.0},
        {"decoding": {"float32": {"layer_s": -1.0, "row_s": 0.0, "bandwidth": 1e9}}},
        {"decoding": {"float32": {"layer_s": 0.0, "row_s": 0.0}}},
        {"decoding": 5},
    ],
)
def test_a_device_that_cannot_be_leaves_its_site_out(change):
    snapshot = view({"capabilities": {"a": capabilities(), "b": capabilities(**change)}}).snapshot()
    assert [site.name for site in snapshot.sites] == ["a"]


def test_a_site_with_two_devices_of_one_name_does_not_keep_others_from_planning():
    twice = {"region": "here", "devices": [DEVICE, DEVICE]}
    snapshot = view({"capabilities": {"a": capabilities(), "b": twice}}).snapshot()
    assert [site.name for site in snapshot.sites] == ["a"]


def test_what_a_site_measured_of_its_layers_and_of_its_own_link_is_in_the_snapshot():
    figures = {"layer_s": 1e-4, "row_s": 5e-8, "bandwidth": 2e10}
    entry = {**capabilities(decoding={"float32": figures}), "local_rtt_s": 1e-4}
    (site,) = view({"capabilities": {"a": entry}}, {"a": "alive"}).snapshot().sites
    assert site.local_rtt_s == 1e-4
    assert site.devices[0].decoding["float32"].bandwidth == 2e10


json = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=12), inner, max_size=4),
    max_leaves=12,
)


@given(json, json, json)
def test_whatever_a_peer_publishes_makes_a_snapshot(caps, load, links):
    entries = {"capabilities": {"a": capabilities(), "b": caps}, "load": {"b": load}, "links": {"b": links}}
    entries["release"] = {"b": THIS_RELEASE.to_dict()}
    assert view(entries).snapshot().sites[0].name == "a"


def test_a_site_that_nobody_knows_has_no_peer():
    with pytest.raises(PeerUnreachable, match="atlantis"):
        view().peer("atlantis")


def row(rtt_s):
    return [round(1e6 * rtt_s), round(1e6 * rtt_s), 0, 0, True, True, None, 2, None]


def test_a_site_that_claims_to_be_next_to_everybody_attracts_no_job():
    honest = "abcd"
    words = {a: {b: row(0.05) for b in honest if b != a} | {"liar": row(0.2)} for a in honest}
    words["liar"] = {a: row(0.0) for a in honest}
    del words["c"]["liar"], words["d"]["liar"]  # two have not measured it yet: its word stands alone
    centre = {"at": Coordinate((0.0,) * DIMENSIONS, 0.0, 0.0).pack()}
    places = {a: {"at": Coordinate((0.0,) * DIMENSIONS, 0.025, 0.1).pack()} for a in honest} | {"liar": centre}
    states = dict.fromkeys([*honest, "liar"], "alive")
    size = {"memory_bytes": 400_000_000, "free_bytes": 400_000_000, "memory_bandwidth": 1e10}
    claims = {"capabilities": {site: capabilities(**size) for site in states}}
    model = ModelSpec("m", 12, 1024, 16, 8, 64, 4096, 1000, True, "float32", 256)
    lied_to = view({**claims, "links": words, "coordinates": places}, states).snapshot()
    plan = partition(lied_to, model)
    used = {shard.site for stage in plan.stages for shard in stage.shards}
    assert len(used) > 1
    assert "liar" not in used


class FakeConnection:
    def __init__(self, address):
        self.address = address
        self.busy = False
        self.is_outdated = False
        self.closed = False

    def close(self):
        self.closed = True


def test_what_is_under_way_over_a_detour_goes_on_when_the_direct_way_is_back():
    mesh = MeshView("a", FakeGossip(), object(), lambda site, address: FakeConnection(address))
    mesh.detour("b", "127.0.0.1:99")
    around = mesh.remote("b")
    around.busy = True
    mesh.detour("b", "")
    direct = mesh.remote("b")
    assert (around.address, direct.address) == ("127.0.0.1:99", "127.0.0.1:2")
    assert not around.closed
    around.busy = False
    assert mesh.remote("b") is direct
    assert around.closed
    mesh.close()
    assert direct.closed


def test_a_connection_is_replaced_when_its_name_leads_elsewhere():
    mesh = MeshView("a", FakeGossip(), object(), lambda site, address: FakeConnection(address))
    for connect in (lambda: mesh.remote("b"), lambda: mesh.stream("c", "c.example:1")):
        former = connect()
        assert connect() is former
        former.is_outdated = True
        assert connect() is not former and former.closed


def test_connections_for_gossip_to_addresses_that_a_peer_has_left_are_closed():
    mesh = MeshView("a", FakeGossip(), object(), lambda site, address: FakeConnection(address))
    first, other = mesh.stream("b", "192.0.2.1:1"), mesh.stream("c", "192.0.2.1:1")
    assert mesh.stream("b", "192.0.2.1:1") is first
    mesh.stream("b", "192.0.2.1:2")
    assert first.closed and not other.closed


async def test_a_connection_is_in_use_while_a_call_waits_to_see_the_sites_key():
    seen = trio.Event()
    peer = RemotePeer("192.0.2.1:1", proven=seen.wait)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peer.check_place)
        await trio.testing.wait_all_tasks_blocked()
        assert peer.busy
        seen.set()
    assert not peer.busy
    peer.close()


def test_those_who_look_again_and_again_share_a_picture_that_costs_little():
    now, costs = [0.0], 0.5

    class SlowGossip(FakeGossip):
        def members(self):
            now[0] += costs
            return super().members()

        def entry(self, site, key):
            return {"free": {"cpu0": int(now[0])}} if key == "load" else super().entry(site, key)

    mesh = MeshView("a", SlowGossip({"capabilities": {"a": capabilities()}}), local=object(), clock=lambda: now[0])
    pictures = []
    while now[0] < 600:
        now[0] += 0.1
        if (picture := mesh.recent()) is not (pictures or [None])[-1]:
            pictures.append(picture)
    assert len(pictures) * costs < 0.1 * now[0], "taking pictures took a tenth of the daemon's time"
    assert len(pictures) >= 20, "a picture was older than half a minute"


def test_a_snapshot_that_took_long_on_a_busy_machine_is_renewed_within_seconds():
    now, stalls_s, load = [0.0], [15.0], {"free": {"cpu0": 300}}

    class StallingGossip(FakeGossip):
        def members(self):
            now[0] += stalls_s.pop() if stalls_s else 0.0
            return super().members()

    gossip = StallingGossip({"capabilities": {"a": capabilities()}, "load": {"a": load}})
    mesh = MeshView("a", gossip, local=object(), clock=lambda: now[0])
    assert mesh.recent().sites[0].devices[0].free_bytes == 300
    gossip._entries["load"]["a"], now[0] = {"free": {"cpu0": 100}}, now[0] + 10
    assert mesh.recent().sites[0].devices[0].free_bytes == 100


def test_a_pair_whose_workers_cannot_connect_is_no_link_for_a_while():
    now = [0.0]
    links = {"a": {"b": row(0.01)}, "b": {"a": row(0.01)}}
    entries = {"capabilities": {"a": capabilities(), "b": capabilities()}, "links": links}
    mesh = MeshView("a", FakeGossip(entries, {"a": "alive", "b": "alive"}), local=object(), clock=lambda: now[0])
    assert mesh.reaches("a", "b")
    mesh.apart("b", "a")
    assert not mesh.reaches("a", "b")
    now[0] = APART_S + 1
    assert mesh.reaches("a", "b")


def test_nonsense_that_one_site_publishes_is_one_line_a_minute_in_the_log(caplog):
    now = 100.0
    jobs = {f"b-{number}": "nonsense" for number in range(50)}
    gossip = FakeGossip({"capabilities": {"a": capabilities(), "b": {"devices": 7}}, "jobs": {"b": jobs}})
    seen = MeshView("a", gossip, local=object(), clock=lambda: now)
    for _ in range(20):
        assert [site.name for site in seen.snapshot().sites] == ["a"]
        assert not seen.running()
    assert len(caplog.records) == 1
    now += COMPLAINT_S
    seen.snapshot()
    assert len(caplog.records) == 2


def test_a_site_without_a_common_protocol_is_left_out_and_one_whose_release_is_still_under_way_is_not():
    sites = dict.fromkeys("abcd", "alive")
    seen = view(
        {
            "capabilities": {site: capabilities() for site in sites},
            "release": {
                "c": {"version": "9.0.0", "protocols": [90, 91]},
                "d": {"version": "0.6.0", "protocols": [3, 5]},
            },
        },
        sites,
    )
    assert [site.name for site in seen.snapshot().sites] == ["a", "b"]
    assert sorted(seen.incompatible()) == ["c", "d"]
    assert "upgrade d. To upgrade a mesh, stop all peers, install, and start them" in seen.incompatible()["d"]
    assert "c runs Isthmus 9.0.0 (protocols 90 to 91), which share no protocol: upgrade a." in seen.incompatible()["c"]


@pytest.mark.parametrize(
    ("configured", "link", "expected"),
    [
        (None, {}, "tcp"),
        (None, {"transport": "ucx"}, "ucx"),
        ("ucx", {}, "ucx"),
        (None, {"reachable": False}, ""),
        (None, {"reachable": False, "via": "c"}, "tcp"),
    ],
)
def test_a_link_shows_its_transport_also_where_none_were_compared(configured, link, expected):
    snapshot = Snapshot([Site(name, "", ()) for name in "ab"], [Link("a", "b", rtt_s=0.01, **link)])
    (found,) = view({"capabilities": {"a": None, "b": {"transport": configured}}}).annotated(snapshot).links
    assert found.transport == expected


def test_only_the_parts_of_a_snapshot_whose_entries_changed_are_built_again():
    entries = {
        "capabilities": {"a": capabilities(), "b": capabilities()},
        "links": {"a": {"b": [20_000, 21_000, 0, 0, True, True, None, 2, None]}},
    }
    seen = view(entries)
    first = seen.snapshot()
    assert seen.snapshot() is first
    entries["load"] = {"b": {"free": {"cpu0": 250}, "lent": {}}}
    loaded = seen.snapshot()
    assert loaded.sites[1].devices[0].free_bytes == 250
    assert loaded.sites[0] is first.sites[0]
    assert loaded.links[0] is first.links[0]
    entries["links"] = {"a": {"b": [40_000, 41_000, 0, 0, True, True, None, 2, None]}}
    assert seen.snapshot().links[0].rtt_s == 0.04
