"""The operations of the cluster's certificate authority, on the folder `DATA_DIR/authority`.

`authority.files` describes the files.
"""

from __future__ import annotations

import hmac
import json
import logging
import os
from collections.abc import Collection, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from mesh.common.codec import encode
from mesh.errors import ConfigError, IdentityError
from mesh.gossip.config import valid_address
from mesh.identity.authority import token_book
from mesh.identity.authority.files import AuthorityFiles, IssuedCertificate
from mesh.identity.authority.invitation_book import InvitationBook, InvitationRecord
from mesh.identity.authority.token_book import TokenRecord
from mesh.identity.certificate import (
    BACKDATED_S,
    CLUSTER_ID_BYTES,
    SITE_VALIDITY_S,
    Anchor,
    check_csr,
    check_site,
    make_authority_certificate,
    make_csr,
    make_site_certificate,
)
from mesh.identity.document import MAX_KEYRING_KEYS, MAX_REVOKED, MAX_REVOKED_TOKENS, ClusterDocument
from mesh.identity.errors import (
    Damaged,
    Expired,
    InvitationExpired,
    InvitationUnknown,
    InvitationUsed,
    KeyRevoked,
    NameTaken,
)
from mesh.identity.folders import AUTHORITY, BARE, IDENTITY, has_authority, has_site
from mesh.identity.invitation import (
    ID_BYTES,
    MAX_ADDRESSES,
    SECRET_BYTES,
    EnrolmentGrant,
    Invitation,
    read_request,
    request_mac,
    secret_hash,
)
from mesh.identity.keys import (
    Entropy,
    PublicKey,
    fingerprint,
    new_key,
    private_folder,
    save_key,
    versioned_folder,
    write_private,
)
from mesh.identity.limit import Limit
from mesh.identity.marks import TrustMarks
from mesh.identity.policy import Policy
from mesh.identity.sealing import gossip_keys
from mesh.identity.sealing.gossip_keys import Keyring
from mesh.identity.site import SiteIdentity, make_handover
from mesh.identity.users.access import Access
from mesh.identity.users.quota import UNBOUNDED, Quota
from mesh.identity.users.tokens import make_token

logger = logging.getLogger(__name__)

INVITATION_S = 3600
MAX_INVITATION_S = 30 * 86400
TOKEN_S = 365 * 86400
MAX_TOKEN_S = 10 * 365 * 86400
#: Rate limits of `Authority.readmit`, as (per second, burst): for one site, and for all.
READMIT_ONE, READMIT_ALL = (1 / 3600, 3.0), (1.0, 1000.0)


class Authority(AuthorityFiles):
    """The cluster's certificate authority: issues and revokes certificates, invitations and tokens, and rotates
    keys.
    """

    def __init__(self, folder: Path, entropy: Entropy = os.urandom) -> None:
        """Open the certificate authority's folder. Raises ConfigError if its key is wrong or its format too new."""
        super().__init__(folder, entropy)
        self._invitations = InvitationBook(self)
        self._readmissions = Limit(READMIT_ONE, READMIT_ALL)

    # ---------------------------------------------------------------- making and loading

    @classmethod
    def load(cls, data_dir: Path, entropy: Entropy = os.urandom) -> Authority:
        """Open the authority of a data directory.

        Raises ConfigError if there is none, and IdentityError if this copy is not valid: another site has taken the
        authority over, or the folder was copied here from another site.
        """
        if not has_authority(data_dir):
            raise ConfigError(f"{data_dir}: the cluster's authority is not here; `mesh members` shows where it is")
        authority = cls(data_dir / AUTHORITY, entropy)
        if has_site(data_dir):
            authority.check_still_holds(SiteIdentity.load(data_dir, None))
        return authority

    @classmethod
    def create_cluster(
        cls, data_dir: Path, cluster: str, site: str, now: float, entropy: Entropy = os.urandom
    ) -> SiteIdentity:
        """Create a cluster: its authority, and the identity of its first site. Raises ConfigError."""
        check_site(site)
        if has_authority(data_dir) and not has_site(data_dir):
            raise ConfigError(f"{data_dir}: {BARE}")
        if has_site(data_dir) or has_authority(data_dir):
            raise ConfigError(f"{data_dir}: has an identity already; give another --data-dir")
        key, cluster_id = new_key(), entropy(CLUSTER_ID_BYTES)
        anchor = Anchor(make_authority_certificate(key, cluster, cluster_id, now))
        folder = data_dir / AUTHORITY
        versioned_folder(folder)
        private_folder(folder / "invitations")
        save_key(folder / "key.pem", key)
        keyring = Keyring.of(cluster_id, 1, [entropy(gossip_keys.KEY_BYTES)], now)
        document = ClusterDocument(
            1, int(now), 1, keyring.commitments(), int(now), issuer_since_s=int(now), issuer=site
        )
        write_private(folder / gossip_keys.NAME, keyring.to_bytes())
        write_private(folder / "document", document.signed(key, anchor))
        write_private(folder / "register.json", json.dumps({"issuer": site, "sites": {}}).encode())
        site_key = new_key()
        # Write the certificate last: its presence marks the authority as complete.
        write_private(folder / "authority.pem", anchor.pem)
        authority = cls(folder, entropy)
        authority.begin_readmitting(now)
        certificate = authority.issue(make_csr(site_key, site), site, now)
        identity = SiteIdentity(
            folder=data_dir / IDENTITY,
            key=site_key,
            anchor=anchor,
            certificate=anchor.check(certificate, now),
            document=authority.document,
            document_bytes=authority.document_bytes,
            keyring=keyring,
            entropy=entropy,
        )
        identity.save()
        identity.take_policy(authority.policy(identity.policy, now, is_open=True))
        return identity

    # ---------------------------------------------------------------- sites

    def issue(self, csr: bytes, site: str, now: float) -> bytes:
        """Issue or renew the certificate (DER) of `site` for the key in a signing request.

        Raises Damaged, NameTaken or KeyRevoked.
        """
        csr_site, key = check_csr(csr)
        if csr_site != site:
            raise Damaged(f"certificate request: for {csr_site!r} and not for {site!r}")
        with self.locked():
            return self._issue(key, site, now)

    def _issue(self, key: PublicKey, site: str, now: float) -> bytes:
        register = self.register()
        mark = fingerprint(key)
        if mark in self.document.revoked:
            raise KeyRevoked(f"site {site!r}: its key was revoked; make a new one")
        for other in self.issued(register):
            if other.fingerprint == mark and other.site != site:
                raise NameTaken(f"site {site!r}: its key is already that of {other.site!r}; make a new one")
        begins_s = int(now) - BACKDATED_S
        held = register["sites"].get(site)
        if held is not None:
            if not held["revoked"] and held["fingerprint"] != mark.hex():
                raise NameTaken(f"site {site!r} belongs to another key; choose another --site, or: mesh revoke {site}")
            # A certificate from the future was issued by a wrong clock, and must not hold up its key's next one.
            if held["fingerprint"] != mark.hex() or held["not_before_s"] <= now:
                begins_s = max(begins_s, held["not_before_s"] + 1)  # the later certificate for a name wins
        der = make_site_certificate(self.key, self.anchor, site, key, begins_s)
        register["sites"][site] = {"fingerprint": mark.hex(), "not_before_s": begins_s, "revoked": False}
        self.files.write("register.json", json.dumps(register).encode())
        return der

    def renew(self, csr: bytes, site: str, fingerprint_: bytes, now: float) -> bytes:
        """Issue a new certificate for a registered site's existing key. Raises IdentityError."""
        csr_site, key = check_csr(csr)
        with self.locked():
            held = self.register()["sites"].get(site)
            mark = fingerprint(key)
            if held is None or csr_site != site or mark != fingerprint_ or held["fingerprint"] != mark.hex():
                raise Damaged(f"renewal: site {site!r} has another key")
            return self._issue(key, site, now)

    def reissue(self, csr: bytes, now: float) -> bytes:
        """Renew the certificate of the registered key that signed `csr`, unless it is revoked. Raises IdentityError."""
        site, key = check_csr(csr)
        return self.renew(csr, site, fingerprint(key), now)

    def begin_readmitting(self, now: float) -> None:
        """Record, once, since when an expiry ends no membership. Under earlier releases it did."""
        with self.locked():
            register = self.register()
            if "readmits_since_s" not in register:
                register["readmits_since_s"] = max(int(now), self.document.issued_s)
                self.files.keep("register.json", json.dumps(register).encode())

    def readmit(self, csr: bytes, now: float) -> bytes:
        """`reissue` for a remote caller, unless its certificate expired before `begin_readmitting`.

        It is rate limited, because a request can be replayed and each success is audited. Raises IdentityError.
        """
        site, key = check_csr(csr)
        with self.locked():
            register = self.register()
            held = register["sites"].get(site)
            if held is None or held["fingerprint"] != fingerprint(key).hex():
                raise Damaged(f"renewal: site {site!r} has another key")
            if not held["revoked"]:  # else `_issue` gives the reason
                if held["not_before_s"] + BACKDATED_S + SITE_VALIDITY_S < register.get("readmits_since_s", now):
                    raise Expired(f"site {site!r} expired before the authority was upgraded; ask for an invitation")
                if not self._readmissions.allows(site, now):
                    raise IdentityError(f"site {site!r} was renewed too often; check its clock, and try in an hour")
            return self._issue(key, site, now)

    def sites(self) -> list[IssuedCertificate]:
        """Return the certificate record of every site that ever had one, sorted by site name."""
        return sorted(self.issued(self.register()), key=lambda issued: issued.site)

    # ---------------------------------------------------------------- invitations

    def invite(
        self,
        now: float,
        addresses: Sequence[str],
        *,
        site: str | None = None,
        ttl_s: float = INVITATION_S,
        lineage: Collection[bytes] = (),
    ) -> str:
        """Create a single-use invitation, valid for `ttl_s`, for `site` or any new name. Returns its text.

        `addresses` are where the new site can reach the authority's site. `lineage` are the requester's token ids
        (`Principal.makes`); revoking any of them revokes the invitation. Raises ConfigError.
        """
        if site is not None:
            check_site(site)
        if not 0 < ttl_s <= MAX_INVITATION_S:
            raise ConfigError(f"invitation: {ttl_s:g} s is not between 1 s and {MAX_INVITATION_S // 86400} days")
        if not 0 < len(addresses) <= MAX_ADDRESSES or not all(valid_address(address) for address in addresses):
            raise ConfigError(f"invitation: give 1 to {MAX_ADDRESSES} addresses HOST:PORT that the new site can reach")
        with self.locked():
            self._invitations.sweep(now)
            invitation = Invitation(
                self.anchor,
                self.issuer,
                tuple(addresses),
                self.entropy(ID_BYTES),
                self.entropy(SECRET_BYTES),
                int(now + ttl_s),
                site or "",
            )
            record: InvitationRecord = {
                "secret_hash": secret_hash(invitation.secret).hex(),
                "expires_s": invitation.expires_s,
                "site": invitation.site,
                "lineage": [each.hex() for each in lineage],
            }
            # Persist the invitation before its text is returned.
            self._invitations.add(invitation.id, record)
        return invitation.text

    def redeem(self, request: bytes, now: float) -> bytes:
        """Redeem an invitation: return the new site's certificate, the cluster document and the gossip keys.

        Only the holder of the request's private key can use the response. If the response is lost, the same key may
        retry for the same site until the invitation expires. Raises InvitationUnknown, InvitationExpired,
        InvitationUsed, NameTaken, KeyRevoked or Damaged.
        """
        identifier, csr, mac = read_request(request)
        with self.locked():
            again, record = self._invitations.find(identifier)
            expected = request_mac(bytes.fromhex(record["secret_hash"]), self.anchor.cluster_id, identifier, csr)
            if not hmac.compare_digest(expected, mac):
                raise InvitationUnknown("invitation: not known here")  # as for an unknown id: ids are not secret
            csr_site, key = check_csr(csr)
            mark = fingerprint(key).hex()
            if again and record["fingerprint"] != mark:
                raise InvitationUsed("invitation: another site has used it; ask for a new one with: mesh invite")
            if now > record["expires_s"]:
                raise InvitationExpired("invitation: expired; ask for a new one with: mesh invite")
            if not {bytes.fromhex(each) for each in record.get("lineage", ())}.isdisjoint(self.document.revoked_tokens):
                raise InvitationExpired(
                    "invitation: whoever created it was revoked; ask for a new one with: mesh invite"
                )
            if record["site"] not in ("", csr_site) or (again and record["used_by"] != csr_site):
                raise NameTaken(f"site {csr_site!r}: the invitation is for {record['site'] or record['used_by']!r}")
            self._check_free(csr_site, key, is_named=bool(record["site"]))
            if not again:
                self._invitations.use(
                    identifier, {**record, "fingerprint": mark, "used_by": csr_site, "used_s": int(now)}
                )
            certificate = self._issue(key, csr_site, now)
            return encode(EnrolmentGrant(certificate, self._handover(certificate, now)))

    def _check_free(self, site: str, key: PublicKey, *, is_named: bool) -> None:
        """Refuse a taken name before the invitation is used up, so that the site can try another one."""
        held = self.register()["sites"].get(site)
        if held is None or held["fingerprint"] == fingerprint(key).hex():
            return
        if not held["revoked"]:
            raise NameTaken(f"site {site!r} belongs to another key; choose another --site, or: mesh revoke {site}")
        if not is_named:  # the name carries the jobs and grants of its account
            raise NameTaken(f"site {site!r} was revoked; choose another --site, or ask for: mesh invite --site {site}")

    def withdraw(self, identifier: bytes) -> bool:
        """Delete an unused invitation. False if there is none."""
        with self.locked():
            return self._invitations.withdraw(identifier)

    # ---------------------------------------------------------------- document and keyring

    def revoke(self, site: str, now: float) -> ClusterDocument:
        """Permanently revoke a site's key, free its name, and rotate the gossip keys. Raises IdentityError."""
        with self.locked():
            register = self.register()
            held = register["sites"].get(site)
            if held is None:
                hint = "see: mesh members, or for a user: mesh token list"
                raise IdentityError(f"site {site!r} never had a certificate of this cluster; {hint}")
            if held["revoked"]:
                return self.document
            if site == register["issuer"]:
                raise IdentityError(f"site {site!r} holds the authority itself and cannot be revoked")
            document = self.document
            revoked = {**document.revoked, bytes.fromhex(held["fingerprint"]): site}
            if len(revoked) > MAX_REVOKED:
                raise IdentityError(f"{MAX_REVOKED} sites are revoked already; make a new cluster")
            # The document first, because it excludes the site. After a crash in between, revoking again completes the
            # rest.
            if revoked != document.revoked:
                document = self.publish(replace(document, revoked=revoked), now, turn=True)
            held["revoked"] = True
            self.files.keep("register.json", json.dumps(register).encode())
            return document

    def rotate(self, now: float) -> ClusterDocument:
        """Start a gossip key rotation by adding a new key. Raises IdentityError if too many rotations are under way."""
        with self.locked():
            if len(self.keyring(now).keys) >= MAX_KEYRING_KEYS:
                raise IdentityError("gossip keys: earlier rotations are still under way; try again in two minutes")
            return self.publish(self.document, now, turn=True)

    def policy(self, former: Policy, now: float, *, is_open: bool) -> bytes:
        """Sign the cluster policy that replaces `former`; see `SiteIdentity.take_policy`."""
        return former.following(self.key, self.document.issuer_since_s, now, is_open=is_open)

    def marks(self, former: TrustMarks, now: float, sites: Sequence[str], *, trusted: bool) -> tuple[bytes, list[str]]:
        """Sign the marks that replace `former`, with or without `sites`. Also returns the names of all marked sites.

        Raises IdentityError if one of `sites` is no member.
        """
        with self.locked():
            held = self.register()["sites"]
        keys = {site: bytes.fromhex(each["fingerprint"]) for site, each in held.items() if not each["revoked"]}
        marked = former.keys - self.document.revoked.keys()
        for site in sites:
            if site not in keys:
                raise IdentityError(f"site {site!r:.80} is no member of this cluster; see: mesh members")
            marked = marked | {keys[site]} if trusted else marked - {keys[site]}
        signed = former.following(self.key, self.document.issuer_since_s, now, marked)
        return signed, sorted(site for site, key in keys.items() if key in marked)

    def handover(self, certificate: bytes, now: float) -> bytes:
        """Pack the newest document and gossip keys for the site with this certificate; see `SiteIdentity.take`.

        Raises IdentityError.
        """
        with self.locked():
            return self._handover(certificate, now)

    def _handover(self, certificate: bytes, now: float) -> bytes:
        checked = self.anchor.check(certificate, None)
        if checked.fingerprint in self.document.revoked:
            raise KeyRevoked(f"gossip keys: {checked.site} was revoked")
        keyring = self.keyring(now)
        if keyring.version != self.document.keyring_version:  # a crash between writing the two files
            self.publish(self.document, now, turn=False)
        return make_handover(self.document_bytes, keyring, checked, self.entropy)

    # ---------------------------------------------------------------- API tokens

    def create_token(
        self,
        name: str,
        role: str,
        now: float,
        ttl_s: float = TOKEN_S,
        quota: Quota = UNBOUNDED,
        *,
        lineage: Collection[bytes] = (),
    ) -> Access:
        """Create a token for a user. Only its id and metadata are stored, not the token or its key. Raises ConfigError.

        `lineage` are the requester's token ids; revoking any of them revokes this token.
        """
        if not 0 < ttl_s <= MAX_TOKEN_S:
            raise ConfigError(f"token: {ttl_s:g} s is not between 1 s and {MAX_TOKEN_S // (365 * 86400)} years")
        key, expires_s = new_key(), int(now + ttl_s)
        token, identifier = make_token(
            self.key,
            self.anchor,
            name,
            role,
            key.public_key(),
            expires_s=expires_s,
            entropy=self.entropy,
            quota=quota,
            lineage=lineage,
        )
        row = TokenRecord(id=identifier.hex(), name=name, role=role, created_s=int(now), expires_s=expires_s)
        row |= {"quota": asdict(quota), "lineage": [each.hex() for each in lineage]}
        with self.locked():
            rows = token_book.kept(self._token_rows(), self.document.revoked_tokens, now)
            self.files.write("tokens.json", json.dumps([*rows, row]).encode())
        return Access(self.anchor, token, key)

    def tokens(self, now: float) -> list[dict[str, Any]]:
        """List the access tokens: id, name, role, quota, created_s, expires_s, and state (`token_book.state`)."""
        return token_book.listed(self._token_rows(), self.document.revoked_tokens, now)

    def _token_rows(self) -> list[TokenRecord]:
        return self.read_json("tokens.json", list[TokenRecord]) if self.files.exists("tokens.json") else []

    def revoke_token(self, identifier: bytes, now: float) -> ClusterDocument:
        """Revoke a token at all sites, along with the tokens and open invitations created with it.

        Raises IdentityError for an unknown id, except at a restored authority, whose list of tokens may be incomplete.
        """
        with self.locked():
            document, rows = self.document, self._token_rows()
            held = next((row for row in rows if row["id"] == identifier.hex()), None)
            known = held is not None or self.register().get("restored")
            made = token_book.made_by(rows, identifier)
            if not known or (held is not None and all(now > row["expires_s"] for row in (held, *made))):
                raise IdentityError(f"token {identifier.hex()}: there is none; see: mesh token list")
            if identifier in document.revoked_tokens:
                return document
            gone = token_book.still_withdrawn(rows, document.revoked_tokens, now)
            # Descendants need no entries of their own. Dropping them keeps a thief's tokens from filling the list.
            gone = [each for each in gone if each.hex() not in {row["id"] for row in made}]
            if len(gone) >= MAX_REVOKED_TOKENS:
                raise IdentityError(f"{MAX_REVOKED_TOKENS} tokens are revoked already; wait until some expire")
            document = self.publish(replace(document, revoked_tokens=(*gone, identifier)), now, turn=False)
            if came := self._invitations.joined_by(identifier):
                logger.warning(
                    "%s joined by invitations of token %s: revoke them too if nobody knows them", came, identifier.hex()
                )
            return document
