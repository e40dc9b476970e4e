"""A worker's channels: listening, connecting to neighbours, polling, waiting, and interrupting a wait.

Listeners live as long as the worker, unless UCX seems blocked (`RingChannels.close_blocked`). Channels within a stage
live as long as an epoch. Channels to other stages stay open, because the next epoch may reuse them. Only the step
thread may use anything here, except `wake`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from mesh.errors import WorkerError
from mesh.protocol.limits import SHORTEST_CHUNK
from mesh.protocol.worker import BACKGROUND_ROLES, Neighbour
from mesh.worker.inbox import Interrupted
from mesh.worker.ring.epoch_channel import EpochChannel
from transport import (
    Acceptor,
    AddressError,
    Channel,
    Fabric,
    Listener,
    Pipe,
    TransportError,
    available,
    connect_channel,
    open_fabric,
    wait_any,
)
from transport.channels.pump import pumping
from transport.place import LOOPBACK, BindAddress

#: How long a worker that exits waits for its close messages to be sent.
_FLUSH_S = 0.2
#: The channels that a token waits for.
_STRIPED_ROLES = ("next", "previous")


class Follower(NamedTuple):
    """Identifies a standby: the worker `name`, which receives the inputs of `stage`."""

    stage: int
    name: str


class GuardedFabric:
    """A fabric wrapper whose `progress` and `wait` raise Interrupted once `interrupted` returns true.

    Collectives block inside `transport`, deep in a model's forward pass, and know nothing of epochs. They all poll
    their fabric while they wait, so this is the one place where a newer epoch can interrupt them.
    """

    def __init__(self, inner: Fabric, interrupted: Callable[[], bool]) -> None:
        self.inner = inner
        self.name = inner.name
        self._interrupted = interrupted
        self.take_wake = inner.take_wake
        self.fileno = inner.fileno
        self.arm = inner.arm
        self.wake = inner.wake
        self.close = inner.close

    def listen(self, place: BindAddress | str = LOOPBACK) -> Listener:
        """Listen on the wrapped fabric."""
        return self.inner.listen(place)

    def connect(self, address: bytes) -> Pipe:
        """Connect through the wrapped fabric."""
        return self.inner.connect(address)

    def progress(self) -> bool:
        """Poll the wrapped fabric. Raises Interrupted."""
        if self._interrupted():
            raise Interrupted
        return self.inner.progress()

    def wait(self, timeout_s: float) -> None:
        """Wait on the wrapped fabric. Raises Interrupted."""
        if self._interrupted():
            raise Interrupted
        self.inner.wait(timeout_s)


class RingChannels:
    """A worker's channels by role: `next` and `previous` in the ring, and `shards` by rank within the stage.

    `followers` are the channels to standbys and other workers that mirror a stage. They open and close while the ring
    runs, as do `prefiller`, and `growth` and `inputs`, which serve layer migration (`mesh.worker.ring.migration`).

    `interrupted` is called whenever a channel waits while `guarded` is set (the step thread sets it around a step).
    """

    def __init__(
        self,
        interrupted: Callable[[], bool] = lambda: False,
        *,
        fabrics: Callable[[str], Fabric] = open_fabric,
        usable: Callable[[], Iterable[str]] = available,
        clock: Callable[[], float] = time.monotonic,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.next: EpochChannel | None = None
        self.previous: EpochChannel | None = None
        self.shards: dict[int, Channel] = {}
        self.followers: dict[Follower, EpochChannel] = {}
        self.prefiller: EpochChannel | None = None
        #: A channel on which so much arrives or leaves during steps that it must move meanwhile, however near it ends.
        self.loaded: EpochChannel | None = None
        self.growth: EpochChannel | None = None
        self.inputs: EpochChannel | None = None
        #: Channels that no stage uses at present, by name.
        self._spare: dict[bytes, EpochChannel] = {}
        self._counter = 0
        #: Whether all shards of the stage are workers of this host.
        self.beside = False
        self.guarded = False
        #: A count that grows while a message from the previous stage arrives, which may take minutes on a slow line.
        self.arrivals = 0
        self._missing_bytes = 0
        #: The fabric of the wide-area channels, if the present step is long enough to poll it.
        self._moving: Fabric | None = None
        self._interrupted = interrupted
        self._open_fabric = fabrics
        self._usable = usable
        self._clock = clock
        self._clock_ns = clock_ns
        self._fabrics: dict[str, GuardedFabric] = {}
        self._fabric_list: tuple[GuardedFabric, ...] = ()
        self._acceptors: dict[str, Acceptor] = {}
        self._opening: dict[bytes, Neighbour] = {}
        self._connecting: list[tuple[Neighbour, Channel]] = []
        #: Whether a channel over UCX has failed to open since that fabric was opened.
        self._ucx_may_be_blocked = False
        #: When `wait` last returned. A frame that was due by then and is still unread belongs to a broken ring.
        self._woke_ns = -1
        self._idle = threading.Event()

    # -- listening

    def listen(self, backends: Iterable[str], place: BindAddress) -> dict[str, bytes]:
        """Listen at `place` on each transport backend that works here, and return the addresses. Idempotent.

        Raises WorkerError if no backend works.
        """
        usable = set(self._usable())
        reasons = []
        for backend in backends:
            if backend in self._acceptors:
                continue
            if backend not in usable:
                reasons.append(f"{backend} is not installed")
                continue
            try:
                fabric = GuardedFabric(self._open_fabric(backend), lambda: self.guarded and self._interrupted())
                self._acceptors[backend] = Acceptor(fabric, fabric.listen(place), clock=self._clock_ns)
            except (TransportError, OSError) as error:
                reasons.append(f"{backend}: {error}")
                continue
            self._fabrics[backend] = fabric
            self._fabric_list = tuple(self._fabrics.values())
        if not self._acceptors:
            raise WorkerError(f"no transport works here ({'; '.join(reasons) or 'none was asked for'})")
        return {backend: acceptor.address for backend, acceptor in self._acceptors.items() if backend in set(backends)}

    def close_blocked(self) -> None:
        """Close all channels and the UCX fabric if a channel over UCX has failed to open. `listen` opens a new fabric.

        All neighbours on this machine write into one queue of the UCX worker. A neighbour that is killed in the middle
        of a write blocks that queue for good, and UCX reports no error. The only sign is that no channel opens.
        """
        if not self._ucx_may_be_blocked:
            return
        self.drop()
        self._ucx_may_be_blocked = False
        self._acceptors.pop("ucx").close()
        fabric = self._fabrics.pop("ucx")
        self._fabric_list = tuple(self._fabrics.values())
        fabric.close()

    # -- opening

    def open(self, neighbours: Iterable[Neighbour], counter: int = 0) -> None:
        """Start opening channels for the epoch with this counter; poll `opened` for completion.

        Opening the ring's own channels closes all spare ones. Raises WorkerError if a neighbour cannot be connected.
        """
        neighbours = tuple(neighbours)
        self._counter = counter
        for neighbour in [each for each in neighbours if each.open]:
            spare = self._spare.pop(neighbour.hello, None)
            if spare is None:
                raise WorkerError(f"the channel to {neighbour.name} is not open any more")
            self._use(neighbour, spare.under(counter))
        if not any(neighbour.role in BACKGROUND_ROLES for neighbour in neighbours):
            self.beside = all(neighbour.beside for neighbour in neighbours if neighbour.role == "shard")
            self._close_spare()
        for neighbour in [each for each in neighbours if not each.open]:
            acceptor = self._acceptors.get(neighbour.backend)
            if acceptor is None:
                raise WorkerError(f"{neighbour.name} is to connect over {neighbour.backend}, which is not open here")
            if not neighbour.address:
                acceptor.expect(
                    neighbour.hello,
                    name=neighbour.name,
                    key=neighbour.key,
                    seal=neighbour.seal,
                    delay_s=neighbour.delay_s,
                )
                self._opening[neighbour.hello] = neighbour
                continue
            try:
                channel = connect_channel(
                    acceptor.fabric,
                    neighbour.address,
                    name=neighbour.name,
                    key=neighbour.key,
                    seal=neighbour.seal,
                    hello=neighbour.hello,
                    delay_s=neighbour.delay_s,
                    clock=self._clock_ns,
                )
            except (AddressError, TransportError) as error:
                raise WorkerError(str(error)) from error
            self._connecting.append((neighbour, channel))
            self._place(neighbour, channel)

    def opened(self) -> bool:
        """Whether every channel is open by now. Raises TransportError where one broke meanwhile."""
        if self._opening:
            for acceptor in self._acceptors.values():
                for hello, channel in acceptor.poll():
                    self._place(self._opening.pop(hello), channel)
        for neighbour, channel in tuple(self._connecting):
            if not channel.established:
                channel.fabric.progress()
                channel.check()  # a first message may come with the answer, and is kept
            if channel.established:
                self._connecting.remove((neighbour, channel))
        return not self._opening and not self._connecting

    @property
    def missing(self) -> list[str]:
        """The names of the neighbours that have not answered yet."""
        return sorted({neighbour.name for neighbour in self._awaited})

    @property
    def _awaited(self) -> list[Neighbour]:
        return [*self._opening.values(), *(neighbour for neighbour, _ in self._connecting)]

    def _place(self, neighbour: Neighbour, channel: Channel) -> None:
        if neighbour.role == "shard":
            self.shards[neighbour.rank] = channel
        else:
            self._use(neighbour, EpochChannel(channel, neighbour.hello, self._counter))

    def _use(self, neighbour: Neighbour, channel: EpochChannel) -> None:
        if neighbour.role in _STRIPED_ROLES:
            channel.channel.stripe()
        if neighbour.role == "next":
            self.next = channel
        elif neighbour.role == "previous":
            self.previous = channel
        elif neighbour.role == "shadow":
            follower = Follower(neighbour.rank, neighbour.name)
            self._make_spare(self.followers.get(follower))
            self.followers[follower] = channel
        elif neighbour.role == "prefiller":
            self.drop_prefiller()
            self.prefiller = channel
        elif neighbour.role == "growth":
            self._make_spare(self.growth)
            self.growth = channel
        elif neighbour.role == "inputs":
            self._make_spare(self.inputs)
            self.inputs = channel
        else:
            self._make_spare(channel)

    def _make_spare(self, channel: EpochChannel | None) -> None:
        """Set a channel aside for the next epoch to reuse or close."""
        if channel is not None:
            self._spare[channel.hello] = channel

    # -- using

    @property
    def _background(self) -> list[EpochChannel]:
        """The open channels for standbys, the prefiller and layer migration."""
        return [*self.followers.values(), *filter(None, (self.prefiller, self.growth, self.inputs))]

    @property
    def channels(self) -> list[Channel]:
        """The open channels to the neighbouring stages and to this stage's other shards."""
        return [*(each.channel for each in (self.previous, self.next) if each is not None), *self.shards.values()]

    @property
    def names(self) -> tuple[bytes, ...]:
        """The names of all channels to other stages and to standbys, in use or spare."""
        used = (each.hello for each in (self.previous, self.next, *self._background) if each is not None)
        return (*used, *self._spare)

    def spare_lines(self, onward_bytes_per_s: float) -> None:
        """Pace what this stage sends to other sites. `onward_bytes_per_s` is the rate to the next stage, or 0."""
        for each in (self.next, *self._background):
            if each is not None:
                each.channel.spare_line(onward_bytes_per_s)

    def overlapping(self, rows: int) -> AbstractContextManager[None]:
        """Keep wide-area channels moving while the block computes so many rows.

        Alone in its stage, the block must use no channel. Shards need theirs, so they call `keep_moving` at each sum.
        """
        if rows < SHORTEST_CHUNK:
            self._moving = None
            return nullcontext()
        wide = (each for each in self.channels if each.is_wide)
        moved = next(wide, None) if self.loaded is None else self.loaded.channel
        self._moving = None if moved is None else self._fabrics[moved.fabric.name].inner
        return nullcontext() if self._moving is None or self.shards else pumping(self._moving)

    def keep_moving(self) -> None:
        """Send and receive what the wide-area channels can, without waiting: see `overlapping`."""
        while self._moving is not None and self._moving.progress():
            pass

    def wait(self, timeout_s: float) -> None:
        """Block until a message may have arrived, `wake` is called, or the timeout expires."""
        if not self._fabric_list:
            self._idle.wait(timeout_s)
            self._idle.clear()
            return
        if self.previous is not None:
            before, self._missing_bytes = self._missing_bytes, self.previous.channel.missing_bytes
            self.arrivals += before != self._missing_bytes
        for channel in (*self.channels, *(each.channel for each in self._background)):
            due_s = channel.due_since(self._woke_ns)
            if due_s is not None and due_s < timeout_s:
                timeout_s = due_s
        if len(self._fabric_list) == 1:
            self._fabric_list[0].inner.wait(timeout_s)
        else:
            wait_any(self._fabric_list, timeout_s)
        self._woke_ns = self._clock_ns()

    def wake(self) -> None:
        """Get the step thread out of `wait`. Any thread may call it."""
        self._idle.set()
        for fabric in self._fabric_list:
            fabric.wake()

    def accused(self, error: Exception) -> str:
        """Return the neighbour to blame for `error`: one whose channel has closed, else the one the error names, else
        "".
        """
        for channel in self.channels:
            try:
                channel.check()
            except TransportError:
                return channel.name
        neighbour: str = getattr(error, "neighbour", "")
        return neighbour if any(channel.name == neighbour for channel in self.channels) else ""

    # -- ending

    def drop_standby(self, follower: Follower) -> None:
        """Close the channel to a standby."""
        shadow = self.followers.pop(follower, None)
        if shadow is not None:
            shadow.channel.close()

    def drop_prefiller(self) -> None:
        """Close the channel to the prefiller, if there is one."""
        if self.prefiller is not None:
            self.prefiller.channel.close()
        self.prefiller = self.loaded = None

    def forget(self) -> None:
        """Abandon the channels that are still being opened."""
        self._ucx_may_be_blocked |= any(neighbour.backend == "ucx" for neighbour in self._awaited)
        for hello, neighbour in self._opening.items():
            self._acceptors[neighbour.backend].forget(hello)
        self._opening = {}
        self._connecting = []

    def end_epoch(self) -> None:
        """Abandon pending connections and close the channels within the stage. Channels to other stages become
        spare.
        """
        self.forget()
        for channel in self.shards.values():
            channel.close()
        for each in (self.previous, self.next, *self._background):
            self._make_spare(each)
        self.next = self.previous = self.prefiller = self.loaded = self.growth = self.inputs = None
        self.shards, self.followers = {}, {}
        self._progress()

    def spare(self, counter: int) -> list[bytes]:
        """Return the names of the spare channels that the epoch with this counter can reuse, and close the others."""
        ended = [name for name, each in self._spare.items() if not each.lasts(counter)]
        for name in ended:
            self._spare.pop(name).channel.close()
        return list(self._spare)

    def _close_spare(self) -> None:
        for each in self._spare.values():
            each.channel.close()
        self._spare = {}

    def drop(self) -> None:
        """Close every channel and abandon pending connections. Listeners stay open."""
        self.end_epoch()
        self._close_spare()
        self._progress()

    def _progress(self) -> None:
        """Poll the fabrics so that close messages are sent."""
        for fabric in self._fabric_list:
            fabric.inner.progress()

    def close(self) -> None:
        """Close all channels, listeners and fabrics, waiting briefly for close messages to be sent."""
        channels = [*self.channels, *(each.channel for each in self._spare.values())]
        self.drop()
        deadline = self._clock() + _FLUSH_S
        while any(channel.pending_bytes for channel in channels) and self._clock() < deadline:
            self._progress()
        for acceptor in self._acceptors.values():
            acceptor.close()
        for fabric in self._fabric_list:
            fabric.close()
        self._acceptors = {}
        self._fabrics = {}
        self._fabric_list = ()
