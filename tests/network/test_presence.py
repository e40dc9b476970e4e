"""The state of each site as people see it, and what `mesh status` prints of it."""

import time
from types import SimpleNamespace

import pytest
import trio

from mesh.app.datadir import OFFLINE_FILE, DataDir
from mesh.app.members import REMEMBER_S, remember_members
from mesh.cli.view.overview import show_overview
from mesh.daemon.network.device_entries import device_entries
from mesh.daemon.network.presence import Presence, processor_name
from mesh.gossip.membership.absent import KnownSite
from tests.support.network import views
from topology import Constraints
from topology.errors import ConstraintError
from topology.network.eligible import SiteLabels, check_names, with_members
from topology.snapshot import Device, Link, Site, Snapshot

GIB = 1 << 30
CPU, GPU = (Device(f"{kind}0", kind, "amd", 8 * GIB, 6 * GIB, {}) for kind in ("cpu", "rocm"))
#: By site: its state in gossip, and its entry "load".
SITES = {
    "ada": ("left", {"drained": True, "paused": "owner"}),
    "bob": ("dead", None),
    "eve": ("dead", None),
    "hub": ("alive", {}),
    "kim": ("alive", {"drained": True, "paused": "owner"}),
    "lee": ("alive", {"drained": True, "paused": "terms"}),
    "max": ("alive", {"drained": True}),
    "sam": ("suspect", "malformed"),
    "zoe": ("alive", {}),
}


@pytest.fixture(name="presence")
def _presence():
    def entry(site, key):
        named = {"devices": device_entries([CPU, GPU], ["Ryzen 7", "Radeon 780M"])}
        return SITES[site][1] if key == "load" else named if site != "max" else {"devices": 7}

    known = [KnownSite(site, f"{site}~outbound.invalid:7700", 1, state) for site, (state, _) in SITES.items()]
    return Presence(SimpleNamespace(known=lambda: known, entry=entry), lambda: 1e9, revoked=lambda: ["eve"])


def test_each_site_that_belongs_has_one_line(presence, capsys, terminal):
    terminal(80)
    presence.note("left", "ada")
    links = [Link("kim", "hub", 0.012), Link("hub", "zoe", 0.02), Link("kim", "zoe", 0.0, reachable=False, via="hub")]
    snapshot = Snapshot(tuple(Site(name, "", (CPU, GPU)) for name in SITES), tuple(links))
    view = SimpleNamespace(site="kim", recent=lambda: snapshot, annotated=lambda found: found, workers=lambda site: ())
    rows = presence.rows(view)
    job = {"job": "0123456789ab", "name": "pet", "condition": "ready", "context": 4096, "measured_tokens_per_s": 7.25}
    status = {"site": "kim", "sites": rows, "problems": [], "http": "http://127.0.0.1:7780"}
    show_overview({**status, "served": [{**job, "note": ""}]})
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "site devices free state",
        f"ada - - offline since {time.strftime('%b %d %H:%M', time.localtime(1e9))}, stopped",
        "bob - - offline",
        "hub Radeon 780M, Ryzen 7 12 GiB online, direct, 12 ms",
        "kim Radeon 780M, Ryzen 7 - paused, this site",
        "lee Radeon 780M, Ryzen 7 - paused",
        "max amd rocm, amd cpu - draining",
        "sam Radeon 780M, Ryzen 7 12 GiB silent",
        "zoe Radeon 780M, Ryzen 7 12 GiB online, relayed via hub, 32 ms",
        "",
        "model state context tokens/s job",
        "pet ready 4096 7.3 0123456789ab",
        "",
        "dashboard: http://127.0.0.1:7780",
    ]
    assert [row["cause"] for row in rows if row["state"] == "paused"] == ["by its owner", "by its terms of lending"]


def test_the_time_of_a_loss_outlasts_a_restart_and_not_the_sites_return(presence, tmp_path):
    presence.note("dead", "bob")
    with DataDir(tmp_path / "data") as data:
        data.keep_offline_since(presence.offline_since)
        assert data.offline_since() == {"bob": 10**9}
        presence.note("joined", "bob")
        data.keep_offline_since(presence.offline_since)
        assert data.offline_since() == {}
        for damaged in (b"{", b'{"bob": 1e30}', b'{"\xff": 1}'):
            (data.path / OFFLINE_FILE).write_bytes(damaged)
            assert data.offline_since() == {}


async def test_the_time_of_a_loss_is_saved_by_a_peer_that_stops_right_after_it(presence, tmp_path, autojump_clock):
    gossip = SimpleNamespace(known=lambda: [KnownSite("bob", "127.0.0.1:7700", 1, "left")])
    protected = SimpleNamespace(known={})
    presence.note("left", "bob")
    with DataDir(tmp_path / "data") as data:
        with trio.move_on_after(REMEMBER_S / 2):
            await remember_members(
                gossip, data, "kim", "lab", trio.to_thread.run_sync, presence=presence, protected=protected
            )
        assert data.offline_since() == {"bob": 10**9}


@pytest.mark.parametrize(
    ("model", "name"),
    [
        ("Intel(R) Core(TM) i7-8700 CPU @ 3.20GHz (6/158/10)", "Intel Core i7-8700"),
        ("AMD Ryzen 9 7950X 16-Core Processor (25/97/2)", "AMD Ryzen 9 7950X"),
        ("NVIDIA GeForce RTX 4090", "NVIDIA GeForce RTX 4090"),
    ],
)
def test_a_processor_is_named_as_people_do(model, name):
    assert processor_name(model) == name


def test_the_labels_of_a_site_that_is_down_outlast_a_restart(tmp_path):
    def presence_with(entry):
        known = [KnownSite("bob", "127.0.0.1:7700", 1, "left")]
        return Presence(SimpleNamespace(known=lambda: known, entry=lambda site, key: entry), lambda: 1e9, tuple)

    restarted = presence_with(None)
    with DataDir(tmp_path / "data") as data:
        data.keep_site_labels(presence_with(views.capabilities()).labels())
        restarted.last_labels = data.site_labels()
    assert restarted.labels() == {"bob": SiteLabels("here", ("amd",))}


def test_vendors_may_name_one_whose_only_site_is_down():
    snapshot = views.view({"capabilities": {"a": views.capabilities()}}).snapshot()
    members = {"a": SiteLabels("here", ("amd",)), "b": SiteLabels("us", ("nvidia",))}
    assert with_members(snapshot, Constraints(vendors=("NVIDIA", "amd")), members)[1].vendors == ("amd",)
    for vendor, reason in (("nvidia", "no site with such a device"), ("nvidea", "unknown")):
        with pytest.raises(ConstraintError, match=reason):
            check_names(*with_members(snapshot, Constraints(vendors=(vendor,)), members))
