"""Measures the bandwidth of unused links by rare short bursts, and chooses the transport of a short link.

A burst ends when the rate is known (`transport.links.dispersion`), after 32 MiB or 2 s at most. It runs between two
short-lived processes (`transport.links.measure`), which get their keys over gRPC. Gossip says when a link is due: see
`mesh.gossip.links`. A site takes part in one measurement at a time. There is none while workers here compute or load,
or if the configuration forbids them (`probes = false`, for metered lines). Failed ones are repeated less and less
often.

Transports are compared only if both ends have more than one and are near each other. UCX is for shared memory and RDMA,
so wide-area links use our own TCP. UCX is chosen unless it fails or is clearly slower. A job waits for the choice, so
busy sites take part in a comparison too. The latest one holds for both directions: the end that measures publishes its
choice, and the end that answers then withdraws its own.
"""

from __future__ import annotations

import logging
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final, Protocol

import trio

from mesh.common.codec import Malformed, convert
from mesh.daemon.host.places import Listener, anywhere, inside, refusal
from mesh.errors import MeshError, RequestError, WorkerError
from mesh.gossip.distances import LINKS
from mesh.gossip.links import MAX_BANDWIDTH, MIN_TRANSFER_BYTES, NEAR_S, LinkReport, agreed_transport, read
from mesh.gossip.protocol.rtt import Rtt
from mesh.processes.interpreter import python_module
from mesh.processes.pipe_calls import PipeCalls
from mesh.rpc.patience import MAX_RTT_S
from transport.links.requests import Figures, LinkRequest, ListenForProbe, ProbeReport, RunProbe
from transport.place import BindAddress

logger = logging.getLogger(__name__)

#: How often to ask gossip whether a link is due. The first time is after a random time between one and two intervals,
#: so that sites that start together do not measure together.
LOOK_S: Final = 2.0
FIRST_LOOK_S: Final = 4.0
#: The timeout: a process starts and loads cryptography, perhaps UCX, on a busy machine, and then measures.
START_S, LIMIT_S = 10.0, 10.0
#: The round trips by which `LIMIT_S` grows: to connect, perhaps through a relay, for the pings and for the burst.
LIMIT_ROUND_TRIPS: Final = 20
#: TCP is chosen if UCX takes more than this many times as long. A short probe is noisy, and does not see what RDMA
#: saves a job: the kernel's work, and copies out of a GPU.
CLEARLY_SLOWER: Final = 1.5
#: How long the choice of a link's transport is cached.
CHOICE_AGE_S: Final = 6 * 3600.0
#: Transports are compared for this size: the hidden state of a token of a large model, which is 8,192 numbers of two
#: bytes.
TYPICAL_BYTES: Final = 16 * 1024

COMMAND: Final = python_module("transport.links.measure")

Answerer = Callable[[Sequence[str], bytes, Mapping[str, bytes]], Awaitable[Mapping[str, bytes]]]


def _message_s(link: Figures) -> float:
    """The estimated one-way time in seconds for a message of `TYPICAL_BYTES`."""
    return link.rtt_s / 2 + (TYPICAL_BYTES * link.seconds / link.size_bytes if link.size_bytes else 0.0)


def best_of(found: Mapping[str, Figures]) -> str:
    """Return the backend to use: UCX, unless it is clearly slower for a typical message; empty if none was measured."""
    return min(found, key=lambda name: _message_s(found[name]) / (CLEARLY_SLOWER if name == "ucx" else 1), default="")


class MeasurementGossip(Protocol):
    """The methods of the gossip service that `LinkMeasurer` needs."""

    def bandwidth_probe(self) -> str | None: ...
    def probe_failed(self, site: str, *, refused: bool) -> None: ...
    def transferred(self, site: str, size_bytes: int, seconds: float) -> None: ...
    def chose(self, site: str, transport: str | None, rtt_s: float | None) -> None: ...
    def entry(self, site: str, key: str) -> Mapping[str, Any] | None: ...
    def rtts(self) -> Mapping[str, Rtt]: ...


class LinkMeasurer:
    """Measures this site's links, and answers other sites' measurements. Start `run` in a nursery.

    Workers here listen with `backends` at `place`. `answerer(site)` returns the call that starts the far end of a
    measurement at that site. With `on_nodes` the workers run on a cluster's nodes, so a probe on this machine says
    nothing about the links between them. `delay_s` gives the emulated one-way delay to a site, which probes bypass.
    """

    def __init__(
        self,
        site: str,
        gossip: MeasurementGossip,
        answerer: Callable[[str], Answerer],
        *,
        place: BindAddress,
        backends: Sequence[str],
        busy: Callable[[], bool],
        enabled: bool = True,
        on_nodes: bool = False,
        listener: Listener = anywhere,
        delay_s: Callable[[str], float] = lambda site: 0.0,
        command: Sequence[str] = COMMAND,
        rng: Callable[[], float] = random.random,
    ) -> None:
        self._site = site
        self._gossip = gossip
        self._answerer = answerer
        self._place = place
        self._backends = tuple(backends)
        self._busy = busy
        self._enabled = enabled
        self._listener = listener
        self._delay_s = delay_s
        self._command = tuple(command)
        self._rng = rng
        #: The choices that this site publishes, and the sites that have begun a later comparison.
        self._chosen: dict[str, str | None] = {}
        self._superseded: set[str] = set()
        #: When either end last compared a link's transports, and when this site last measured its own direction.
        self._compared_s: dict[str, float] = {}
        self._measured_s: dict[str, float] = {}
        #: The sites to which UCX lost this site's last comparison, and those of them that are to be compared again.
        self._lost: set[str] = set()
        self._doubted: set[str] = set()
        self._on_nodes = on_nodes
        self._ucx_failure = ""
        #: The end of this site's own measurement; None while it makes none.
        self._measuring: trio.Event | None = None
        #: The key of the measurement that is being answered; empty if there is none.
        self._answering = b""
        self._answered = trio.Event()
        self._answerers: set[trio.CancelScope] = set()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Measure each link that gossip reports as due, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep(FIRST_LOOK_S * (1 + self._rng()))
            while True:
                for other in filter(self._their_choice, sorted(self._superseded)):
                    self._withdraw(other)
                if self._enabled and self._measuring is None and not (self._busy() or self._answering):
                    site = min(self._doubted - {self._site}, default=None) or self._gossip.bandwidth_probe()
                    if site is not None:
                        await self._probe(site)
                await trio.sleep(LOOK_S)

    async def _probe(self, site: str) -> None:
        try:
            await self._measure(site, self._comparable(site, self._backends))
        except MeshError as error:
            self._gossip.probe_failed(site, refused=isinstance(error, RequestError))
            logger.debug("the bandwidth to %s was not measured: %s", site, error)

    # -- choosing

    async def choose(self, site: str, backends: Sequence[str]) -> str:
        """Choose one of `backends`, which both ends have, for channels to `site`. Uses a recent measurement by either
        end, or makes one.

        Without a measurement the choice is TCP between sites, because UCX needs RDMA there, and the first backend
        within a site. Raises RequestError if `backends` is empty. Asking about TCP alone has a link's bandwidth and
        round trip measured, and raises MeshError if they cannot be.
        """
        if not backends:
            raise RequestError(f"{self._site} and {site} share no transport")
        candidates = self._comparable(site, backends)
        wants_figures = tuple(backends) == ("tcp",) and site in self._gossip.rtts()
        if wants_figures and not self._enabled:
            raise self._refusal
        measures = len(candidates) > 1 or wants_figures
        if measures and self._enabled and not (self._on_nodes and site == self._site):
            with trio.move_on_after(START_S + LIMIT_S):  # a probe under way may be of this link, and bars another
                while self._measuring is not None and self._is_due(site, candidates):
                    await self._measuring.wait()
            if self._is_due(site, candidates):
                try:
                    # A measurement of TCP alone would withdraw the pair's choice.
                    best = await self._measure(site, self._comparable(site, self._backends))
                    return best if best in candidates else candidates[0]
                except MeshError as error:
                    if wants_figures:
                        raise
                    logger.warning("the transports to %s were not compared: %s", site, error)
        if (agreed := self._agreed(site)) in candidates:
            return agreed
        return "tcp" if site != self._site and "tcp" in candidates else candidates[0]

    @property
    def _refusal(self) -> RequestError:
        return RequestError(f"{self._site} takes part in no measurements (probes = false)")

    def _their_choice(self, site: str) -> str | None:
        return read(self._gossip.entry(site, LINKS)).get(self._site, LinkReport()).transport

    def _agreed(self, site: str) -> str:
        theirs = self._their_choice(site)
        return theirs if theirs and site in self._superseded else agreed_transport(self._chosen.get(site), theirs)

    def _withdraw(self, site: str) -> None:
        self._superseded.discard(site)
        if self._chosen.pop(site, None):
            self._gossip.chose(site, None, None)

    def _is_due(self, site: str, candidates: Sequence[str]) -> bool:
        oldest_s = trio.current_time() - CHOICE_AGE_S
        if len(candidates) == 1:
            return self._measured_s.get(site, -math.inf) < oldest_s
        return self._compared_s.get(site, -math.inf) < oldest_s or site in self._doubted or not self._agreed(site)

    def _comparable(self, site: str, backends: Sequence[str]) -> tuple[str, ...]:
        """Select the transport backends worth measuring on the link to a site: only TCP if the site is far away."""
        if site != self._site and "tcp" in backends:
            rtt = self._gossip.rtts().get(site)
            if rtt is None or rtt.min_s >= NEAR_S:
                return ("tcp",)
        return tuple(backends)

    # -- measuring

    async def _measure(self, site: str, backends: Sequence[str]) -> str:
        """Measure the link to `site` once, and return the best backend. Raises MeshError where it fails."""
        if self._measuring is not None:
            raise RequestError(f"{self._site} is measuring another link")
        self._measuring = ended = trio.Event()
        try:
            output = await self._figures(site, backends)
        finally:
            self._measuring = None
            self._doubted.discard(site)
            ended.set()
        found = {backend: one for backend, one in output.items() if one.size_bytes <= one.seconds * MAX_BANDWIDTH}
        best = best_of(found)
        if not best:
            raise WorkerError(f"no transport works between {self._site} and {site}")
        choice = best if len(backends) > 1 else None
        if site != self._site:
            # Gossip ignores short transfers, but on a slow line a few timed packet trains are all that a burst needs.
            times = math.ceil(MIN_TRANSFER_BYTES / max(found[best].size_bytes, 1))
            self._gossip.transferred(site, times * found[best].size_bytes, times * found[best].seconds)
            self._gossip.chose(site, choice, found[best].rtt_s + 2 * self._delay_s(site))
        if choice != "tcp":
            self._lost.discard(site)
        elif site not in self._lost:  # one loss may be that of a busy moment; a second one stands
            self._lost.add(site)
            self._doubted.add(site)
        self._measured_s[site] = self._compared_s[site] = trio.current_time()
        self._chosen[site] = choice
        self._superseded.discard(site)
        return best

    async def _figures(self, site: str, backends: Sequence[str]) -> dict[str, Figures]:
        """Run a measuring process here and return its output. It dials the other end, or listens if it cannot."""
        key = secrets.token_bytes(32)
        own = site == self._site
        ask = self.answer if own else self._answerer(site)
        announced = await ask(backends, key, {})
        addresses = {
            backend: inside(announced[backend], self._place) if own else await self._listener(site, announced[backend])
            for backend in backends
            if backend in announced
        }
        dials = own or "tcp" not in addresses or not await refusal(addresses["tcp"])
        async with self._process() as process:
            if not dials:
                listening = await self._ask(process, ListenForProbe(list(backends), self._place), START_S)
                await ask(backends, key, listening.addresses)
            probe = RunProbe(key, self._limit_s(site), measures=True, addresses=addresses if dials else {})
            return (await self._ask(process, probe, START_S + probe.limit_s)).figures

    def _limit_s(self, site: str) -> float:
        """The seconds that a measurement of the link to `site` may take."""
        rtt = self._gossip.rtts().get(site)
        return LIMIT_S + (0.0 if rtt is None else LIMIT_ROUND_TRIPS * min(rtt.median_s, MAX_RTT_S))

    async def answer(
        self, backends: Sequence[str], key: bytes, addresses: Mapping[str, bytes] | None = None, site: str = ""
    ) -> dict[str, bytes]:
        """Start the far end of a measurement, over the `backends` that this site has. Returns its addresses by backend.

        If the measuring `site` cannot connect here, it calls again with the same key and its own `addresses`, and this
        end dials them. Raises RequestError if this site has probes turned off, or no time for this one.
        """
        if not self._enabled:
            raise self._refusal
        if len(key) != 32:
            raise RequestError("a measurement has a key of 32 bytes")
        compares = len(set(backends) & set(self._backends)) > 1
        if compares:
            with trio.move_on_after(LIMIT_S):
                while self._answering not in (b"", key):
                    await self._answered.wait()
        if self._answering not in (b"", key) or (self._busy() and not compares) or self._nursery is None:
            raise RequestError(f"{self._site} is busy: measure it later")
        self._answering = key
        try:
            offered = {backend: at for backend, at in (addresses or {}).items() if backend in self._backends}
            found = {backend: await self._listener(site, at) for backend, at in offered.items()}
            if why := await refusal(found["tcp"]) if "tcp" in found else "":
                raise RequestError(f"from {self._site}, {why}")
            listening = [] if addresses else [each for each in self._backends if each in backends]
            # A listener's time includes the start of the process that will connect.
            probe = RunProbe(
                key, self._limit_s(site) + (0.0 if addresses else START_S), measures=False, addresses=found
            )
            announced: dict[str, bytes] = await self._nursery.start(self._answer, listening, probe)
        except BaseException:
            self._end_answer()
            raise
        if site and compares:
            self._compared_s[site] = trio.current_time()
            self._superseded.add(site)
        elif site:
            self._withdraw(site)
        return announced

    def _end_answer(self) -> None:
        self._answering = b""
        self._answered.set()
        self._answered = trio.Event()

    async def drop_revoked(self, site: str) -> None:
        """End the running link measurement, because a site's key was revoked.

        If the measurement was another site's, that site repeats it.
        """
        for scope in self._answerers:
            scope.cancel()

    async def _answer(
        self, backends: list[str], probe: RunProbe, task_status: trio.TaskStatus[dict[str, bytes]]
    ) -> None:
        """Run the far end of a measurement, in place of any former one. It has started once it listens."""
        async with self._process() as process:
            listening = await self._ask(process, ListenForProbe(backends, self._place), START_S)
            for former in self._answerers:
                former.cancel()
            self._answerers.add(scope := trio.CancelScope())
            task_status.started(listening.addresses)
            try:
                with scope, suppress(MeshError):  # the end that measures reports a failure
                    await self._ask(process, probe, START_S + probe.limit_s)
            finally:
                self._answerers.discard(scope)
                if not self._answerers:
                    self._end_answer()

    def _process(self) -> AbstractAsyncContextManager[PipeCalls]:
        return PipeCalls(self._command, "the process to measure links", on_line=logger.debug).running()

    async def _ask(self, process: PipeCalls, request: LinkRequest, deadline_s: float) -> ProbeReport:
        try:
            report = convert((await process.ask(request.message(), deadline_s))["ok"], ProbeReport)
        except Malformed as error:  # the far end timed the burst
            raise WorkerError(f"a measurement gave impossible figures: {error}") from None
        # Jobs would otherwise fall back to TCP silently.
        if (reason := report.failures.get("ucx")) and reason != self._ucx_failure:
            self._ucx_failure = reason
            logger.warning("a probe over UCX failed, so that link uses TCP (see `mesh doctor`): %s", reason)
        return report
