"""What a year, a revocation and a wrong clock do to certificates, and to signed appointments."""

import math

import pytest

from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.trust.opening import open_cluster
from mesh.identity import certificate
from mesh.identity.authority.authority import Authority
from mesh.identity.errors import Expired, KeyRevoked, NotYetValid
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner, SiteIdentity

NOW, DAY_S = 1_800_000_000.0, 86400.0


@pytest.fixture(name="sites")
def _sites(tmp_path):
    """A cluster's authority, and the identities of two members that have never met."""
    Authority.create_cluster(tmp_path / "hub", "friends", "hub", NOW)
    authority = Authority.load(tmp_path / "hub")
    for site in ("ada", "kim"):
        joiner = Joiner(tmp_path / site, Invitation.parse(authority.invite(NOW, ["hub.test:7700"])), site)
        joiner.finish(authority.redeem(joiner.request, NOW), NOW)
    return authority, SiteIdentity.load(tmp_path / "ada", NOW), SiteIdentity.load(tmp_path / "kim", NOW)


def appointments(identity, now=NOW, site=""):
    prover = identity.prover(lambda: now)
    return Appointments(site or identity.site, identity.cluster, prover, lambda: identity.certificate.der)


def test_an_appointment_outlasts_its_certificate_but_not_a_revocation(sites):
    _, ada, kim = sites
    job, later = new_id("ada"), appointments(kim, NOW + 800 * DAY_S)
    chain = [appointments(ada).make(job, ["kim"])]
    assert later.prove(job, "kim", chain) and not later.revoked_signer(job, chain)
    assert not later.prove(job, "kim", [appointments(kim, site="ada").make(job, ["kim"])])
    kim.directory.set_revoked([ada.certificate.fingerprint])
    assert not later.prove(job, "kim", chain) and later.revoked_signer(job, chain) == "ada"


def test_a_certificate_of_clocks_that_were_ahead_is_replaced_at_its_site_and_at_others(sites, tmp_path):
    authority, ada, kim = sites
    ahead, right = NOW + 300 * DAY_S, NOW + DAY_S
    ada.renewed(authority.reissue(ada.csr(), ahead), ahead)
    kim.directory.learn(ada.certificate.der, ahead)
    started = open_cluster(
        tmp_path / "ada", "ada", wall=lambda: right, reissue=lambda identity: authority.readmit(identity.csr(), right)
    )
    kim.directory.learn(started.identity.certificate.der, right)
    assert kim.directory.site("ada").not_before_s <= right


def cluster_of_a_fast_clock(folder, monkeypatch, ahead_s):
    """Create a cluster as 0.5 did, whose authority's certificate begins an hour before that clock's time."""
    with monkeypatch.context() as earlier:
        earlier.setattr(certificate, "EARLIEST_S", math.inf)
        Authority.create_cluster(folder, "friends", "hub", NOW + ahead_s)


@pytest.mark.parametrize("ahead_s", [9 * 3600, 400 * DAY_S])
def test_an_authority_whose_clock_was_corrected_signs_again_for_those_who_trusted_it(tmp_path, monkeypatch, ahead_s):
    cluster_of_a_fast_clock(tmp_path / "hub", monkeypatch, ahead_s)
    former = SiteIdentity.load(tmp_path / "hub", None).anchor
    cluster = open_cluster(tmp_path / "hub", "hub", wall=lambda: NOW)
    assert former.check(cluster.identity.certificate.der, NOW).site == "hub"

    invitation = Invitation.parse(cluster.authority.invite(NOW, ["hub.test:7700"]))
    assert invitation.anchor.not_before_s > NOW
    assert (invitation.anchor.fingerprint, invitation.anchor.cluster) == (former.fingerprint, former.cluster)
    joiner = Joiner(tmp_path / "kim", invitation, "kim")
    kim = joiner.finish(cluster.authority.redeem(joiner.request, NOW), NOW)
    assert former.check(kim.certificate.der, NOW).site == "kim"


def test_a_clock_that_was_reset_renews_nothing(sites, tmp_path):
    with pytest.raises(NotYetValid):
        open_cluster(tmp_path / "hub", "hub", wall=lambda: 1e9)


def test_signing_again_lets_in_no_expired_certificate_and_no_revoked_key(sites, tmp_path):
    authority, ada, kim = sites
    authority.revoke("ada", NOW)
    earlier = NOW - DAY_S
    hub = open_cluster(tmp_path / "hub", "hub", wall=lambda: earlier)
    with pytest.raises(KeyRevoked):
        hub.authority.readmit(ada.csr(), earlier)
    hub.identity.take_document(hub.authority.document_bytes)  # as `Cluster.publish_authority` does
    with pytest.raises(KeyRevoked):
        hub.identity.directory.learn(ada.certificate.der, NOW)
    with pytest.raises(Expired):
        hub.identity.directory.learn(kim.certificate.der, NOW + 400 * DAY_S)
