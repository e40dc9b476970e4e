"""Remembers other sites' protected jobs, so that their protection lasts while their owners are down. Pure.

A job whose text only one site may see has no successor, and gossip forgets the job with that site. Its user's next
request would then load the model at any site. The memory holds only for the users that the job names, so that a closed
laptop does not take a model from all members. Only such a user's `mesh stop` ends it: another job of the model says
nothing of what the user wants once that job has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from mesh.daemon.jobs.published import Elsewhere, PublishedJob

#: How many jobs are remembered: the latest.
MAX_JOBS: Final = 1024


class ProtectedJob(Struct, frozen=True):
    """What this peer keeps of another site's protected job. The fields are those of its gossip entry."""

    owner: str
    model: str
    names: tuple[str, ...]
    fingerprint: str
    submitter: str
    #: Its submitter and the accounts that it is granted to, without those who have given its protection up here.
    users: frozenset[str]

    @classmethod
    def of(cls, owner: str, entry: PublishedJob) -> ProtectedJob:
        """Take what is kept from an owner's entry."""
        users = frozenset((entry.user, *(entry.granted or ())))
        return cls(owner, entry.model, entry.names, entry.fingerprint, entry.user, users)


class ProtectedJobs:
    """The protected jobs that other sites have published, and that nobody has stopped."""

    def __init__(
        self,
        site: str,
        *,
        published: Elsewhere,
        owns: Callable[[str], bool],
        withdrawn: Callable[[], Container[str]],
        is_serving: Callable[[str], bool],
    ) -> None:
        """Begin without any job. Set `known` to what was saved before a restart.

        Args:
            site: This peer's site.
            published: Returns the jobs that gossip has now, also failed ones.
            owns: Whether a job is this peer's.
            withdrawn: Returns the ids of the jobs that their owners publish as stopped.
            is_serving: Whether a site is up and not about to leave, so that a job which it omits has ended.
        """
        #: By id. A change replaces the dictionary, so that a thread may save it.
        self.known: dict[str, ProtectedJob] = {}
        self._site = site
        self._published = published
        self._owns = owns
        self._withdrawn = withdrawn
        self._is_serving = is_serving
        self._absent: dict[str, ProtectedJob] = {}

    def refresh(self) -> None:
        """Learn the jobs that gossip has now, and forget those that were stopped or that this peer has taken over."""
        published = self._published()
        missing = {job: each for job, each in self.known.items() if job not in published}
        withdrawn = self._withdrawn() if missing else ()
        self._absent = {
            job: each
            for job, each in missing.items()
            if not (job in withdrawn or self._owns(job) or self._is_serving(each.owner))
        }
        present = {
            job: ProtectedJob.of(owner, entry)
            for job, (owner, entry) in published.items()
            if entry.protected and owner != self._site
        }
        self.known = dict([*self._absent.items(), *present.items()][-MAX_JOBS:])

    def absent(self, user: str) -> dict[str, ProtectedJob]:
        """The user's protected jobs that gossip does not have now, by id."""
        if any(user in each.users for each in self.known.values()):
            self.refresh()
        return {job: each for job, each in self._absent.items() if user in each.users}

    def all_absent(self) -> dict[str, ProtectedJob]:
        """The protected jobs of all users that gossip does not have now, by id."""
        self.refresh()
        return self._absent

    def give_up(self, job: str, user: str) -> None:
        """End the protection of an `absent` job for one user, until gossip has the job again."""
        known = dict(self.known)
        if users := known[job].users - {user}:
            known[job] = replace(known[job], users=users)
        else:
            del known[job]
        self.known = known
        self.refresh()
