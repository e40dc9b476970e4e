"""The authority's invitations: one file each, ID.open until a site has joined by it and ID.used afterwards."""

from __future__ import annotations

import json
from typing import NotRequired, TypedDict

from mesh.errors import ConfigError
from mesh.identity.authority.files import AuthorityFiles
from mesh.identity.errors import InvitationUnknown
from mesh.identity.layouts import Hex

#: Used and expired invitations are remembered this long, for helpful error messages.
REMEMBERED_S = 7 * 86400
MAX_INVITATIONS = 1024


class InvitationRecord(TypedDict):
    """The file of an invitation. It gets the last three keys when it is used."""

    secret_hash: Hex
    expires_s: int
    site: str
    lineage: NotRequired[list[Hex]]
    fingerprint: NotRequired[Hex]
    used_by: NotRequired[str]
    used_s: NotRequired[int]


class InvitationBook:
    """The authority's store of invitations, one file each. Call its methods while the authority's files are
    `locked`.
    """

    def __init__(self, authority: AuthorityFiles) -> None:
        self._authority = authority
        self._folder = authority.folder / "invitations"

    def add(self, identifier: bytes, record: InvitationRecord) -> None:
        """Store a new invitation."""
        self._authority.files.write(_open(identifier), json.dumps(record).encode())

    def find(self, identifier: bytes) -> tuple[bool, InvitationRecord]:
        """Return whether an invitation was used, and its record. Raises InvitationUnknown."""
        if self._authority.files.exists(_used(identifier)):
            record = self._authority.read_json(_used(identifier), InvitationRecord)
            return "fingerprint" in record, record  # earlier versions could crash before recording the key
        if not self._authority.files.exists(_open(identifier)):
            raise InvitationUnknown("invitation: not known here")
        return False, self._authority.read_json(_open(identifier), InvitationRecord)

    def use(self, identifier: bytes, record: InvitationRecord) -> None:
        """Mark an invitation as used, and record by which site and key.

        After a crash before this write, the invitation is still open. After a later crash, only the same key can retry.
        """
        self._authority.files.write(_used(identifier), json.dumps(record).encode())
        self.withdraw(identifier)

    def withdraw(self, identifier: bytes) -> bool:
        """Delete an unused invitation. False if there is none."""
        try:
            (self._authority.folder / _open(identifier)).unlink()
        except FileNotFoundError:
            return False
        return True

    def sweep(self, now: float) -> None:
        """Delete invitations that expired long ago. Raises ConfigError if too many are open."""
        kept = 0
        for path in list(self._folder.glob("*.*")):
            record = self._authority.read_json(f"invitations/{path.name}", InvitationRecord)
            if now > record["expires_s"] + REMEMBERED_S:
                path.unlink(missing_ok=True)
            else:
                kept += 1
        if kept > MAX_INVITATIONS:
            raise ConfigError(f"{self._authority.folder}: {kept} invitations; wait until some have expired")

    def joined_by(self, token: bytes) -> str:
        """Return the comma-separated names of the sites on record as having joined by invitations created with
        `token`.
        """
        names = (f"invitations/{path.name}" for path in self._folder.glob("*.used"))
        records = [self._authority.read_json(name, InvitationRecord) for name in names]
        return ", ".join(sorted(each["used_by"] for each in records if token.hex() in each.get("lineage", ())))


def _open(identifier: bytes) -> str:
    return f"invitations/{identifier.hex()}.open"


def _used(identifier: bytes) -> str:
    return f"invitations/{identifier.hex()}.used"
