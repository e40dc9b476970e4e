"""Real gossip cores with real identities on the virtual network."""

from __future__ import annotations

import pytest

from mesh.gossip.protocol.messages import Rumour
from mesh.identity.site import SiteIdentity
from simulations.network import VirtualNetwork


class Mesh:
    """Cores with identities on a virtual network whose clocks show the time of the cluster."""

    def __init__(self, cluster, seed=1):
        self.cluster = cluster
        self.net = VirtualNetwork(seed=seed, latency=0.03)
        self.parts = {}

    def start(self, identity: SiteIdentity, *seeds: str, ahead_s: float = 0.0, address: str | None = None):
        def wall():
            return self.cluster.now + self.net.clock.now_s + ahead_s

        sealer, prover = identity.sealer(wall), identity.prover(wall)
        self.parts[identity.site] = (identity, sealer, prover)
        node = self.net.spawn(
            identity.site, seeds=seeds, address=address, cluster=identity.cluster, sealer=sealer, prover=prover
        )
        node.core.publish("identity", identity.entry(), self.net.clock.now_s)
        self.net.settle(node)
        return node

    def refusals(self):
        kinds = ("malformed", "foreign", "forged", "replayed", "revoked", "skewed", "stale")
        return {
            site: {kind: n for kind in kinds if (n := node.core.counters[kind])}
            for site, node in self.net.nodes.items()
        }


@pytest.fixture
def mesh(cluster):
    return Mesh(cluster)


def test_sites_that_know_one_seed_find_each_other_and_refuse_nothing(mesh, cluster):
    mesh.start(cluster.oslo)
    for number in range(6):
        mesh.start(cluster.join(f"s{number}"), "oslo")
    took_s = mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.net.run_for(5.0)
    assert took_s < 3.0
    assert not any(mesh.refusals().values())
    for node in mesh.net.nodes.values():
        assert len(node.core.entries("identity")) == 7


def test_a_restarted_site_greets_its_seed_and_nobody_else(mesh, cluster):
    lima = cluster.join("lima")
    mesh.start(cluster.oslo)
    mesh.start(lima, "oslo")
    mesh.start(cluster.join("rome"), "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.net.run_for(2.0)
    lima.save_directory()
    mesh.net.crash("lima")
    mesh.net.run_for(8.0)
    again = SiteIdentity.load(cluster.folder / "lima", cluster.now)
    mesh.start(again, "oslo")
    mesh.net.run_until(mesh.net.agreed, 5.0)
    assert mesh.parts["lima"][1].counters["hellos_sent"] == 1  # to the seed, whose name it is not told


def test_a_site_whose_clock_is_wrong_by_a_day_stays_outside_and_is_counted(mesh, cluster):
    mesh.start(cluster.oslo)
    mesh.start(cluster.join("rome"), "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.start(cluster.join("lima"), "oslo", ahead_s=86400.0)
    mesh.net.run_for(5.0)
    assert mesh.net.nodes["oslo"].core.counters["skewed"] > 0
    assert "lima" not in [member.site for member in mesh.net.nodes["oslo"].core.members()]
    assert mesh.parts["oslo"][1].skewed["lima"] == pytest.approx(86400, abs=2)
    assert mesh.parts["lima"][1].skewed["oslo"] == pytest.approx(-86400, abs=2)


def test_a_revoked_site_is_dead_to_all_and_hears_nothing_new(mesh, cluster):
    lima = cluster.join("lima")
    mesh.start(cluster.oslo)
    mesh.start(cluster.join("rome"), "oslo")
    mesh.start(lima, "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    cluster.authority.revoke("lima", cluster.now)
    cluster.oslo.take(cluster.authority.handover(cluster.oslo.certificate.der, cluster.now), cluster.now)
    oslo = mesh.net.nodes["oslo"]
    assert oslo.core.publish_cluster(*cluster.oslo.document_entry, mesh.net.clock.now_s)
    mesh.net.settle(oslo)
    mesh.net.run_for(0.5)
    rome = mesh.parts["rome"][0]
    value = mesh.net.nodes["rome"].core.entry("@cluster", "document")
    assert rome.take_document(value["document"]) and rome.wants_keyring
    rome.take(cluster.oslo.handover(rome.certificate.der, cluster.now), cluster.now)
    mesh.net.run_for(12.0)
    for site in ("oslo", "rome"):
        core = mesh.net.nodes[site].core
        assert {member.site: member.state for member in core.members()}["lima"] == "dead"
        assert core.counters["revoked"] > 0
    oslo.core.publish("secret", {"x": 1}, mesh.net.clock.now_s)
    mesh.net.settle(oslo)
    mesh.net.run_for(5.0)
    assert mesh.net.nodes["rome"].core.entry("oslo", "secret") == {"x": 1}
    assert mesh.net.nodes["lima"].core.entry("oslo", "secret") is None


def test_a_site_that_slept_through_a_rotation_learns_that_it_is_behind(mesh, cluster):
    lima = cluster.join("lima")
    mesh.start(cluster.oslo)
    mesh.start(lima, "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.net.crash("lima")
    cluster.authority.rotate(cluster.now)
    cluster.oslo.take(cluster.authority.handover(cluster.oslo.certificate.der, cluster.now), cluster.now)
    while cluster.oslo.progress_keyring(cluster.now + 500):
        cluster.now += 500
    mesh.net.run_for(5.0)
    mesh.start(lima, "oslo")
    mesh.net.run_for(20.0)
    sealer = mesh.parts["lima"][1]
    assert sealer.behind == mesh.net.nodes["oslo"].address
    lima.take(cluster.oslo.handover(lima.certificate.der, cluster.now), cluster.now)
    mesh.net.run_until(mesh.net.agreed, 30.0)


def drop_revoked(mesh, site, *told):
    """The authority revokes `site`; the sites in `told` take its document and the new keyring."""
    mesh.cluster.authority.revoke(site, mesh.cluster.now)
    for name in told:
        identity = mesh.parts[name][0]
        identity.take(mesh.cluster.authority.handover(identity.certificate.der, mesh.cluster.now), mesh.cluster.now)
    oslo = mesh.net.nodes["oslo"]
    oslo.core.publish_cluster(*mesh.cluster.oslo.document_entry, mesh.net.clock.now_s)
    mesh.net.settle(oslo)


def again(cluster, site):
    """`site` joins under a new key, from another data directory."""
    return cluster.join(site, folder=f"{site}-again")


def states(mesh, site):
    return {name: node.states().get(site) for name, node in mesh.net.nodes.items()}


@pytest.mark.parametrize("gone_s", [0.0, 2.0, 60.0], ids=["at once", "while suspected", "after its death"])
@pytest.mark.in_ci(rows=1)
def test_a_revoked_site_that_joins_again_under_a_new_key_is_a_member_at_once(mesh, cluster, gone_s):
    mesh.start(cluster.oslo)
    for name in ("rome", "kyiv"):
        mesh.start(cluster.join(name), "oslo")
    lima = mesh.start(cluster.join("lima"), "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.net.publish("lima", "old", {"x": 1})
    for _ in range(3):  # its old incarnation is far ahead of what a new data directory begins with
        mesh.net.pause("lima", 12.0)
        mesh.net.run_for(40.0)
    assert lima.core.known()[1].incarnation > 1
    drop_revoked(mesh, "lima", "oslo", "rome", "kyiv")
    mesh.net.run_for(gone_s)
    mesh.net.crash("lima")
    for identity, *_ in list(mesh.parts.values()):
        identity.progress_keyring(cluster.now + 120.0)
    before = {name: node.core.counters["forged"] for name, node in mesh.net.nodes.items()}
    mesh.start(again(cluster, "lima"), "oslo", address="elsewhere:7700")
    took_s = mesh.net.run_until(mesh.net.agreed, 10.0)
    assert took_s < 3.0
    mesh.net.run_for(30.0)
    assert set(states(mesh, "lima").values()) == {"alive"}
    assert all(node.core.counters["forged"] - before.get(name, 0) < 5 for name, node in mesh.net.nodes.items())
    for node in mesh.net.nodes.values():
        assert node.core.entry("lima", "old") is None
        assert {member.address for member in node.core.members() if member.site == "lima"} == {"elsewhere:7700"}


def test_who_was_off_during_a_revocation_and_a_return_finds_the_new_key_in_place_of_the_old(mesh, cluster):
    mesh.start(cluster.oslo)
    rome = cluster.join("rome")
    mesh.start(rome, "oslo")
    mesh.start(cluster.join("lima"), "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    known = mesh.net.nodes["rome"].core.known()
    rome.save_directory()
    mesh.net.crash("rome")
    drop_revoked(mesh, "lima", "oslo")
    mesh.net.run_for(2.0)
    mesh.net.crash("lima")
    mesh.start(again(cluster, "lima"), "oslo", address="elsewhere:7700")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    back = SiteIdentity.load(cluster.folder / "rome", cluster.now)
    assert back.directory.site("lima") is not None  # the old certificate: nobody told it
    node = mesh.start(back)
    node.core.remember(known, mesh.net.clock.now_s)
    mesh.net.settle(node)
    mesh.net.run_until(mesh.net.agreed, 20.0)
    mesh.net.run_for(10.0)
    assert {member.site: member.address for member in node.core.members()}["lima"] == "elsewhere:7700"
    assert set(states(mesh, "lima").values()) == {"alive"}


def test_what_the_old_key_of_a_site_said_is_not_believed_again(mesh, cluster):
    oslo = mesh.start(cluster.oslo)
    mesh.start(cluster.join("rome"), "oslo")
    mesh.start(cluster.join("lima"), "oslo")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    said = oslo.core._swim.claim("lima")
    drop_revoked(mesh, "lima", "oslo", "rome")
    mesh.net.crash("lima")
    mesh.start(again(cluster, "lima"), "oslo", address="elsewhere:7700")
    mesh.net.run_until(mesh.net.agreed, 10.0)
    mesh.net.run_for(2.0)
    rome = mesh.net.nodes["rome"].core
    before = rome.counters["forged"]
    for claim in (said, said._replace(state="dead")):
        oslo.core._network.send(mesh.net.nodes["rome"].address, Rumour(claim))
    mesh.net.settle(oslo)
    mesh.net.run_for(3.0)
    assert set(states(mesh, "lima").values()) == {"alive"}
    assert rome.counters["forged"] - before == 2
