"""The owner's connection to a job's server at one site: sends it each change, and reads its reports."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from itertools import count
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from mesh.common.codec import Malformed, decode, encode
from mesh.common.concurrency import first_of
from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.answers import Answers
from mesh.daemon.owner.timing import CALL_S, GLANCE_S, STEADY_S, TICK_S
from mesh.daemon.serving.affinity import PrefixIndex
from mesh.daemon.serving.messages import Command, Configure, JobConfig, JobDescription, Reply, Report, Resume, Sample
from mesh.errors import DeadlineExceeded, MeshError, PeerUnreachable, WorkerError
from mesh.wire.v1 import peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)

#: The timeout of a call, and that of a sample, which waits for its turn at the ring.
SERVER_CALL_S: Final = 5 * CALL_S
SAMPLE_S: Final = 2 * STEADY_S
#: How long a server may take to load the tokenizer, after its site has loaded the first stage.
OPEN_S: Final = 2 * STEADY_S


class Configured(Protocol):
    """The members of `JobTraffic` that a link needs."""

    job: OwnedJob
    prefixes: PrefixIndex

    @property
    def plans(self) -> Mapping[str, Plan]: ...
    @property
    def description(self) -> JobDescription: ...
    def config(self, site: str) -> JobConfig: ...
    def take(self, link: ServerLink, report: Report, *, is_latest: bool) -> None: ...
    def lose(self, link: ServerLink) -> None: ...


class _Session:
    """What a server has confirmed since the link last broke."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.calls, self.command_numbers = count(1), count(1)
        self.config: JobConfig | None = None
        self.description: JobDescription | None = None
        self.plans: set[str] = set()
        self.prefix_version = 0
        #: The commands that it has not confirmed.
        self.commands: list[tuple[int, Command]] = []


class ServerLink:
    """Keeps the server at `site` configured until `run` returns. `new_name()` names a session."""

    def __init__(
        self, site: str, owner: Configured, view: ClusterView, answers: Answers, new_name: Callable[[], str]
    ) -> None:
        self.site = site
        #: The server's latest state; empty while it is lost.
        self.report = Report()
        self.lost_at = math.inf
        #: Set once the owner needs the server no more.
        self.is_last = False
        self._owner = owner
        self._view = view
        self._answers = answers
        answers.on_change = self.notify
        self._new_name = new_name
        self._session = _Session(new_name())
        self._offer = b""
        self._offer_error: MeshError | None = None
        self._wants_offer = trio.Event()
        self._is_due, self._reported = trio.Event(), trio.Event()

    @property
    def has_commands(self) -> bool:
        """Whether the server has yet to confirm a command."""
        return bool(self._session.commands)

    def notify(self) -> None:
        """Have the configuration sent if it has changed."""
        self._is_due.set()

    def command(self, command: Command) -> None:
        """Send a command with the next configuration. It is dropped if the server is lost before."""
        self._session.commands.append((next(self._session.command_numbers), command))
        self.notify()

    async def run(self) -> None:
        """Return once the server has had its last configuration, or is lost by then."""
        try:
            await first_of(self._keep, self._offer_files, self._answers.run)
        finally:
            self._answers.take({}, {})

    async def _keep(self) -> None:
        while True:
            try:
                was_last = self.is_last
                await self.call()
                if not was_last:
                    await first_of(self._read_reports, self._send_changes)
                return
            except MeshError as error:
                self._note_loss(error)
            if self.is_last:
                return
            await trio.sleep(GLANCE_S)
            with trio.move_on_after(2 * TICK_S):
                await self._is_due.wait()

    def _note_loss(self, error: MeshError) -> None:
        if self.lost_at == math.inf:
            logger.debug("job %s has lost its server at %s: %s", self._owner.job.id, self.site, error)
            self.lost_at = trio.current_time()
            self._owner.lose(self)
        self.report, self._session, self._is_due = Report(), _Session(self._new_name()), trio.Event()
        self._answers.take({}, {})
        self._wake()

    async def _send_changes(self) -> None:
        while True:
            self._is_due, was_last, session = trio.Event(), self.is_last, self._session
            config = self._config()
            if _state(config) != session.config or config.description or config.commands or config.prefixes:
                await self._call(config, None)
            if was_last:
                return
            await self._is_due.wait()

    async def _read_reports(self) -> None:
        job, session = self._owner.job, self._session
        request = peer_pb2.ReportsRequest(job=job.id, owner=job.owner, session=session.name)
        async with self._view.peer(self.site).reports(request) as reports:
            async for packed in reports:
                self._take(_read(packed, Report), session)
        if self.is_last:
            await trio.sleep_forever()  # the reply to the last call has the last report
        raise PeerUnreachable(f"{self.site} has stopped reporting")

    def _config(self) -> JobConfig:
        owner, session = self._owner, self._session
        config, description = owner.config(self.site), owner.description
        if self._offer and not description.offer:
            description = replace(description, offer=self._offer)
        # A guessed text can be checked against the hashes, so they go only to sites that see texts anyway.
        own = {ring.id for ring in config.rings if ring.site == self.site}
        prefixes = owner.prefixes.since(session.prefix_version) if own else []
        return replace(
            config,
            session=session.name,
            is_last=self.is_last,
            answers=dict(self._answers.given),
            description=None if description == session.description else description,
            plans={key: dict(plan.to_dict()) for key, plan in owner.plans.items() if key not in session.plans},
            commands=list(session.commands),
            prefixes=[each for each in prefixes if each.cache[0] not in own],
        )

    async def call(self, task: Resume | Sample | None = None) -> Reply:
        """Send the present configuration, and a `task` once the server can do it. Raises MeshError."""
        if task is not None and not self.report.is_open:
            await self._wait_open()
        return await self._call(self._config(), task)

    async def _call(self, config: JobConfig, task: Resume | Sample | None) -> Reply:
        job, session, version = self._owner.job, self._session, self._owner.prefixes.version
        title = peer_pb2.Epoch(owner=job.owner, term=job.ownership.term, appointments=job.ownership.appointments)
        call = Configure(next(session.calls), config, task)
        request = peer_pb2.ConfigureRequest(job=job.id, title=title, config=encode(call))
        timeout_s = SAMPLE_S if isinstance(task, Sample) else SERVER_CALL_S
        session.config = _state(config)
        reply = _read(await self._view.peer(self.site).configure(request, timeout_s), Reply)
        session.description = config.description or session.description
        session.plans = (session.plans | config.plans.keys()) & self._owner.plans.keys()
        if config.prefixes:
            session.prefix_version = version
        self._take(reply.report, session)
        return reply

    def _take(self, report: Report, session: _Session) -> None:
        is_latest = session is self._session and report.number > self.report.number
        session.commands = [(number, command) for number, command in session.commands if number > report.command]
        if is_latest:
            if self.lost_at < math.inf:
                self.notify()
            self.report, self.lost_at = report, math.inf
            if report.needs_offer:
                self._wants_offer.set()
        self._answers.take(self.report.asks, report.used)
        self._owner.take(self, report, is_latest=is_latest)
        self._wake()

    def _wake(self) -> None:
        self._reported.set()
        self._reported = trio.Event()

    async def _wait_open(self) -> None:
        """Wait until the server has loaded the tokenizer. One that has failed to do so tries again."""
        if self.report.failure is not None or self._offer_error is not None:
            self._session.description, self._offer_error = None, None
        await self.call()
        with trio.move_on_after(OPEN_S):
            while not self.report.is_open:
                if self._offer_error is not None:
                    raise self._offer_error
                if self.report.failure is not None:
                    raise self.report.failure.error()
                if self.lost_at < math.inf:
                    raise PeerUnreachable(f"{self.site} does not answer")
                await self._reported.wait()
            return
        raise DeadlineExceeded(f"{self.site} spent more than {OPEN_S:.0f} s loading the tokenizer")

    async def _offer_files(self) -> None:
        """Tell the server where it gets the tokenizer, if its site lacks the model's files."""
        job = self._owner.job
        while not self._offer:
            await self._wants_offer.wait()
            try:
                self._offer = await self._view.offer(job.model, job.content, unheard, job.id)
            except MeshError as error:
                self._offer_error, self._wants_offer = error, trio.Event()
                self._wake()
        self.notify()
        await trio.sleep_forever()


def _state(config: JobConfig) -> JobConfig:
    return replace(config, description=None, plans={}, commands=[], prefixes=[])


def _read[T](packed: bytes, kind: type[T]) -> T:
    try:
        return decode(packed, kind)
    except Malformed as error:
        raise WorkerError(f"a server's report is malformed: {error}") from None
