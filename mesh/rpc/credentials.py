"""How a client authenticates itself to a peer, and checks that it talks to the right one.

A peer with an identity serves TLS with a certificate from its cluster's authority. A client needs the authority's
certificate to verify that, and a key to sign its credentials, each of which is valid for one site. A user has both in
an access token, which is one line of text; a peer has its own key. So a user must identify the site at an address
before the first call: see `Meeting`. A peer without an identity listens on loopback, without TLS, and serves only its
own OS account: see `account`.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import grpc

from mesh.common.user_text import read_secret
from mesh.errors import ConfigError
from mesh.rpc import in_task as within
from mesh.rpc.account import AccountAuthenticator, find, loopback
from mesh.rpc.diagnosis import meet
from mesh.rpc.forwarder import channel_target, numeric_target
from mesh.rpc.loop_channel import open_channel
from mesh.rpc.proxy import split_ticket
from mesh.rpc.running import running_at

#: The name in every site's certificate: `mesh.identity.certificate.COMMON_NAME`, without importing cryptography here.
EVERY_SITE = "peer.isthmus"
#: The metadata key of a call's credential.
AUTHORIZATION = "authorization"
_MAX_TOKEN_BYTES = 16 << 10


@dataclass(frozen=True)
class Credentials:
    """The TLS settings and the per-call credential for connecting to a peer."""

    #: The CA certificate (PEM), or None for no TLS.
    authority: bytes | None
    #: Returns a call's `authorization` value. Called for every call, from gRPC's threads.
    proof: Callable[[], str]
    #: A name that the peer's certificate must have.
    server: str = EVERY_SITE
    #: The expected site, if only one is acceptable.
    site: str = ""
    #: If set, what TLS trusts in place of `authority` (PEM): the peer's own certificate, or `Anchor.tls_root`.
    certificate: bytes = b""
    #: The numeric address to connect to, since a name may resolve to several.
    at: str = ""
    #: The URL of an HTTP proxy to connect through; empty for none.
    proxy: str = ""
    #: The round trip to the peer in seconds; 0 if it is not known.
    rtt_s: float = 0.0
    #: Whether the caller adds the credential to each call, so that several users can share a channel.
    per_call: bool = False

    def channel(self, address: str, options: list[tuple[str, Any]]) -> grpc.Channel:
        """Open a gRPC channel to `address`: TLS if a CA certificate is set, otherwise plaintext.

        A TLS channel adds the credential to each call, unless that is `per_call`. The caller passes `metadata()`.
        """
        target, options = channel_target(self.at or address, options, self.proxy)
        both = None
        if self.authority is not None:
            both = grpc.ssl_channel_credentials(root_certificates=self.certificate or self.authority)
            if not self.per_call:
                both = grpc.composite_channel_credentials(both, grpc.metadata_call_credentials(_Proof(self.proof)))
            options = [*options, ("grpc.ssl_target_name_override", self.server)]
        return open_channel(target, options, both)

    def target(self, address: str) -> str:
        """Return where a new channel to `address` would connect. That changes with the addresses of its host name."""
        return "" if self.proxy else numeric_target(split_ticket(self.at or address)[1])

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the metadata for a call. Empty if the channel adds the credential."""
        proof = self.proof() if self.authority is None or self.per_call else ""
        return ((AUTHORIZATION, proof),) if proof else ()


#: Identifies the site at an address and returns credentials for that site only. Blocks as `diagnosis.look` does, and
#: raises a MeshError if no peer of the cluster answers.
Meeting = Callable[[], Credentials]


class _Proof(grpc.AuthMetadataPlugin):
    def __init__(self, proof: Callable[[], str]) -> None:
        self._proof = proof

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        try:
            metadata = ((AUTHORIZATION, self._proof()),)
        except Exception as error:  # gRPC wants it here: the call then fails with it
            callback((), error)
        else:
            callback(metadata, None)


def for_user(token: str | None, address: str) -> Meeting:
    """Find a user's credentials for the peer at `address`.

    The sources, in order, are `token`, `$MESH_TOKEN` (each an access token or the path of a file with one), the task's
    user when inside a task, and what a local peer of this OS account left: its token or, if it has no identity, the
    account's secret. The local files are looked up for each connection, since the peer may start after its client. With
    no source, calls are unauthenticated.

    Raises ConfigError for an unreadable file, IdentityError for an invalid access token.
    """
    for key, text in _given(token):
        return _of(cache(partial(_text, key, text)), address)
    if within.credentials is not None:
        return within.credentials

    def begin() -> Credentials:
        left = _left(address)
        found = of_account(address) if left is None else _of(partial(_read, "local token", left), address)
        return found()

    return begin


def has_token(token: str | None) -> bool:
    """Whether the user has given an access token, here or in `$MESH_TOKEN`."""
    return bool(_given(token))


def api_key(token: str | None, address: str) -> str:
    """The user's API key for the HTTP port of the peer whose control port is `address`; `token` as for `for_user`.

    Connects to the peer and blocks. Raises a MeshError if no peer of its cluster answers, or without a token unless
    the peer is this account's.
    """
    from mesh.identity.users.access import Access

    text = next((_text(key, text) for key, text in _given(token)), None)
    if text is None:
        if (left := _left(address)) is None:
            if (peer := running_at(address)) is not None and (secret := find()) is not None:
                return AccountAuthenticator(secret).api_key(peer.site)
            raise ConfigError("an API key is made of an access token: set MESH_TOKEN, or ask on the peer's machine")
        text = _read("local token", left)
    access = Access.parse(text)
    site, _ = meet(address, access.anchor)
    return access.api_key(site.fingerprint, time.time())


def of_account(address: str) -> Meeting:
    """Return a user's credentials for a loopback peer without an identity that runs under the same OS account.

    Calls are unauthenticated for any other address, or until the account's first peer has created the secret.
    """

    def begin() -> Credentials:
        at = loopback(address)

        def proof() -> str:
            secret = None if at is None else find()
            return "" if at is None or secret is None else AccountAuthenticator(secret).proof(at)

        return Credentials(None, proof, at=at or "")

    return begin


def _left(address: str) -> Path | None:
    """Return the token file of the peer at `address`, if it runs under this OS account and has an identity."""
    peer = running_at(address)
    return peer.token if peer is not None and peer.token.exists() else None


def _given(token: str | None) -> list[tuple[str, str]]:
    """List the tokens that the user supplied as (source, text), in order of precedence."""
    sources = (("token", token), ("MESH_TOKEN", os.environ.get("MESH_TOKEN")))
    return [(key, text.strip()) for key, text in sources if text and text.strip()]


def _text(key: str, text: str) -> str:
    """Return `text` if it is an access token; otherwise read the token from the file at that path."""
    from mesh.identity.packing import embedded
    from mesh.identity.users.access import MARK

    if not (text.startswith(MARK) or embedded(text)):
        text = _read(key, Path(text).expanduser())
    return embedded(text) or text


def _of(read: Callable[[], str], address: str) -> Meeting:
    """The credentials of the token that `read` returns for each call. A peer writes a new one whenever it starts."""
    from mesh.identity.certificate import tls_name
    from mesh.identity.users.access import Access, user_proof

    access = Access.parse(text := read())
    holder, proving = access.holder(), threading.Lock()

    def begin() -> Credentials:
        site, diagnosis = meet(address, access.anchor)

        def proof() -> str:
            nonlocal text, holder
            with proving:
                with suppress(ConfigError):  # the peer is between two starts
                    if text != (text := read()):
                        holder = Access.parse(text).holder()
                return user_proof(holder.prove(site.fingerprint, time.time()))

        return Credentials(
            access.anchor.pem, proof, tls_name(site.site), site.site, site.pem, diagnosis.at, rtt_s=diagnosis.rtt_s
        )

    return begin


def _read(key: str, path: Path) -> str:
    try:
        with path.open("rb") as file:
            return read_secret(file, 2 * _MAX_TOKEN_BYTES)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{key}: neither an access token nor a file with one ({error})") from None
