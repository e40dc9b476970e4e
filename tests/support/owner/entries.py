"""The real entry peer and request servers at a fake peer, and the calls between them in virtual time."""

from contextlib import aclosing
from itertools import count
from types import SimpleNamespace

import grpc
import trio

from mesh.daemon.jobs.rights import LOCAL
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.any_job import AnyJob
from mesh.errors import JobNotFound, MeshError
from mesh.rpc.errors import ConnectionLost


class Side:
    """The world as one site sees it: without the sites from which it is cut off."""

    def __init__(self, world, site):
        self._world = world
        self.site = site

    def __getattr__(self, name):
        return getattr(self._world, name)

    def peer(self, site):
        self._world.called.add((self.site, site))
        return self._world.peer(site)

    def alive(self, site):
        return site in self.peers and self._world.alive(site) and frozenset((self.site, site)) not in self._world.cut


class OneJob:
    """The registry of a site in a world that has only a `coordinator`."""

    closing = False
    usable = Registry.usable

    def __init__(self, world, site):
        self._world, self._site = world, site

    def __iter__(self):
        coordinator = self._world.coordinator
        return iter([coordinator] if coordinator is not None and coordinator.job.owner == self._site else [])

    def __contains__(self, job):
        return any(each.job.id == job for each in self)

    def get(self, job):
        if job not in self:
            raise JobNotFound(f"no job {job!r}")
        return self._world.coordinator

    def is_open(self):
        return self._world.is_open


def caller_of(user, through=""):
    """The caller that a peer takes for `user`."""
    kind = "local" if user.name.startswith(LOCAL) and not through else "token"
    role = "administer" if user.administrator else "use"
    return SimpleNamespace(kind=kind, name=user.name, role=role, quota=user.quota, through=through)


class _Failed(grpc.RpcError):
    """A call that has ended with the MeshError in its `args`."""


class _Call:
    """A streaming call of `Generate` at a fake peer."""

    def __init__(self, peer, request, caller):
        self._peer, self._caller = peer, caller
        self._request = type(request).FromString(request.SerializeToString())
        self._scope = trio.CancelScope()

    def hand_over(self, deliver, end):
        self._peer.spawn(self._run, deliver, end)

    async def _run(self, deliver, end):
        peer, error = self._peer, ConnectionLost(f"the connection to {self._peer.site} broke")
        try:
            with self._scope:
                async with aclosing(peer.any_job.generate(self._request, self._caller, "")) as events:
                    async for event in events:
                        await peer.wait_heard()
                        if peer.dead:
                            return
                        deliver(type(event).FromString(event.SerializeToString()))
                error = None
        except MeshError as raised:
            error = raised
        finally:
            end(error and _Failed(error))

    def cancel(self):
        self._scope.cancel()


class FakeAnyJob(AnyJob):
    """An `AnyJob` whose calls go to the other fake peers."""

    def __init__(self, peer, registry):
        world, self._peer, numbers = peer.world, peer, count(1)
        side = Side(world, peer.site)
        super().__init__(
            registry, side, lambda: world.jobs(side), None, servers=peer.servers, has_identity=world.has_identity,
            token_hex=lambda size: f"request-{peer.site}{next(numbers)}",
        )  # fmt: skip
        self.entry._call = self._call
        peer.spawn(self._addresses.run)

    async def connect(self, site, caller, credential, pings, request_bytes=0):
        await trio.sleep(0.001)
        if not self._view.alive(site):
            raise ConnectionLost(f"nobody answers at {site}")
        other = self._peer.world.peers[site]
        if self._has_identity:
            name = LOCAL + self._view.site if caller.kind == "local" else caller.name
            caller = SimpleNamespace(**vars(caller) | {"kind": "token", "name": name, "through": self._view.site})
        return SimpleNamespace(
            entry=other.any_job.entry,
            caller=caller,
            stub=SimpleNamespace(Generate=None),
            begin=lambda method, request: _Call(other, request, caller),
            error=lambda error, *details: error.args[0],
            close=lambda: None,
        )

    async def _call(self, site, method, request, connect):
        other = await connect()
        if method == "Abandon":
            return await other.entry.abandon(request, other.caller)
        return await other.entry.tokenize(request, other.caller, "")
