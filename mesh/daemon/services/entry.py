"""The entry peer's side of a request: takes it to a ring's server, and on to another after a loss.

The peer that a client asks holds the request: its prompt, and the tokens so far. It knows each ring's server from the
job's gossip entry (`addresses`), and sends the request to the nearest ring that serves. That server may redirect it to
a ring that answers sooner. The job's owner is asked only if no server knows the job.

For example, a client streams an answer through fra from a ring that begins at ams, and ams fails after 20 tokens. The
owner places the ring at lon, and tells fra. fra sends lon the request with those 20 tokens. The client sees a pause.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Protocol

import grpc
import trio

from mesh.daemon.jobs.published import RingAddress
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.addresses import JobAddresses
from mesh.daemon.services.input_parts import in_parts, is_worth_sharing
from mesh.daemon.services.search import LOST, JobOwners, OwnerSearch
from mesh.daemon.serving.servers import JobServers
from mesh.daemon.serving.streams import Events, Redirected
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import JobNotFound, MeshError, PeerBusy, PeerUnreachable
from mesh.rpc.channel import CANCEL_S, PLAN_S, Connection
from mesh.rpc.client_bridge import ReplyStream, unary
from mesh.rpc.errors import ConnectionLost
from mesh.rpc.patience import STEADY, Pings
from mesh.wire.v1 import mesh_pb2

#: The timeout for notifying a server that a client has gone. Without that, the request waits for it in vain.
ABANDON_S: Final = 2.0
#: How long a request waits for the mirror of its lost first stage, before it goes to another ring.
MIRROR_S: Final = 1.5
#: After so many redirects in a row the servers disagree, and each further one waits for them to hear from the owner.
_QUICK_REDIRECTS: Final = 3
#: A site that could not be reached is tried again after this time, even if other rings serve.
_AVOIDED_S: Final = 10.0


class Sites(JobOwners, Protocol):
    """The members of `AnyJob` that an entry peer needs."""

    async def connect(
        self, site: str, caller: Caller, credential: str, pings: Pings, request_bytes: int = 0
    ) -> Connection: ...


class _Route:
    """The way of one call to a job's servers, which it writes into the call's `attempt`."""

    def __init__(
        self, request: mesh_pb2.GenerateRequest, addresses: JobAddresses, view: MeshView, sites: Sites
    ) -> None:
        self.search = OwnerSearch(request.job, owners=sites)
        #: The site of the present attempt, and the ring for which it was chosen.
        self.site = self.ring = ""
        self._job, self._attempt = request.job, request.attempt
        self._addresses, self._view, self._sites = addresses, view, sites
        self._owner = addresses.owner(request.job)
        #: When each site was last found unreachable.
        self._lost_at: dict[str, float] = {}
        self._redirect: tuple[str, str] | None = None
        self._redirects = 0

    def choose(self) -> None:
        """Set the site of the next attempt. Raises ConnectionLost if no ring has a server in reach."""
        now, attempt = trio.current_time(), self._attempt
        self._owner = self._addresses.owner(self._job) or self._owner
        attempt.avoided[:] = [site for site, at in self._lost_at.items() if now < at + _AVOIDED_S]
        attempt.target, self.site = "", ""
        if self._redirect is not None:
            (self.ring, site), self._redirect = self._redirect, None
            self.site, attempt.target = site or self._owner or self._view.site, self.ring if site else ""
        elif addresses := self._addresses.of(self._job):
            self.ring, self.site, *_ = self._best(addresses)
        else:
            self.ring, self.site = "", self._owner or self._view.site

    def _best(self, addresses: tuple[RingAddress, ...]) -> RingAddress:
        attempt, view = self._attempt, self._view
        alive = [each for each in addresses if each.site == view.site or (each.site and view.alive(each.site))]
        usable = [each for each in alive if each.site not in attempt.avoided]
        ready = [each for each in usable if each.is_ready]
        own = next((each for each in addresses if each.ring == attempt.ring), None)
        if own in usable and (own.is_ready or own.is_mirrored or not ready):
            return own
        is_awaited = own and own.is_mirrored and trio.current_time() < self._lost_at.get(own.site, -math.inf) + MIRROR_S
        if ready and not is_awaited:
            return min(ready, key=lambda each: 0.0 if each.site == view.site else 1e-9 + view.round_trip_s(each.site))
        if own in alive:
            return own
        if not alive or is_awaited:
            raise ConnectionLost(f"no site that serves the requests of job {self._job} answers")
        return (usable or alive)[0]

    def note_answer(self) -> None:
        """Record that the present server answers."""
        self.search.note_answer()
        self._redirects = 0
        self._lost_at.pop(self.site, None)

    async def follow(self, ring: str, site: str) -> None:
        """Follow a redirect. Raises MeshError if that leads nowhere for long.

        Without a `site`, the job's addresses count, unless they still name the present site: then the owner is asked.
        """
        self._attempt.redirects += 1
        self._redirects += 1
        self._owner = self._addresses.owner(self._job) or self._owner
        sites = {each.site for each in self._addresses.of(self._job)}
        is_stale = not site and (self.site in sites or not any(sites))
        if site or (is_stale and self.site != self._owner):
            self._redirect = ring, site
        if is_stale and self.site == self._owner:
            await self.search.wait_to_retry(ConnectionLost(f"no site serves the requests of job {self._job}"))
        elif self._redirects > _QUICK_REDIRECTS:
            await self.search.wait_to_retry(ConnectionLost(f"the servers of job {self._job} disagree"))

    def ask_owner(self) -> None:
        """Send the next attempt to the job's owner if it lives, unless this one went there."""
        if self.site != self._owner and (self._owner == self._view.site or self._view.alive(self._owner)):
            self._redirect = "", ""

    async def lose(self, error: MeshError) -> None:
        """Wait until another attempt is worthwhile after an error in `LOST`. Raises the first such error in the end."""
        is_new = bool(self.site) and self.site not in self._attempt.avoided
        if self.site:
            self._lost_at[self.site] = trio.current_time()
        others = (each for each in self._addresses.of(self._job) if each.site not in ("", *self._lost_at))
        if not (is_new and any(others)):
            await self.search.wait_to_retry(error)


class RequestEntry:
    """Takes users' requests to the servers of any job. Most methods take the `caller`, and its `credential`."""

    def __init__(
        self,
        registry: Registry,
        servers: JobServers,
        addresses: JobAddresses,
        view: MeshView,
        sites: Sites,
        *,
        has_identity: bool,
        cache_salt: Callable[[str], bytes],
        token_hex: Callable[[int], str],
    ) -> None:
        """`cache_salt` is `SitePrefixes.salt`, and `token_hex` draws the id of a request that has none."""
        #: How many requests that entered here are being answered.
        self.requests = 0
        self._registry = registry
        self._servers = servers
        self._addresses = addresses
        self._view = view
        self._sites = sites
        self._has_identity = has_identity
        self._cache_salt = cache_salt
        self._token_hex = token_hex

    def _is_forwarded(self, request: mesh_pb2.GenerateRequest, caller: Caller) -> bool:
        return bool(caller.through) if self._has_identity else request.forwarded

    def _enter(self, request: mesh_pb2.GenerateRequest, caller: Caller) -> tuple[mesh_pb2.GenerateRequest, _Route]:
        """Return the message that servers get for a client's, and its route."""
        user, own = user_of(caller, self._view.site), mesh_pb2.GenerateRequest()
        own.CopyFrom(request)
        own.forwarded = True
        own.attempt.CopyFrom(mesh_pb2.Attempt(entry=self._view.site, by_administrator=user.administrator))
        return own, _Route(own, self._addresses, self._view, self._sites)

    def generate(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str, *, may_switch: bool = False
    ) -> Events:
        """Yield the events of one request, across the loss of its ring, its server or the job's owner.

        Closing the iterator means that the client has gone, and normally ends the request at its server too. The
        request is left running if this peer is leaving the mesh, or if another peer has forwarded it, since the client
        may then come back by another way (`mesh.daemon.serving.streams`). `may_switch` says that the client can move to
        another peer by itself, so the server waits a moment before it ends the request.
        """
        if self._is_forwarded(request, caller):
            return self._from_here(request, caller)
        hold = partial(self._hold, caller=caller, credential=credential, may_switch=may_switch)
        # Each part would count against a quota of requests.
        if request.HasField("inputs") and not user_of(caller, self._view.site).quota.requests:
            sites = len({each.site for each in self._addresses.of(request.job) if each.is_ready})
            if is_worth_sharing(request, sites):
                return in_parts(request, request.request or self._token_hex(12), sites, hold, self._servers.spawn)
        return hold(request)

    async def _hold(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str, *, may_switch: bool
    ) -> Events:
        may_return = may_switch and bool(request.request)
        request, route = self._enter(request, caller)
        request.request = request.request or self._token_hex(12)
        request.cache_salt = request.cache_salt or self._cache_salt(user_of(caller, self._view.site).name)
        attempt, received = request.attempt, [*request.received]
        began_at, first_at, last_at = trio.current_time(), math.inf, math.inf
        self.requests += 1
        try:
            while True:
                redirect = None
                try:
                    route.choose()
                    async with aclosing(self._attempt(request, route, caller, credential)) as events:
                        async for event in events:
                            if event.history:
                                attempt.history, attempt.lost = event.history, ""  # the server has counted the loss
                                event.ClearField("history")
                            if event.HasField("redirect"):
                                redirect = event.redirect
                                continue
                            if event.token_ids:
                                received += event.token_ids
                                first_at = min(first_at, last_at := trio.current_time())
                            elif event.ring:
                                attempt.ring = route.ring = event.ring
                            route.note_answer()
                            yield event
                    if redirect is None:
                        return
                    await route.follow(redirect.ring, redirect.site)
                except (*LOST, PeerBusy) as error:
                    if isinstance(error, PeerBusy) and not attempt.ring:
                        raise
                    attempt.lost = attempt.lost or (route.site if attempt.ring else "")
                    await route.lose(error)
                request.received[:] = received
                attempt.age_ms = _ms(trio.current_time() - began_at)
                if first_at < math.inf:
                    attempt.first_token_ms = _ms(first_at - began_at)
                    attempt.silent_ms = _ms(trio.current_time() - last_at)
        except GeneratorExit, trio.Cancelled:
            if route.site and not self._registry.closing:
                left = mesh_pb2.RequestRef(job=request.job, request=request.request, at_once=not may_return)
                with trio.move_on_after(ABANDON_S, shield=True), suppress(MeshError):
                    await self._abandon_at(route.site, left, caller, credential)
            raise
        finally:
            self.requests -= 1

    def _attempt(self, request: mesh_pb2.GenerateRequest, route: _Route, caller: Caller, credential: str) -> Events:
        if route.site == self._view.site:
            return self._from_own_server(request, route, caller)
        return self._forward(request, route, caller, credential)

    async def _from_own_server(self, request: mesh_pb2.GenerateRequest, route: _Route, caller: Caller) -> Events:
        """As `_from_here`. A server that was cut off may not hear that a new owner has moved its ring."""
        redirect = partial(self._servers.streams.redirect, request.request)
        with self._addresses.watching(request.job, route.site, lambda: route.ring, redirect):
            async with aclosing(self._from_here(request, caller)) as events:
                async for event in events:
                    yield event

    async def _check_here(self, job: str, caller: Caller) -> None:
        """Raise the error of a job that this peer owns and that serves nobody, or of one that it does not know."""
        if job in self._registry or not (self._servers.get(job) or self._addresses.owner(job)):
            coordinator = self._registry.usable(user_of(caller, self._view.site), job)
            await coordinator.requests.configured.wait()
            if job in self._registry:
                coordinator.job.raise_if_ended()

    async def _from_here(self, request: mesh_pb2.GenerateRequest, caller: Caller) -> Events:
        """Yield a request's events from this site's server."""
        try:
            await self._check_here(request.job, caller)
        except JobNotFound:
            if request.attempt.entry == self._view.site or not request.attempt.target:
                raise
        async with aclosing(self._servers.generate(user_of(caller, self._view.site), request)) as events:
            async for event in events:
                yield event

    async def _forward(
        self, request: mesh_pb2.GenerateRequest, route: _Route, caller: Caller, credential: str
    ) -> Events:
        """Yield a request's events from another site's server. Raises an error in `LOST` when that is gone."""
        site = route.site
        server = await self._sites.connect(site, caller, credential, route.search.pings, request.ByteSize())
        try:
            replies = ReplyStream[mesh_pb2.GenerateEvent](server.begin(server.stub.Generate, request))
            try:
                # A connection to a site that is frozen or cut off may stay open for long.
                with self._addresses.watching(request.job, site, lambda: route.ring, replies.close):
                    while (reply := await replies.receive()) is not None:
                        for event in reply.batch or (reply,):
                            yield event
                if replies.is_closed:
                    raise ConnectionLost(f"{site} does not serve the requests of job {request.job} any more")
            finally:
                replies.close()
        except grpc.RpcError as error:
            raise self._as_loss(server.error(error, "a job of another peer", CANCEL_S), request.job, site) from None
        finally:
            server.close()

    def _as_loss(self, error: MeshError, job: str, site: str) -> MeshError:
        """A server that stops, or has restarted, speaks only for itself. An owner speaks for the job."""
        is_gone = isinstance(error, PeerUnreachable | JobNotFound) and not isinstance(error, ConnectionLost)
        return ConnectionLost(str(error)) if is_gone and site != self._addresses.owner(job) else error

    async def abandon(self, request: mesh_pb2.RequestRef, caller: Caller) -> None:
        """End a request at this site's server, because its client has gone for good."""
        await self._servers.abandon(user_of(caller, self._view.site), request)

    async def _abandon_at(self, site: str, request: mesh_pb2.RequestRef, caller: Caller, credential: str) -> None:
        if site == self._view.site:
            return await self.abandon(request, caller)
        await self._call(site, "Abandon", request, partial(self._sites.connect, site, caller, credential, STEADY))
        return None

    async def _call(
        self, site: str, method: str, request: object, connect: Callable[[], Awaitable[Connection]]
    ) -> object:
        server = await connect()
        try:
            return await unary(server, getattr(server.stub, method), request, method.lower(), PLAN_S)
        finally:
            server.close()

    async def tokenize(self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str) -> mesh_pb2.Tokenized:
        """Tokenise the request's prompt with the job's tokenizer."""
        if self._is_forwarded(request, caller):
            return await self._tokenize_here(request, caller)
        request, route = self._enter(request, caller)
        while True:
            try:
                route.choose()
                if route.site == self._view.site:
                    return await self._tokenize_here(request, caller)
                connect = partial(
                    self._sites.connect, route.site, caller, credential, route.search.pings, request.ByteSize()
                )
                try:
                    found = await self._call(route.site, "Tokenize", request, connect)
                except MeshError as error:
                    raise self._as_loss(error, request.job, route.site) from None
                assert isinstance(found, mesh_pb2.Tokenized)
                return found
            except LOST as error:
                await route.lose(error)
                if not isinstance(error, JobNotFound):
                    route.ask_owner()

    async def _tokenize_here(self, request: mesh_pb2.GenerateRequest, caller: Caller) -> mesh_pb2.Tokenized:
        await self._check_here(request.job, caller)
        try:
            return await self._servers.tokenize(user_of(caller, self._view.site), request)
        except Redirected as error:
            raise ConnectionLost(str(error)) from None


def _ms(seconds: float) -> int:
    return min(round(seconds * 1e3), 10**9)
