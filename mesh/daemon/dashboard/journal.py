"""What happened in the mesh, in plain words: sites that come and go, jobs that change their state. Pure."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from mesh.daemon.jobs.revisions import PublishedRevision, Services, Standing
from mesh.daemon.owner.recovery import Recovery
from mesh.protocol.job_states import DEGRADED, ENDED, WAITING, JobState
from mesh.protocol.observed import Shortfall

#: Events that are kept.
KEPT = 200
#: The journal's text for each kind of membership event.
MEMBER_TEXTS = {
    "joined": "joined the mesh",
    "suspect": "does not answer",
    "refuted": "answers again",
    "dead": "is lost",
    "left": "left the mesh",
    "asleep": "went to sleep",
    "restarted": "was started again",
}
#: Events that somebody should look at.
_GRAVE = {"dead", "suspect", JobState.FAILED, JobState.RECOVERING, WAITING, DEGRADED, "outranked"}


class Seen(NamedTuple):
    """A job's state at one moment, as the journal compares it."""

    name: str
    state: str
    epoch: int
    #: The reason for the state: an error, or what was lost.
    detail: str = ""
    #: The last finished recovery.
    recovery: Recovery | None = None
    #: The state as people are told it, if that is another word.
    condition: str = ""
    shortfalls: tuple[Shortfall, ...] = ()


class Journal:
    """The mesh's recent events in plain words, oldest first.

    `wall()` returns seconds since 1970. Each new event is also passed to `tell`.
    """

    def __init__(self, wall: Callable[[], float], tell: Callable[[dict[str, Any]], None] = lambda event: None) -> None:
        self._tell = tell
        self.events: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._wall = wall
        self._jobs: dict[str, Seen] = {}
        self._broke_s: dict[str, float] = {}
        #: By job: the causes of the shortfalls that it had when it was last ready.
        self._lacked: dict[str, list[str]] = {}
        #: By name: the last current revision.
        self._revisions: dict[str, PublishedRevision] = {}

    def services(self, services: Services) -> None:
        """Record which revisions have come to serve since the last call, and which have lost against a rival."""
        for job, revision, _ in services.holders:
            former = self._revisions.get(revision.name)
            if revision.standing is not Standing.CURRENT or (former and former.id == revision.id):
                continue
            self._revisions[revision.name] = revision
            if former is not None and former.has_lost_to(revision):
                lost = f"revision {former.number}{_origin(former)} has lost to revision {revision.number}"
                self._note("outranked", revision.name, f"{lost}{_origin(revision)}, which did not know of it", job)
            elif revision.number > 1:
                self._note("revised", revision.name, f"serves revision {revision.number}", job)
        self._revisions = {name: each for name, each in self._revisions.items() if services.of(name)}

    def member(self, kind: str, site: str) -> None:
        """Record a gossip event about a site. Events that are not about membership are ignored."""
        if kind in MEMBER_TEXTS:
            self._note(kind, site, MEMBER_TEXTS[kind])

    def jobs(self, jobs: Mapping[str, Seen]) -> None:
        """Compare the current jobs, by id, with those of the last call, and record the changes."""
        now = self._wall()
        for job, seen in jobs.items():
            former = self._jobs.get(job)
            if former is not None and seen.recovery is not None and seen.recovery is not former.recovery:
                text = f"{'moved' if seen.recovery.is_move else 'recovered'}: {seen.recovery}"
                self._note("recovered", seen.name, text, job, seen.recovery.to_dict())
            if former is not None and (former.state, former.epoch) == (seen.state, seen.epoch):
                continue
            told = seen.condition or seen.state
            text = f"{told}: {seen.detail}" if seen.detail else told
            if seen.state == JobState.RECOVERING:
                self._broke_s.setdefault(job, now)
            elif seen.state == JobState.READY and job in self._broke_s:
                text = f"ready again after {now - self._broke_s.pop(job):.1f} s"
            if former is None or former.state != seen.state:
                self._note(told, seen.name, text, job)
        for job in self._jobs.keys() - jobs.keys():
            if self._jobs[job].state not in ENDED:
                self._note("ended", self._jobs[job].name, "ended", job)
            self._broke_s.pop(job, None)
            self._lacked.pop(job, None)
        self._jobs = dict(jobs)
        for job, seen in jobs.items():
            if seen.state == JobState.READY:
                self._note_shortfalls(job, seen)

    def _note_shortfalls(self, job: str, seen: Seen) -> None:
        """Record that a job lacks something more, or nothing any more. A reason that changes is no event."""
        before, self._lacked[job] = self._lacked.get(job, []), [each.cause for each in seen.shortfalls]
        for cause in Counter(self._lacked[job]) - Counter(before):
            found = "; ".join(each.found for each in seen.shortfalls if each.cause == cause)
            self._note(DEGRADED, seen.name, f"{DEGRADED}: it {found}", job)
        if before and not seen.shortfalls:
            self._note(JobState.READY, seen.name, "lacks nothing any more", job)

    def _note(self, kind: str, who: str, text: str, job: str = "", recovery: dict[str, Any] | None = None) -> None:
        event = {"at": round(self._wall(), 3), "who": who, "text": text, "grave": kind in _GRAVE}
        if recovery is not None:
            event["recovery"] = recovery
        self.events.append({**event, "job": job} if job else event)
        self._tell(self.events[-1])


def _origin(revision: PublishedRevision) -> str:
    return f" of {revision.site}" if revision.site else ""
