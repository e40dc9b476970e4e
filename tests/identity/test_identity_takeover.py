"""The authority comes back from a backup, at its own site or another, and nothing goes back with it."""

import shutil

import pytest

from mesh.common.codec import encode
from mesh.daemon.trust.opening import open_cluster
from mesh.errors import ConfigError, IdentityError, PeerUnreachable
from mesh.identity.authority.authority import Authority
from mesh.identity.authority.takeover import read_backup, restore, write_backup
from mesh.identity.document import ClusterDocument
from mesh.identity.errors import Damaged, InvitationUnknown
from mesh.identity.invitation import Invitation
from mesh.identity.keys import sign
from mesh.identity.site import Joiner, SiteIdentity


@pytest.fixture(name="backup")
def _backup(cluster, tmp_path):
    """A backup of the authority in `oslo`, from when `lima` was the only other site."""
    cluster.lima = cluster.join("lima")
    write_backup(cluster.folder / "oslo", tmp_path / "backup")
    return tmp_path / "backup"


def decide(cluster):
    """What happens after the backup: a site joins and is revoked, another joins, a token is withdrawn."""
    authority, now = cluster.authority, cluster.now
    cluster.join("rome")
    cluster.kyiv = cluster.join("kyiv")
    authority.revoke("rome", now)
    authority.create_token("eve", "submit", now)
    authority.revoke_token(bytes.fromhex(authority.tokens(now)[0]["id"]), now)
    authority.rotate(now)
    tell(cluster, cluster.lima)


def tell(cluster, *sites):
    for site in sites:
        site.take(cluster.authority.handover(site.certificate.der, cluster.now), cluster.now)
        site.directory.learn(cluster.oslo.certificate.der, cluster.now)


def asking(member, cluster):
    """What `--join` does: the member learns who asks from the proof of the call."""

    def ask(identity):
        member.verify_assertion(identity.assertion(member.certificate.fingerprint, cluster.now), cluster.now)
        return member.handover(identity.certificate.der, cluster.now)

    return ask


def joins(cluster, authority, site, folder):
    joining = Joiner(folder, Invitation.parse(authority.invite(cluster.now, ["127.0.0.1:1"])), site)
    return joining.finish(authority.redeem(joining.request, cluster.now), cluster.now)


@pytest.mark.parametrize("source", ["file", "folder", "in place"])
def test_a_lost_site_comes_back_with_the_authority_and_goes_on_from_what_a_member_knows(cluster, backup, source):
    here = cluster.folder / "new"
    copied = cluster.folder / "copied"
    shutil.copytree(cluster.folder / "oslo" / "authority", copied)
    decide(cluster)
    newest, keyring = cluster.authority.document, cluster.lima.keyring.version
    files = read_backup(copied if source == "folder" else backup)
    if source == "in place":
        here.mkdir()
        shutil.move(copied, here / "authority")
        with pytest.raises(ConfigError, match="holds a cluster's authority and no identity; `mesh cluster restore`"):
            open_cluster(here, "oslo")
        files = None
    oslo = restore(here, files, site=None, now=cluster.now + 9, ask=asking(cluster.lima, cluster))
    authority = Authority.load(here)
    assert oslo.site == "oslo" == authority.issuer == authority.document.issuer
    assert authority.document.version > newest.version and authority.document.keyring_version > keyring
    assert {*newest.revoked.values(), "oslo"} == set(authority.document.revoked.values())
    assert authority.document.revoked_tokens == newest.revoked_tokens
    assert cluster.lima.take_document(authority.document_bytes) and not cluster.lima.revoked
    cluster.lima.take(oslo.handover(cluster.lima.certificate.der, cluster.now), cluster.now)
    assert cluster.lima.keyring.keys == oslo.keyring.keys
    assert cluster.lima.directory.site("oslo").fingerprint == oslo.certificate.fingerprint
    assert open_cluster(here, "oslo", wall=lambda: cluster.now + 9).authority is not None
    paris = joins(cluster, authority, "paris", cluster.folder / "paris")
    assert cluster.lima.directory.learn(paris.certificate.der, cluster.now).site == "paris"


def test_another_site_takes_the_authority_over_and_the_former_one_steps_down(cluster, backup):
    decide(cluster)
    with pytest.raises(IdentityError, match="is the authority of oslo, and this is lima"):
        shutil.copytree(cluster.folder / "oslo" / "authority", cluster.folder / "lima" / "authority")
        Authority.load(cluster.folder / "lima")
    shutil.rmtree(cluster.folder / "lima" / "authority")
    lima = restore(cluster.folder / "lima", read_backup(backup), site=None, now=cluster.now + 9)
    assert lima.certificate.fingerprint == cluster.lima.certificate.fingerprint
    fresh = Authority.load(cluster.folder / "lima")
    assert fresh.issuer == fresh.document.issuer == "lima"
    cluster.authority.rotate(cluster.now + 60)  # the former one goes on, not knowing: its documents count less
    assert cluster.authority.document.version >= fresh.document.version
    for _ in range(3):
        cluster.authority.rotate(cluster.now) if len(cluster.authority.document.keyring) < 4 else None
    assert not lima.take_document(cluster.authority.document_bytes)
    assert cluster.oslo.take_document(fresh.document_bytes)
    with pytest.raises(IdentityError, match="the cluster's authority is at lima since 2027-01-15"):
        Authority.load(cluster.folder / "oslo")
    assert open_cluster(cluster.folder / "oslo", "oslo", wall=lambda: cluster.now).authority is None
    fresh.revoke("oslo", cluster.now)  # it is a site like any other now


def test_a_token_that_the_backup_does_not_know_can_be_withdrawn_after_a_restore(cluster, backup):
    cluster.authority.create_token("eve", "submit", cluster.now)
    (row,) = cluster.authority.tokens(cluster.now)
    restore(cluster.folder / "lima", read_backup(backup), site=None, now=cluster.now + 9)
    document = Authority.load(cluster.folder / "lima").revoke_token(bytes.fromhex(row["id"]), cluster.now + 9)
    assert document.revoked_tokens == (bytes.fromhex(row["id"]),)


def test_a_restore_that_reached_no_member_can_be_tried_again(cluster, backup):
    def nobody(identity):
        raise PeerUnreachable("nobody there")

    files = read_backup(backup)
    with pytest.raises(PeerUnreachable):
        restore(cluster.folder / "new", files, site=None, now=cluster.now, ask=nobody)
    asked = asking(cluster.lima, cluster)
    assert restore(cluster.folder / "new", files, site=None, now=cluster.now, ask=asked).site == "oslo"


def test_of_two_that_restore_one_backup_the_later_counts(cluster, backup):
    rome = cluster.join("rome")
    first = restore(cluster.folder / "lima", read_backup(backup), site=None, now=cluster.now + 9)
    second = restore(cluster.folder / "rome", read_backup(backup), site=None, now=cluster.now + 10)
    assert not second.take_document(first.document_bytes) and first.take_document(second.document_bytes)
    assert first.document.issuer == "rome" == rome.site
    with pytest.raises(IdentityError, match="is at rome since"):
        Authority.load(cluster.folder / "lima")


def test_without_a_member_to_ask_it_has_to_be_said_that_none_is_left(cluster, backup):
    decide(cluster)
    with pytest.raises(ConfigError, match=r"--join HOST:PORT: what was decided since .* or say --alone"):
        restore(cluster.folder / "new", read_backup(backup), site="oslo", now=cluster.now)
    assert not (cluster.folder / "new").exists()
    oslo = restore(cluster.folder / "new", read_backup(backup), site="oslo", now=cluster.now, alone=True)
    assert oslo.document.version > 1000 < oslo.keyring.version
    assert cluster.lima.take_document(oslo.document_bytes)  # one that was only away takes it all the same


def test_an_older_authority_put_back_beside_its_site_catches_up_by_itself(cluster, backup):
    old = cluster.folder / "old"
    shutil.copytree(cluster.folder / "oslo" / "authority", old)
    decide(cluster)
    tell(cluster, cluster.oslo)
    newest = cluster.authority.document
    shutil.rmtree(cluster.folder / "oslo" / "authority")
    shutil.move(old, cluster.folder / "oslo" / "authority")
    Authority.load(cluster.folder / "oslo").revoke("lima", cluster.now)  # before it knew better
    opened = open_cluster(cluster.folder / "oslo", "oslo", wall=lambda: cluster.now)
    assert opened.authority.document.version > newest.version
    assert set(opened.authority.document.revoked.values()) == {"rome", "lima"}
    assert opened.identity.keyring.version == opened.authority.document.keyring_version > newest.keyring_version
    opened.authority.record([cluster.kyiv.certificate])
    assert [issued.site for issued in opened.authority.sites()] == ["kyiv", "lima", "oslo"]
    opened.authority.revoke("kyiv", cluster.now)


def test_invitations_from_before_are_void(cluster, backup):
    token = cluster.authority.invite(cluster.now, ["127.0.0.1:1"])
    shutil.move(cluster.folder / "oslo" / "authority", cluster.folder / "kept")
    shutil.copytree(cluster.folder / "kept", cluster.folder / "lima" / "authority")
    restore(cluster.folder / "lima", None, site=None, now=cluster.now + 1)
    joining = Joiner(cluster.folder / "rome", Invitation.parse(token), "rome")
    with pytest.raises(InvitationUnknown):
        Authority.load(cluster.folder / "lima").redeem(joining.request, cluster.now)


def test_what_is_no_backup_or_of_no_use_here_is_refused(cluster, backup, stranger):
    files = read_backup(backup)
    with pytest.raises(ConfigError, match="holds the identity of 'lima'; leave --site out"):
        restore(cluster.folder / "lima", files, site="rome", now=cluster.now)
    with pytest.raises(ConfigError, match="holds an authority already"):
        restore(cluster.folder / "oslo", files, site=None, now=cluster.now)
    with pytest.raises(ConfigError, match="holds no authority; name a backup"):
        restore(cluster.folder / "nowhere", None, site="oslo", now=cluster.now)
    joins(cluster, Authority.load(cluster.folder / "stranger"), "bern", cluster.folder / "bern")
    with pytest.raises(ConfigError, match=r"a site of cluster acme\.\w{8}, and the authority is of acme\.\w{8}"):
        restore(cluster.folder / "bern", files, site=None, now=cluster.now)
    whole = backup.read_bytes()
    for broken, error in ((b"x" + whole, ConfigError), (whole[:-9], Damaged)):
        backup.write_bytes(broken)
        with pytest.raises(error):
            read_backup(backup)
    (cluster.folder / "half").mkdir()
    (cluster.folder / "half" / "ring").write_bytes(files["ring"])
    with pytest.raises(ConfigError, match=r"without key\.pem"):
        read_backup(cluster.folder / "half")


def test_a_backup_is_for_its_owner_alone(backup):
    assert backup.stat().st_mode & 0o777 == 0o600


def test_a_document_from_before_authorities_could_be_taken_over_is_still_read(cluster):
    document, anchor = cluster.authority.document, cluster.authority.anchor
    body = encode([anchor.cluster_id, 7, document.issued_s, 1, list(document.keyring), document.rotated_s, [], []])
    old = ClusterDocument.check(encode([body, sign(cluster.authority.key, "cluster document 1", body)]), anchor)
    assert (old.version, old.order, old.issuer) == (7, 7, "")
    assert old.order < document.order


def test_a_site_put_out_cannot_take_over(cluster, backup):
    cluster.authority.revoke("lima", cluster.now)
    cluster.lima.take_document(cluster.authority.document_bytes)
    assert SiteIdentity.load(cluster.folder / "lima", cluster.now).revoked
    with pytest.raises(ConfigError, match="lima was revoked"):
        restore(cluster.folder / "lima", read_backup(backup), site=None, now=cluster.now)
