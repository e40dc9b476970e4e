"""A TCP connection between two daemons, after both have proved their site's key.

The handshake is the same at both ends, because after a simultaneous open neither is the client:

    hello     MAGIC | length 2 | nonce 32 | certificate
    message   length 2 | AES-256-GCM(msgpack list)

The key of each direction is derived from ECDH between the two sites' keys, and from both hellos. The first message
proves that its sender has the key, and says from which address it sees the other end come. Nothing is read ahead, so
the socket can carry other bytes after any message.
"""

from __future__ import annotations

import socket
from hashlib import sha256
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from mesh.common.address import split_address
from mesh.common.codec import Malformed, decode
from mesh.daemon.network.nat.messages import SeenAt, SwitchMessage, pack_message, read_message
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import Socket, closed_on_error, receive_exactly, remote_address, send_all
from mesh.errors import IdentityError
from mesh.identity.certificate import MAX_CERTIFICATE_BYTES
from mesh.identity.keys import agree, derive

#: Its first byte is not that of TLS or of `CONNECT`, which arrive at the same port.
MAGIC: Final = b"ISTHMUSN"
NONCE_BYTES: Final = 32
#: With its tag, the length of a message fits two bytes.
MAX_MESSAGE_BYTES: Final = 0xFFFF - 16
_CONTEXT: Final = b"isthmus connection 1\0"


class ProtocolViolation(ConnectionError):
    """The other end is not a member, or broke the protocol. An OSError, like every failure of a connection."""


class SecureConnection:
    """An authenticated, encrypted message connection to one member.

    One task may send while another receives. Methods raise OSError.
    """

    def __init__(self, sock: Socket, site: str, sending: bytes, receiving: bytes) -> None:
        """Wrap a socket whose two ends are authenticated. Use `handshake` to create a connection."""
        self.sock = sock
        self.site = site
        #: `HOST:PORT` of this end as the other end sees it.
        self.seen = ""
        #: The other site's port that this end dialled, and can dial again; empty if it did not.
        self.dialled = ""
        #: Whether the connection was accepted at this site's port.
        self.is_accepted = False
        #: The other end's `SwitchSettings.process`.
        self.process = b""
        self._sending, self._receiving = AESGCM(sending), AESGCM(receiving)
        self._sent = self._received = 0

    async def send(self, message: SwitchMessage) -> None:
        """Encrypt and send a message."""
        packed = pack_message(message)
        if len(packed) > MAX_MESSAGE_BYTES:  # possible if the message echoes another site's input
            raise ProtocolViolation(f"a message for {self.site} is too long")
        self._sent += 1
        sealed = self._sending.encrypt(self._sent.to_bytes(12), packed, None)
        await send_all(self.sock, len(sealed).to_bytes(2) + sealed)

    async def receive(self) -> SwitchMessage | None:
        """Receive and decrypt the next message; None if this release does not know it."""
        sealed = await receive_exactly(self.sock, int.from_bytes(await receive_exactly(self.sock, 2)))
        self._received += 1
        try:
            return read_message(decode(self._receiving.decrypt(self._received.to_bytes(12), sealed, None), list))
        except InvalidTag:
            raise ProtocolViolation(f"a message was not sealed with the key of {self.site}") from None
        except Malformed:
            raise ProtocolViolation(f"{self.site} sent a malformed message") from None

    def close(self) -> None:
        """Close this process's handle of the socket."""
        self.sock.close()


async def handshake(sock: Socket, settings: SwitchSettings, expected: str = "") -> SecureConnection:
    """Authenticate both ends of `sock`. `expected` is the site at the other end; empty for any member.

    Raises OSError, and then closes the socket.
    """
    identity = settings.identity
    with closed_on_error(sock):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        ours = identity.entropy(NONCE_BYTES) + identity.certificate.der
        await send_all(sock, MAGIC + len(ours).to_bytes(2) + ours)
        head = await receive_exactly(sock, len(MAGIC) + 2)
        size = int.from_bytes(head[len(MAGIC) :])
        if not head.startswith(MAGIC) or not NONCE_BYTES < size <= NONCE_BYTES + MAX_CERTIFICATE_BYTES:
            raise ProtocolViolation("what answers there takes no tunnels")
        theirs = await receive_exactly(sock, size)
        try:
            member = identity.directory.learn(theirs[NONCE_BYTES:], settings.wall())
        except IdentityError as error:
            raise ProtocolViolation(str(error)) from None
        if member.site == settings.site or expected not in ("", member.site):
            raise ProtocolViolation(f"{member.site} answers there")
        secret = agree(identity.key, member.public_key)
        connection = SecureConnection(sock, member.site, _key(secret, ours, theirs), _key(secret, theirs, ours))
        await connection.send(SeenAt(remote_address(sock), settings.process))
        match await connection.receive():
            case SeenAt(seen, process) if _is_address(seen):
                connection.seen, connection.process = seen, process
                return connection
        raise ProtocolViolation(f"{member.site} sent a malformed message")


def _key(secret: bytes, senders_hello: bytes, receivers_hello: bytes) -> bytes:
    return derive(secret, sha256(senders_hello).digest() + sha256(receivers_hello).digest(), _CONTEXT)


def _is_address(text: str) -> bool:
    try:
        return len(split_address(text)[0]) <= 64
    except ValueError:
        return False
