"""Authentication between peers and commands of the same OS account, for peers on loopback without an identity.

Creates the account's secret (see also `mesh.rpc.account`), authenticates callers, and rejects other users' datagrams.
Such peers have no keys of their own: whoever has the secret can act as any of them.
"""

from __future__ import annotations

import hmac
import os
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from mesh.common.address import split_address
from mesh.daemon.trust.guard import OF_TASK
from mesh.errors import ConfigError
from mesh.gossip.protocol.sealing import Forged, Malformed, Plaintext, Replayed
from mesh.identity.keys import private_folder
from mesh.identity.users.access import BEARER
from mesh.identity.users.tokens import LOCAL, Principal
from mesh.rpc.account import SECRET_BYTES, VARIABLE, AccountAuthenticator, find, places
from mesh.rpc.credentials import Credentials

MAC_BYTES = 16
_TIME_BYTES, _PORT_BYTES = 8, 2
_CLEAR_BYTES = _TIME_BYTES + _PORT_BYTES


def account_secret() -> bytes:
    """Return the OS account's shared secret, creating it if necessary. Raises ConfigError."""
    if (secret := find()) is not None:
        return secret
    reason: object = "the file there is another account's"
    for path in places():
        try:
            if not os.environ.get(VARIABLE):
                private_folder(path.parent)
            _make(path)
        except (ConfigError, OSError) as error:
            reason = error
        if (secret := find()) is not None:
            return secret
    raise ConfigError(f"no place for the secret of this account ({reason}); name a file with {VARIABLE}")


def _make(path: Path) -> None:
    """Write a new secret atomically. If several peers start at once, the first one's secret is kept."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(secrets.token_bytes(SECRET_BYTES))
            file.flush()
            os.fsync(file.fileno())
        os.link(temporary, path)
    except FileExistsError:
        pass
    finally:
        temporary.unlink()


class LocalPeers:
    """Authentication for a peer without a certificate: callers use a secret shared within the OS account.

    It takes the place of `Cluster`.
    """

    def __init__(
        self, secret: bytes, site: str, addresses: tuple[str, ...], *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Create this just before the peer listens on `addresses` (`HOST:PORT`); earlier credentials are rejected."""
        self.sealer = AccountSealer(secret, addresses, clock=clock)
        self._secret = secret
        self._account = AccountAuthenticator(secret, clock=clock)
        self._key = BEARER + self._account.api_key(site)
        self._site = site
        self._addresses = addresses
        self._since_s = clock()

    def authenticate(self, proof: str) -> Principal:
        """Verify an `authorization` header and return the caller. Thread safe. Raises IdentityError."""
        if proof.isascii() and hmac.compare_digest(proof, self._key):
            return replace(LOCAL, role="submit")  # tools send it in the clear, so it must not run code
        site = self._account.check(proof, self._addresses, self._since_s).site
        if not site:
            return LOCAL
        return Principal("peer", site, "", hmac.digest(self._secret, site.encode(), "sha256"), 0)

    def credentials(self, address: str) -> Credentials:
        """Return this site's credentials for calls to the peer at `address`."""
        return Credentials(None, lambda: self._account.proof(address, self._site))

    def passing_on(self, address: str) -> Credentials:
        """Return credentials for forwarding a user's call to the peer at `address`. All users share this OS account."""
        return Credentials(None, lambda: self._account.proof(address))

    def as_task(self, address: str, shown: Callable[[], str]) -> Credentials:
        """Return credentials for a task's calls to this peer, at `address`. All users share this OS account."""
        return Credentials(None, lambda: OF_TASK + self._account.proof(address))


class AccountSealer:
    """The gossip `Sealer` for peers of one OS account: it adds a MAC and does not encrypt.

        time 8 (us) | port of the receiver 2 | MAC 16 | body

    Another user may bind a port after its peer has exited. Datagrams captured there cannot be replayed to another port,
    or to a peer that starts later on that port.
    """

    overhead_bytes = _CLEAR_BYTES + MAC_BYTES

    def __init__(
        self, secret: bytes, addresses: tuple[str, ...], *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Create this when the peer starts to listen on `addresses` (`HOST:PORT`); earlier datagrams are rejected."""
        self._key = hmac.digest(secret, b"isthmus datagrams 1", "sha256")
        self._clock = clock
        self._ports = {split_address(address)[1].to_bytes(_PORT_BYTES) for address in addresses}
        self._since_s = clock()

    def seal(self, body: bytes, *, address: str, site: str, now: float) -> bytes:
        """Prefix a datagram's body with the time, the receiver's port and a MAC. Nothing is encrypted."""
        port = int(address.rpartition(":")[2])
        clear = round(self._clock() * 1e6).to_bytes(_TIME_BYTES) + port.to_bytes(_PORT_BYTES)
        return clear + self._mac(clear + body) + body

    def open(self, data: bytes, *, source: str, now: float) -> Plaintext:
        """Check a datagram's MAC, port and time, and return its body. Raises Malformed, Forged or Replayed."""
        if len(data) <= self.overhead_bytes:
            raise Malformed("too short")
        clear, mac, body = data[:_CLEAR_BYTES], data[_CLEAR_BYTES : self.overhead_bytes], data[self.overhead_bytes :]
        if not hmac.compare_digest(mac, self._mac(clear + body)):
            raise Forged("not of this account")
        if clear[_TIME_BYTES:] not in self._ports or int.from_bytes(clear[:_TIME_BYTES]) / 1e6 < self._since_s:
            raise Replayed("sent to another peer")
        return Plaintext(body)

    def _mac(self, message: bytes) -> bytes:
        return hmac.digest(self._key, message, "sha256")[:MAC_BYTES]
