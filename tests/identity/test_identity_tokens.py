"""API tokens and the assertions of peers."""

import pytest

from mesh.errors import ConfigError, IdentityError
from mesh.identity.certificate import make_csr
from mesh.identity.document import MAX_REVOKED_TOKENS
from mesh.identity.errors import (
    Damaged,
    Expired,
    ForeignCluster,
    InvitationExpired,
    KeyRevoked,
    NotYetValid,
    TokenRevoked,
)
from mesh.identity.invitation import Invitation
from mesh.identity.keys import new_key
from mesh.identity.users.access import Access, read_key, read_proof, user_proof, without_secret
from mesh.identity.users.proofs import NONCE_BYTES
from mesh.identity.users.quota import Quota

DAY = 86400.0


def proof(access, site, now, entropy=bytes):
    """What the user shows to `site`."""
    return access.holder(entropy).prove(site.certificate.fingerprint, now)


def test_a_token_names_its_holder_role_and_quota_at_every_site(cluster):
    quota = Quota(jobs=4, requests=8, tokens_per_minute=20_000, memory_bytes=32 << 30)
    access = Access.parse(cluster.authority.create_token("ada", "submit", cluster.now, quota=quota).text + "\n")
    for site in (cluster.oslo, cluster.join("lima")):
        principal = site.verify_user(proof(access, site, cluster.now), cluster.now)
        assert (principal.kind, principal.name, principal.role, principal.quota) == ("user", "ada", "submit", quota)
        assert principal.through == ""


def test_a_site_cannot_use_at_another_what_a_user_showed_to_it(cluster):
    access, lima = cluster.authority.create_token("ada", "submit", cluster.now), cluster.join("lima")
    shown = proof(access, lima, cluster.now)
    with pytest.raises(Damaged, match="proof of a user: of ada, made for another site"):
        cluster.oslo.verify_user(shown, cluster.now)
    # The token alone, which every site sees, is no proof either: it takes the holder's key.
    thief = Access(access.anchor, access.token, new_key())
    with pytest.raises(Damaged, match="ada did not sign it"):
        cluster.oslo.verify_user(proof(thief, cluster.oslo, cluster.now), cluster.now)


def test_a_site_that_passes_a_call_on_shows_the_proof_that_was_made_for_it(cluster):
    access, lima, rome = (
        cluster.authority.create_token("ada", "submit", cluster.now),
        *map(cluster.join, ("lima", "rome")),
    )
    shown, (oslo, now) = proof(access, lima, cluster.now), (cluster.oslo, cluster.now)
    sites = {
        site.site: oslo.verify_assertion(site.assertion(oslo.certificate.fingerprint, now), now)
        for site in (lima, rome)
    }
    for _ in range(2):
        principal = oslo.verify_behind(sites["lima"], shown, now)
        assert (principal.name, principal.through) == ("ada", "lima")
        assert principal.lineage == (lima.certificate.fingerprint,)  # the call ends when lima is revoked
        with pytest.raises(Damaged, match="another site"):  # also where the same bytes are remembered as good
            oslo.verify_behind(sites["rome"], shown, now)
        with pytest.raises(Damaged, match="another site"):
            oslo.verify_user(shown, now)


@pytest.mark.parametrize("is_key", [False, True])
def test_a_site_that_gets_a_forwarded_credential_cannot_use_it_at_the_site_that_was_called(cluster, is_key):
    access, lima, now = cluster.authority.create_token("ada", "submit", cluster.now), cluster.join("lima"), cluster.now
    oslo, read = cluster.oslo, read_key if is_key else read_proof
    key = f"Bearer {access.api_key(lima.certificate.fingerprint, now)}"
    header = key if is_key else user_proof(proof(access, lima, now))
    whole, forwarded = read(header), read(without_secret(header))
    site = oslo.verify_assertion(lima.assertion(oslo.certificate.fingerprint, now), now)
    assert lima.verify_user(whole, now, is_key=is_key).name == "ada"
    assert oslo.verify_behind(site, forwarded, now, is_key=is_key).name == "ada"
    for stolen in (forwarded, whole[:1] + b"?" * NONCE_BYTES + forwarded):
        with pytest.raises(Damaged, match="of ada, without its secret"):
            lima.verify_user(stolen, now, is_key=is_key)


def test_a_proof_is_good_for_minutes_and_made_once_for_the_calls_of_two(cluster):
    holder = cluster.authority.create_token("ada", "submit", cluster.now).holder()
    audience = cluster.oslo.certificate.fingerprint
    shown = holder.prove(audience, cluster.now)
    assert holder.prove(audience, cluster.now + 60) is shown
    assert holder.prove(audience, cluster.now + 180) != shown
    cluster.oslo.verify_user(shown, cluster.now + 299)
    for _ in range(2):
        with pytest.raises(Expired, match="of ada, 601 s old or its clock behind that of oslo"):
            cluster.oslo.verify_user(shown, cluster.now + 601)
    with pytest.raises(NotYetValid, match="the clock of ada is 301 s ahead of that of oslo"):
        cluster.oslo.verify_user(shown, cluster.now - 301)


def test_an_api_key_is_good_at_one_site_for_as_long_as_its_token(cluster):
    access, lima = cluster.authority.create_token("ada", "submit", cluster.now, ttl_s=9 * DAY), cluster.join("lima")
    key = read_key(f"Bearer {access.api_key(lima.certificate.fingerprint, cluster.now)}")
    later = cluster.now + 8 * DAY
    principal = lima.verify_user(key, later, is_key=True)
    assert (principal.name, principal.role) == ("ada", "submit")
    with pytest.raises(Damaged, match="API key: of ada, made for another site"):
        cluster.oslo.verify_user(key, later, is_key=True)
    with pytest.raises(Damaged, match="ada did not sign it"):  # a key is no proof for gRPC, nor the other way round
        lima.verify_user(key, cluster.now)
    with pytest.raises(Damaged, match="ada did not sign it"):
        lima.verify_user(proof(access, lima, cluster.now), cluster.now, is_key=True)
    site = cluster.oslo.verify_assertion(lima.assertion(cluster.oslo.certificate.fingerprint, later), later)
    assert cluster.oslo.verify_behind(site, key, later, is_key=True).through == "lima"
    with pytest.raises(Expired, match="access token of ada"):
        lima.verify_user(key, cluster.now + 10 * DAY, is_key=True)
    cluster.authority.revoke_token(principal.id, later)
    lima.take_document(cluster.authority.document_bytes)
    with pytest.raises(TokenRevoked):
        lima.verify_user(key, later, is_key=True)
    with pytest.raises(Damaged, match="do not send it to a site"):
        read_key(f"Bearer {access.text}")


def test_a_token_ends_with_its_time_or_its_withdrawal(cluster):
    access = cluster.authority.create_token("ada", "submit", cluster.now, ttl_s=DAY)
    with pytest.raises(Expired, match="access token of ada: expired"):
        cluster.oslo.verify_user(proof(access, cluster.oslo, cluster.now + DAY + 2), cluster.now + DAY + 2)
    shown = proof(access, cluster.oslo, cluster.now)
    identifier = cluster.oslo.verify_user(shown, cluster.now).id
    cluster.authority.revoke_token(identifier, cluster.now)
    assert cluster.oslo.take_document(cluster.authority.document_bytes)
    with pytest.raises(TokenRevoked):
        cluster.oslo.verify_user(shown, cluster.now)
    with pytest.raises(IdentityError, match="there is none"):
        cluster.authority.revoke_token(bytes(8), cluster.now)


def test_what_a_token_made_ends_with_it_also_after_its_own_time(cluster):
    authority, oslo, now = cluster.authority, cluster.oslo, cluster.now

    def who(access, when=now):
        return oslo.verify_user(proof(access, oslo, when), when)

    stolen = who(authority.create_token("ann", "administer", now, ttl_s=DAY))
    second = authority.create_token("eve", "administer", now, ttl_s=9 * DAY, lineage=stolen.makes)
    third = authority.create_token("mal", "submit", now, ttl_s=9 * DAY, lineage=who(second).makes)
    other = authority.create_token("ada", "submit", now, ttl_s=9 * DAY)
    invitation = Invitation.parse(authority.invite(now, ["127.0.0.1:1"], lineage=who(second).makes))
    authority.revoke_token(stolen.id, now)
    for day in (0, 2):
        when = now + day * DAY
        authority.revoke_token(who(authority.create_token("x", "observe", when), when).id, when)  # tidies the list up
        oslo.take_document(authority.document_bytes)
        for access in (second, third):
            with pytest.raises(TokenRevoked):
                who(access, when)
        assert who(other, when).name == "ada"
    with pytest.raises(InvitationExpired, match="whoever created it was revoked"):
        authority.redeem(invitation.request(make_csr(new_key(), "eve")), now)


def test_a_stolen_token_can_be_withdrawn_also_late_and_whatever_its_thief_has_withdrawn(cluster, caplog):
    authority, now = cluster.authority, cluster.now
    access = authority.create_token("ann", "administer", now, ttl_s=DAY)
    stolen = cluster.oslo.verify_user(proof(access, cluster.oslo, now), now)
    invitation = Invitation.parse(authority.invite(now, ["127.0.0.1:1"], lineage=stolen.makes))
    authority.redeem(invitation.request(make_csr(new_key(), "eve")), now)
    for _ in range(MAX_REVOKED_TOKENS):
        authority.create_token("x", "observe", now, ttl_s=9 * DAY, lineage=stolen.makes)
    for row in authority.tokens(now)[1:]:
        authority.revoke_token(bytes.fromhex(row["id"]), now)
    document = authority.revoke_token(stolen.id, now + 2 * DAY)
    assert document.revoked_tokens == (stolen.id,)
    assert "eve joined by invitations of token" in caplog.text


def test_the_local_token_is_good_at_its_own_peer_and_until_the_next(cluster):
    lima, now = cluster.join("lima"), cluster.now
    access = Access.parse(lima.local_access().text)
    principal = lima.verify_user(proof(access, lima, now), now)
    assert (principal.kind, principal.role) == ("local", "administer")
    with pytest.raises(Damaged, match="local token: valid only at the peer that created it"):
        cluster.oslo.verify_user(proof(access, cluster.oslo, now), now)
    # A site that is shown the local token of another cannot use it there either.
    shown = proof(access, cluster.oslo, now)
    caller = lima.verify_assertion(cluster.oslo.assertion(lima.certificate.fingerprint, now), now)
    with pytest.raises(Damaged, match="the account of lima calls lima itself, not through oslo"):
        lima.verify_behind(caller, shown, now)
    lima.local_access()
    with pytest.raises(Damaged, match="while it runs; ask there, or use an access token"):
        lima.verify_user(proof(access, lima, now + 180), now)


def test_the_text_of_an_access_token_is_not_in_its_repr_and_a_former_one_says_what_to_do(cluster):
    access = cluster.authority.create_token("ada", "submit", cluster.now)
    assert access.text not in repr(access) and "PrivateKey" not in repr(access)
    with pytest.raises(Damaged, match="of an older version; ask for another with: mesh token create"):
        Access.parse("isthmus-access1.AAAA")


def test_the_list_of_tokens_tells_which_are_active_expired_and_revoked(cluster):
    now, authority = cluster.now, cluster.authority
    for name, ttl_s in (("ada", DAY), ("bob", 10 * DAY), ("eve", 10 * DAY)):
        authority.create_token(name, "submit", now, ttl_s)
    eve = bytes.fromhex(authority.tokens(now)[2]["id"])
    authority.revoke_token(eve, now)
    later = now + 2 * DAY
    assert [(row["name"], row["state"], row["created_s"], row["expires_s"]) for row in authority.tokens(later)] == [
        ("ada", "expired", now, now + DAY),
        ("bob", "active", now, now + 10 * DAY),
        ("eve", "revoked", now, now + 10 * DAY),
    ]
    authority.create_token("dan", "observe", later)
    assert [row["name"] for row in authority.tokens(later)] == ["ada", "bob", "eve", "dan"]
    much_later = now + 60 * DAY
    authority.create_token("kim", "observe", much_later)  # ada and bob ended long ago; eve is still in the document
    assert [row["name"] for row in authority.tokens(much_later)] == ["eve", "dan", "kim"]


def test_a_withdrawal_is_not_lost_with_the_list_of_tokens(cluster):
    authority = cluster.authority
    authority.create_token("ada", "submit", cluster.now)
    ada = bytes.fromhex(authority.tokens(cluster.now)[0]["id"])
    authority.revoke_token(ada, cluster.now)
    (authority.folder / "tokens.json").unlink()  # as in a backup from before the token
    authority.create_token("bob", "submit", cluster.now)
    bob = bytes.fromhex(authority.tokens(cluster.now)[0]["id"])
    assert set(authority.revoke_token(bob, cluster.now).revoked_tokens) == {ada, bob}


def test_a_changed_proof_and_one_of_another_cluster_are_refused(cluster, stranger):
    shown = proof(cluster.authority.create_token("ada", "observe", cluster.now), cluster.oslo, cluster.now)
    with pytest.raises(ForeignCluster):
        stranger.verify_user(shown, cluster.now)
    for index in range(len(shown)):
        with pytest.raises(IdentityError):
            cluster.oslo.verify_user(shown[:index] + bytes([shown[index] ^ 1]) + shown[index + 1 :], cluster.now)


@pytest.mark.parametrize(("name", "role"), [("", "submit"), ("a b", "submit"), ("ada", "root")])
def test_tokens_with_odd_names_or_roles_are_not_made(cluster, name, role):
    with pytest.raises(ConfigError):
        cluster.authority.create_token(name, role, cluster.now)


def test_an_assertion_names_the_calling_site(cluster):
    lima = cluster.join("lima")
    word = lima.assertion(cluster.oslo.certificate.fingerprint, cluster.now)
    assert word == lima.assertion(cluster.oslo.certificate.fingerprint, cluster.now + 60)
    for _ in range(2):
        principal = cluster.oslo.verify_assertion(word, cluster.now)
        assert (principal.kind, principal.name, principal.id) == ("peer", "lima", lima.certificate.fingerprint)


def test_an_assertion_for_one_site_is_good_at_no_other(cluster):
    lima, rome = cluster.join("lima"), cluster.join("rome")
    with pytest.raises(Damaged, match="another site"):
        rome.verify_assertion(lima.assertion(cluster.oslo.certificate.fingerprint, cluster.now), cluster.now)


def test_an_assertion_of_a_revoked_site_is_refused_also_where_it_is_remembered(cluster):
    lima = cluster.join("lima")
    word = lima.assertion(cluster.oslo.certificate.fingerprint, cluster.now)
    cluster.oslo.verify_assertion(word, cluster.now)
    cluster.authority.revoke("lima", cluster.now)
    cluster.oslo.take_document(cluster.authority.document_bytes)
    with pytest.raises(KeyRevoked):
        cluster.oslo.verify_assertion(word, cluster.now)


def test_an_assertion_of_another_day_or_cluster_is_refused(cluster, stranger):
    lima, audience = cluster.join("lima"), cluster.oslo.certificate.fingerprint
    with pytest.raises(Expired):
        cluster.oslo.verify_assertion(lima.assertion(audience, cluster.now), cluster.now + DAY)
    with pytest.raises(NotYetValid):
        cluster.oslo.verify_assertion(lima.assertion(audience, cluster.now + DAY), cluster.now)
    with pytest.raises(ForeignCluster):
        cluster.oslo.verify_assertion(stranger.assertion(audience, cluster.now), cluster.now)


def test_a_changed_assertion_is_refused(cluster):
    word = cluster.join("lima").assertion(cluster.oslo.certificate.fingerprint, cluster.now)
    for index in range(0, len(word), 7):
        changed = word[:index] + bytes([word[index] ^ 1]) + word[index + 1 :]
        with pytest.raises(IdentityError):
            cluster.oslo.verify_assertion(changed, cluster.now)
