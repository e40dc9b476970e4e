"""Relays for other sites, in a process of its own, and uses relays to reach peers that this one cannot connect to.

A site requests a relay by an authenticated call. It gets a port that leads to one worker or one control port. The
target must authenticate before a byte is forwarded: the control port with the site's key, the worker with the cookie of
its address. The bytes are encrypted end to end, by TLS or by the transport. `transport.links.relay` has the limits.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import trio
from msgspec import Struct

from mesh.common.address import join_address, split_address
from mesh.common.codec import decode_json, encode_json
from mesh.daemon.host.places import dialled_beside, resolved
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.view import MeshView
from mesh.errors import DeadlineExceeded, MeshError, RequestError, WorkerError
from mesh.processes.child import Child
from mesh.processes.interpreter import python_module
from mesh.wire.v1 import peer_pb2
from transport import TransportError
from transport.links.relay import MAX_FORWARDS, UNUSED_S
from transport.place import BindAddress
from transport.tcp.preface import endpoint, readdressed

logger = logging.getLogger(__name__)

COMMAND: Final = python_module("transport.links.relay")
#: The process starts and answers.
ANSWER_S: Final = 15.0
#: How many forwards one member may request, between whatever sites: a quarter of the total.
MAX_FOR_ONE: Final = MAX_FORWARDS // 4
#: How often to check which peers this one cannot reach, and how often to extend a relay.
LOOK_S, RENEW_S = 1.0, UNUSED_S / 3

#: Identifies a forward: the calling site, the target site, the source site, and a worker's address at the target.
Key = tuple[str, str, str, bytes]


@dataclass
class _Wanted:
    """A forward that was requested from the relay process: its id, and the port or error in the reply."""

    number: int
    port: int = 0
    error: str = ""
    known: trio.Event = field(default_factory=trio.Event)


class _Reply(Struct):
    """A line of `transport.links.relay` about the forward `id`. Without a port the forward is closed."""

    id: int
    port: int = 0
    error: str = ""


class RelayManager:
    """Runs the relays that this site provides to others. Start `run` in a nursery; the process starts on demand.

    `address(site)` is the gossip address of a site's peer, and `delay_s(site)` the emulated one-way latency to it.
    `check(site, address)` raises MeshError unless the site's key answers there. For `forward` see `Switch.forward`.
    """

    def __init__(
        self,
        site: str,
        place: BindAddress,
        mbps: float,
        address: Callable[[str], str],
        delay_s: Callable[[str], float],
        *,
        check: Callable[[str, str], Awaitable[None]] | None = None,
        forward: Callable[[str, bytes], str] = lambda site, address: "",
        command: Sequence[str] = COMMAND,
    ) -> None:
        self._forward = forward
        self._site = site
        self._place = place
        self._mbps = mbps
        self._address = address
        self._delay_s = delay_s
        self._check = check
        self._command = tuple(command)
        self._wanted: dict[Key, _Wanted] = {}
        self._numbers = itertools.count(1)
        self._child: Child | None = None
        self._unread = b""
        self._starting = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Run until cancelled, which also ends the relay process."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    async def open(self, request: peer_pb2.RelayRequest, caller: str) -> peer_pb2.RelayReply:
        """Relay to `request.site`, for the authenticated site `caller`. Asking again extends an existing forward.

        Raises RequestError, WorkerError.
        """
        if not self._mbps:
            raise RequestError(f"{self._site} does not relay (relay_mbps = 0)")
        host, port = split_address(self._address(request.site))
        cookie = b""
        if switched := self._forward(request.site, request.address):
            host, port = split_address(switched)
            cookie = endpoint(request.address).cookie if request.address else b""
        elif request.address:
            try:
                host, port, cookie = endpoint(await dialled_beside(self._address(request.site), request.address))
            except TransportError as error:
                raise RequestError(str(error)) from None
        elif self._check is not None:
            host = (await resolved(host))[0]  # resolve once, because a name may resolve differently later
            await self._check(request.site, join_address(host, port))
        key = (caller, request.site, request.other, bytes(request.address))
        wanted = self._wanted.get(key)
        if wanted is None:
            if sum(each[0] == caller for each in self._wanted) >= MAX_FOR_ONE:
                raise RequestError(f"{self._site} relays {MAX_FOR_ONE} times for {caller} already")
            wanted = self._wanted[key] = _Wanted(next(self._numbers))
            try:
                await self._send_order({"id": wanted.number, "open": [host, port], "cookie": cookie.hex() or None})
            except BaseException:  # also on cancellation, or the next caller would wait for a reply that never comes
                self._wanted.pop(key, None)
                raise
        else:
            await self._send_order({"id": wanted.number, "keep": True})
        with trio.move_on_after(ANSWER_S) as waiting:
            await wanted.known.wait()
        if waiting.cancelled_caught:
            self._wanted.pop(key, None)
            raise DeadlineExceeded(f"{self._site}: the relay did not answer within {ANSWER_S:g} s")
        if wanted.error:
            raise WorkerError(f"{self._site} cannot relay: {wanted.error}")
        if not wanted.port:
            raise WorkerError(f"{self._site} has just closed this relay, which nobody used: ask again")
        delay_s = self._delay_s(request.site) + self._delay_s(request.other)
        if request.address:
            onward = readdressed(request.address, self._place.outside, wanted.port)
        else:
            onward = join_address(self._place.outside, wanted.port).encode()
        return peer_pb2.RelayReply(address=onward, delay_s=delay_s)

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end all relays for it, to it and from it."""
        for key, wanted in tuple(self._wanted.items()):
            if site in key[:3]:
                await self._send_order({"id": wanted.number, "close": True})

    async def _send_order(self, order: Mapping[str, Any]) -> None:
        async with self._starting:
            if self._child is None:
                if self._nursery is None:
                    raise WorkerError(f"{self._site} does not relay yet")
                command = (*self._command, json.dumps(self._place), str(self._mbps * 1e6 / 8))
                self._child = await Child.spawn(command, self._hear, f"the relay of {self._site}")
                self._nursery.start_soon(self._keep, self._child)
            try:
                self._child.send(encode_json(order) + b"\n")
            except trio.BrokenResourceError:
                raise WorkerError(f"{self._site}: the relay has ended") from None

    async def _keep(self, child: Child) -> None:
        """Serve the relay process until it exits. All of its relays end with it."""
        try:
            await child.run()
            logger.warning("%s", child.why)
        finally:
            self._child, self._unread = None, b""
            for wanted in self._wanted.values():
                wanted.error = wanted.error or "its process has ended"
                wanted.known.set()
            self._wanted.clear()

    def _hear(self, data: bytes | bytearray) -> None:
        *lines, self._unread = (self._unread + data).split(b"\n")
        for reply in (decode_json(line, _Reply) for line in lines):
            for key, wanted in tuple(self._wanted.items()):
                if wanted.number == reply.id:
                    wanted.port, wanted.error = reply.port, reply.error
                    wanted.known.set()
                    if not wanted.port:  # refused, or not used for long
                        del self._wanted[key]


class RelayGossip(Protocol):
    """The methods of the gossip service that this module needs."""

    def links(self) -> Mapping[str, Any]: ...


async def keep_detours(gossip: RelayGossip, view: MeshView, dial: Callable[[str], RemotePeer]) -> None:
    """Keep a relay to the control port of every peer that this one cannot connect to. Runs until cancelled.

    `dial(site)` is the direct connection to a site's peer.
    """
    renewed: dict[str, tuple[str, float]] = {}
    while True:
        broken = [site for site, link in gossip.links().items() if link.cut and view.switch_to(site) is None]
        cut = {site: via for site in broken if (via := view.via(view.site, site))}
        for site in renewed.keys() - cut.keys():
            del renewed[site]
            view.detour(site, "")
        for site, via in sorted(cut.items()):
            former, when_s = renewed.get(site, ("", -math.inf))
            if via == former and trio.current_time() - when_s < RENEW_S:
                continue
            try:
                reply = await dial(via).relay(peer_pb2.RelayRequest(site=site, other=view.site))
                at = reply.address.decode()
                split_address(at)
            except (MeshError, ValueError) as error:
                logger.warning("%s cannot relay to %s: %s", via, site, error)
                renewed.pop(site, None)
                view.detour(site, "")
                continue
            if via != former:
                logger.info("%s is reached through %s", site, via)
            renewed[site] = (via, trio.current_time())
            view.detour(site, at)
        await trio.sleep(LOOK_S)
