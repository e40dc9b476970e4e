"""Backs the authority up and restores it, at its own site or at another one that takes it over.

A backup contains the key, the register, the document, the gossip keys and the list of tokens. Open invitations are left
out, because one that was used after the backup would be valid again.

A restored authority records its site and the time of the takeover in the document, and every site follows the latest
takeover. So the former authority, if it still exists, steps down when it receives that document. An old backup undoes
nothing: the new authority continues from a member's newest document and gossip keys. If no member is left to ask, it
uses versions far above those in the backup.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import Meta

from mesh.common.codec import encode
from mesh.common.stored_formats import check_folder, newer_format
from mesh.errors import ConfigError
from mesh.identity.authority.authority import Authority
from mesh.identity.authority.files import SiteRecord, row
from mesh.identity.certificate import BACKDATED_S, Anchor, check_site, from_pem, is_plausible, make_site_certificate
from mesh.identity.document import MAX_REVOKED
from mesh.identity.errors import Damaged, Expired, NotYetValid
from mesh.identity.folders import AUTHORITY, IDENTITY, has_authority, has_site
from mesh.identity.keys import Entropy, new_key, private_folder, read_file, versioned_folder, write_private
from mesh.identity.layouts import sized, unpack
from mesh.identity.sealing import gossip_keys
from mesh.identity.sealing.gossip_keys import Keyring
from mesh.identity.site import SiteIdentity, read_handover

#: The files that an authority needs. The certificate comes last, because its presence marks the authority as complete.
NEEDED = ("key.pem", "register.json", gossip_keys.NAME, "document", "authority.pem")
FILES = ("tokens.json", *NEEDED)
FORMAT = 1
MAGIC = b"isthmus authority backup %d\n" % FORMAT
_HEADER = re.compile(rb"isthmus authority backup (\d{1,9})\n")
MAX_BACKUP_BYTES = 8 << 20
#: Versions are bumped by this much when the latest ones are unknown, as with etcd's `--bump-revision`.
LEAP = 10_000
_WHAT = "backup"

#: Fetches a member's document and keyring, authenticated as the given identity; see `SiteIdentity.take`.
Ask = Callable[[SiteIdentity], bytes]


class _BackupBody(NamedTuple):
    files: Annotated[list[tuple[str, Annotated[bytes, Meta(min_length=1)]]], sized(0, len(FILES))]


def write_backup(data_dir: Path, target: Path) -> None:
    """Write a backup of the authority in a data directory, mode 0600. Raises ConfigError, IdentityError."""
    authority = Authority.load(data_dir)
    with authority.locked():
        files = [[name, read_file(authority.folder / name)] for name in FILES if (authority.folder / name).exists()]
    write_private(target, MAGIC + encode([files]))


def read_backup(source: Path) -> dict[str, bytes]:
    """The files of an authority, from a backup or a copy of its folder. Raises ConfigError, Damaged."""
    if source.is_dir():
        check_folder(source)
        files = {name: read_file(source / name) for name in FILES if (source / name).exists()}
    else:
        try:
            with source.open("rb") as file:
                data = file.read(MAX_BACKUP_BYTES + 1)
        except OSError as error:
            raise ConfigError(f"{source}: cannot be read ({error.strerror})") from None
        if (header := _HEADER.match(data)) and int(header[1]) > FORMAT:
            raise ConfigError(f"{source} {newer_format(int(header[1]), FORMAT)}")
        if not data.startswith(MAGIC):
            raise ConfigError(f"{source}: not what `mesh cluster backup` writes, nor a copy of the folder authority")
        files = dict(unpack(data[len(MAGIC) :], _BackupBody, _WHAT, MAX_BACKUP_BYTES)[0])
        if files.keys() - FILES:
            raise Damaged(f"{_WHAT}: holds a file that an authority does not have")
    lacking = [name for name in NEEDED if name not in files]
    if lacking:
        raise ConfigError(f"{source}: not a whole authority, without {', '.join(lacking)}")
    return files


def restore(
    data_dir: Path,
    files: Mapping[str, bytes] | None,
    *,
    site: str | None,
    now: float,
    ask: Ask | None = None,
    alone: bool = False,
    entropy: Entropy = os.urandom,
) -> SiteIdentity:
    """Make this data directory's site the authority, from a backup's `files` or (None) from the files already there.

    A member takes the authority over under its own name. A data directory without an identity gets a new one, named
    `site` (default: the backup's site), and that name's previous key is revoked. `ask` fetches the mesh's current
    document and keys; without it, the member's own copy is used. With neither `ask` nor an identity, the caller must
    confirm with `alone` that no member is left.

    Raises ConfigError, IdentityError, or whatever `ask` raises.
    """
    folder = data_dir / AUTHORITY
    if files is None and not has_authority(data_dir):
        raise ConfigError(f"{data_dir}: holds no authority; name a backup")
    member = SiteIdentity.load(data_dir, None) if has_site(data_dir) else None
    if files is not None and has_authority(data_dir):
        begun = member is None and files["key.pem"] == read_file(folder / "key.pem")  # an earlier try reached no member
        if not begun:
            raise ConfigError(f"{data_dir}: holds an authority already; move {folder} away, or leave the backup out")
    if member is None and ask is None and not alone:
        raise ConfigError(
            "name a member of the mesh with --join HOST:PORT: what was decided since the backup must not be lost; "
            "or say --alone if no member is left"
        )
    anchor = Anchor(from_pem(read_file(folder / "authority.pem") if files is None else files["authority.pem"]))
    if member is not None:
        _check_member(data_dir, member, anchor, site)
        if not is_plausible(now):  # a clock that is surely wrong renews nothing
            member.certificate.check_time(now)
    if files is not None:
        versioned_folder(folder)
        for name in FILES:
            if name in files:
                write_private(folder / name, files[name])
    private_folder(folder / "invitations")
    for path in (folder / "invitations").glob("*.open"):
        path.unlink()
    authority = Authority(folder, entropy)
    if member is not None:
        member.load_directory(now)
        _renew_if_invalid(member, authority, now)
    name = member.site if member is not None else check_site(site or authority.issuer)
    return _take_authority(authority, data_dir, name, member, ask, alone=alone, now=now)


def _check_member(data_dir: Path, member: SiteIdentity, anchor: Anchor, site: str | None) -> None:
    if member.anchor.fingerprint != anchor.fingerprint:
        raise ConfigError(
            f"{data_dir}: holds a site of cluster {member.anchor.title}, and the authority is of {anchor.title}"
        )
    if site not in (None, member.site):
        raise ConfigError(f"site {site!r}: {data_dir} holds the identity of {member.site!r}; leave --site out")
    if member.revoked:
        raise ConfigError(f"{data_dir}: {member.site} was revoked; move {data_dir / IDENTITY} away")


def _renew_if_invalid(member: SiteIdentity, authority: Authority, now: float) -> None:
    """Renew a certificate that is not valid by the clock, as the authority's own start does."""
    try:
        member.certificate.check_time(now)
    except Expired, NotYetValid:
        authority.record([member.certificate])  # the site may have joined after the backup
        member.renewed(authority.reissue(member.csr(), now), now)


def _take_authority(
    authority: Authority,
    data_dir: Path,
    site: str,
    member: SiteIdentity | None,
    ask: Ask | None,
    *,
    alone: bool,
    now: float,
) -> SiteIdentity:
    with authority.locked():
        register = authority.register()
        former = register["sites"].get(site)
        identity = member if member is not None else _newcomer(authority, data_dir, site, former, now)
        known = [(authority.document, authority.document_bytes, authority.keyring(now))]
        if not identity.wants_keyring:
            known.append((identity.document, identity.document_bytes, identity.keyring))
        if ask is not None:
            data, document, keyring = read_handover(ask(identity), identity.key, authority.anchor)
            known.append((document, data, keyring))
        document, data, keyring = max(known, key=lambda each: each[0].order)
        authority.catch_up(data, keyring)
        revoked = dict(document.revoked)
        for other in known:
            revoked |= other[0].revoked
        if member is None and former is not None:
            revoked[bytes.fromhex(former["fingerprint"])] = site
        if len(revoked) > MAX_REVOKED:
            raise ConfigError(f"{MAX_REVOKED} sites are revoked already; make a new cluster")
        if alone:
            document = replace(document, version=document.version + LEAP)
            leapt = Keyring.of(keyring.cluster_id, keyring.version + LEAP, keyring.keys.values(), now)
            authority.files.keep(gossip_keys.NAME, leapt.to_bytes())
        register = authority.register()
        register["issuer"] = site
        register["restored"] = True
        register["sites"][site] = row(identity.certificate)
        authority.files.keep("register.json", json.dumps(register).encode())
        issuer_since_s = max(int(now), document.issuer_since_s + 1)
        document = replace(document, revoked=revoked, issuer_since_s=issuer_since_s, issuer=site)
        authority.publish(document, now, turn=member is None and former is not None)
    authority.record(identity.saved_certificates())
    authority.files.settle()
    identity.save()
    identity.take_document(authority.document_bytes)
    identity.take(authority.handover(identity.certificate.der, now), now)
    identity.save()
    return identity


def _newcomer(authority: Authority, data_dir: Path, site: str, former: SiteRecord | None, now: float) -> SiteIdentity:
    """Create an unsaved identity with a new key for `site`, superseding any earlier certificate for that name."""
    key, begins_s = new_key(), int(now) - BACKDATED_S
    if former is not None:
        begins_s = max(begins_s, former["not_before_s"] + 1)  # the later certificate for a name wins
    der = make_site_certificate(authority.key, authority.anchor, site, key.public_key(), begins_s)
    return SiteIdentity(
        folder=data_dir / IDENTITY,
        key=key,
        anchor=authority.anchor,
        certificate=authority.anchor.check(der, now),
        document=authority.document,
        document_bytes=authority.document_bytes,
        keyring=authority.keyring(now),
        entropy=authority.entropy,
    )
