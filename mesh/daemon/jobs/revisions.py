"""Services and their revisions, and which job holds a name. Pure.

Terms:

- A *service* is a name that a submission has given, such as `--name prod`. It is the same in the whole mesh.
- A *specification* says what a service is: its weights, strategy, constraints and users.
- A *revision* is a numbered specification. A job *carries* it: in its record, to its successors, and in gossip. So a
  service lasts as its jobs do, and has no store of its own.
- An *update* makes a revision: *in place*, in the job that serves, or else in a new job. Its *base* is the job that it
  is to replace.

Rules:

1. Of the revisions that take requests under a name, the one of the highest `rank` holds it. Sites that have the same
   gossip agree, so they need no vote.
2. Within a service the higher number ranks higher. Of two updates that did not know of each other, the later does.
3. Of two services that got one name without knowing of each other, the younger ranks higher. A service that a
   configuration has begun counts as the oldest, so that a site which starts takes no name from anybody.

Example: the job J carries revision 1 of prod. New weights begin the job K with revision 2, on trial, and J holds the
name. K answers its trial request, and publishes its revision as current. K now holds the name at each site that hears
of that. So does J's owner, which marks revision 1 as replaced, and ends J once its answers are complete.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from mesh.common.codec import Natural, encode_json
from mesh.daemon.jobs.ids import mark
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.forms import name_key
from mesh.protocol.documents import RevisionReport
from mesh.weights.locate import shown
from topology import Constraints

#: Length and number of a job's names: gossip publishes them.
NAME_CHARACTERS, MAX_NAMES = 64, 4
#: How many ancestors a revision names, and how many submissions a service remembers.
ANCESTORS: Final = 4
MAX_ENTRIES: Final = 256

_Name = Annotated[str, Meta(max_length=NAME_CHARACTERS)]
_UnixTime = Annotated[float, Meta(ge=0, le=1 << 40)]


class Standing(StrEnum):
    """How far a revision is."""

    #: It loads, while its base takes the requests.
    TRIAL = "trial"
    #: It loads, and requests wait for it, because its base may not serve them or has to free its memory.
    AWAITED = "awaited"
    CURRENT = "current"
    REPLACED = "replaced"


class Weights(Struct, frozen=True):
    """What tells a model's files from others. `contents` and `Fingerprint.local` were found at `site`."""

    site: str = ""
    #: The `ModelInfo.content` of the model and of each adapter. Empty until they were inspected.
    contents: tuple[str, ...] = ()
    fingerprint: Fingerprint = UNKNOWN
    #: The root hash in hex, if it is known.
    root: str = ""


class Specification(Struct, frozen=True):
    """What a service is to be. `model` is a resolved name, and `constraints` are as `Constraints.to_dict` has them."""

    model: str
    strategy: str
    constraints: dict[str, Any]
    users: frozenset[str]
    weights: Weights = Weights()


class PublishedRevision(Struct, frozen=True, omit_defaults=True):
    """What all sites know of a revision."""

    name: _Name
    #: The id of its service, and when that began: 0 for a service that a configuration has begun.
    service: _Name
    created_s: _UnixTime
    number: Natural = 1
    #: Where and when the update was accepted.
    site: _Name = ""
    accepted_s: _UnixTime = 0.0
    #: The ids of its latest ancestors.
    after: Annotated[tuple[_Name, ...], Meta(max_length=ANCESTORS)] = ()
    standing: Standing = Standing.CURRENT
    #: Whether its base has to give up a ring for it.
    needs_ring: bool = False
    #: Whether its own job has given up memory for a later revision.
    has_made_room: bool = False

    @property
    def id(self) -> str:
        """Tells two revisions of one number apart."""
        return mark(self.service, f"{self.number} {self.site} {self.accepted_s:.3f}")[:8]

    @property
    def rank(self) -> tuple[float, int, float]:
        """Rules 2 and 3."""
        return self.created_s, self.number, self.accepted_s

    @property
    def takes_requests(self) -> bool:
        """Whether it would hold its name if no other revision did."""
        return self.standing in (Standing.AWAITED, Standing.CURRENT)

    @property
    def is_on_trial(self) -> bool:
        """Whether its job has yet to answer a trial request."""
        return self.standing in (Standing.TRIAL, Standing.AWAITED)

    @property
    def system_fingerprint(self) -> str:
        """How a reply names it."""
        return f"{self.name}@{self.number}"

    def base_must_yield(self, earlier: PublishedRevision) -> bool:
        """Whether the job of an earlier revision has to give up memory for this one."""
        needs_memory = self.standing is Standing.AWAITED or self.needs_ring
        return needs_memory and self.service == earlier.service and not earlier.is_on_trial

    def has_lost_to(self, other: PublishedRevision) -> bool:
        """Whether a revision that holds the name in its place was made without knowing of it."""
        if other.service != self.service:
            return True
        is_related = self.id in (other.id, *other.after) or other.id in self.after
        return not is_related and other.number <= self.number + ANCESTORS

    def report(self, pending: str = "", failure: str = "") -> RevisionReport:
        """Describe it to clients."""
        return RevisionReport(
            name=self.name,
            service=self.service,
            number=self.number,
            id=self.id,
            standing=str(self.standing),
            pending="its trial request" if self.is_on_trial else pending,
            failure=failure,
        )


class Revision(PublishedRevision, frozen=True, omit_defaults=True, kw_only=True):
    """A revision as its job's owner and successors know it."""

    specification: Specification
    #: That of the revision before.
    previous: Specification | None = None
    #: The id of its base; empty for the first revision, and for one in place.
    base: str = ""
    #: By user, those of its job's submissions that were made under its name.
    submissions: dict[str, int] = {}
    #: The `entry_key` of each submission to its service, the latest last. Each comes after the site whose
    #: configuration has made it, or after "".
    entries: Annotated[tuple[tuple[str, str], ...], Meta(max_length=MAX_ENTRIES)] = ()
    #: What its job still lacks of an update in place.
    pending: str = ""
    #: If it only undoes such an update: why that has failed.
    failure: str = ""

    @property
    def published(self) -> PublishedRevision:
        """The part that gossip carries."""
        return PublishedRevision(*(getattr(self, field) for field in PublishedRevision.__struct_fields__))

    def check(self) -> None:
        """Raise ConstraintError if a received revision has invalid constraints, also among those of `previous`."""
        for specification in filter(None, (self.specification, self.previous)):
            Constraints.parse(specification.constraints)

    def followed_by(self, specification: Specification, *, number: int, site: str, now_s: float) -> Revision:
        """The next revision of its service, accepted at a site at a Unix time."""
        return Revision(
            self.name,
            self.service,
            self.created_s,
            number=max(number, self.number + 1),
            site=site,
            accepted_s=now_s,
            after=(*self.after, self.id)[-ANCESTORS:],
            specification=specification,
            previous=self.specification,
            entries=self.entries,
        )

    def submitted(self, user: str, entry: tuple[str, str]) -> Revision:
        """The revision with one more submission of a user."""
        submissions = self.submissions | {user: self.submissions.get(user, 0) + 1}
        return replace(self.with_entry(entry), submissions=submissions)

    def with_entry(self, entry: tuple[str, str]) -> Revision:
        """The revision with a further one of `entries`. The oldest that came from no configuration goes first."""
        entries = [*(each for each in self.entries if each != entry), entry]
        if len(entries) > MAX_ENTRIES:
            entries.remove(min(entries, key=lambda each: bool(each[0])))
        return replace(self, entries=tuple(entries))

    def has_had(self, site: str, key: str) -> bool:
        """Whether an entry of a site's configuration is no news, and so must undo no later update.

        It is news if the site's last entry was another. A site's first entry is news unless anybody has submitted it.
        """
        own = [each for at, each in self.entries if at == site]
        return key in (own[-1:] or [each for _, each in self.entries])

    def without_paths(self) -> Revision:
        """The revision as other sites may see it."""
        now, before = (each and replace(each, model=shown(each.model)) for each in (self.specification, self.previous))
        return replace(self, specification=now, previous=before)


def first_revision(job: str, name: str, specification: Specification, created_s: float) -> Revision:
    """The revision with which a job begins a service."""
    return Revision(name, mark(job, name), created_s, specification=specification)


def entry_key(model: str, name: str, strategy: str, constraints: dict[str, Any], users: Iterable[str]) -> str:
    """A hash of a submission as it was written, equal at all sites, wherever each has its folder."""
    document = [shown(model), name, strategy, dict(sorted(constraints.items())), sorted(set(users))]
    return sha256(encode_json(document)).hexdigest()[:16]


class Carrier(NamedTuple):
    """A live job with one of its revisions. `claim` is its owner's: see `mesh.daemon.owner.succession.claims`."""

    job: str
    revision: PublishedRevision
    claim: tuple[Any, ...] = ()

    @property
    def rank(self) -> tuple[Any, ...]:
        """That of its revision. Only the jobs that configurations have begun at one time need more."""
        return self.revision.rank, self.claim, self.job


class Services:
    """The services of the mesh at one moment, from the `carriers` of all revisions."""

    def __init__(self, carriers: Iterable[Carrier]) -> None:
        self._by_name: dict[str, list[Carrier]] = {}
        for each in sorted(carriers, key=lambda each: each.rank, reverse=True):
            if each.revision.standing is not Standing.REPLACED:
                self._by_name.setdefault(name_key(each.revision.name), []).append(each)

    def of(self, name: str) -> list[Carrier]:
        """The jobs that hold a name or may come to, the highest rank first."""
        return self._by_name.get(name_key(name), [])

    def holder(self, name: str) -> Carrier | None:
        """The job that gets the requests for a name (rule 1)."""
        return next((each for each in self.of(name) if each.revision.takes_requests), None)

    @property
    def holders(self) -> list[Carrier]:
        """The `holder` of each name that has one."""
        return list(filter(None, map(self.holder, self._by_name)))

    def by_id(self, service: str) -> Carrier | None:
        """The job that holds the name of the service with this id, unless another service has taken that."""
        return next((each for each in self.holders if each.revision.service == service), None)

    def names_of(self, job: str, names: Iterable[str]) -> tuple[str, ...]:
        """Those `names` of a job that no other job holds."""
        return tuple(name for name in names if (holder := self.holder(name)) is None or holder.job == job)
