"""Who may do what with a job.

A job belongs to the user who submitted it. That user may end it, use it and let others use it; administrators may do
the same with every job. A user is a name in a token: two tokens with the same name belong to the same user.

The OS account of a site is the user `local@SITE` at every peer. In an open cluster (`mesh.identity.policy`) all these
accounts may use a job of one of them, unless it was submitted for named users.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from mesh.errors import NotAllowed, RequestError
from mesh.identity.certificate import NAME
from mesh.identity.users.quota import UNBOUNDED, Quota

#: Users that one job can be granted to.
MAX_GRANTED = 256
#: Grants of one job that gossip carries.
MAX_PUBLISHED = 8
#: The prefix of `local@SITE`, the user name of the OS account that runs a site's peer.
LOCAL = "local@"
#: The name that stands for the accounts of all sites in a grant.
MEMBERS = "@members"
#: The same, but only while the cluster is open.
MEMBERS_IF_OPEN = "@members-if-open"


@dataclass(frozen=True)
class User:
    """The user on whose behalf a call is made. `through` is the site that forwards the call, or empty.

    Forwarded calls never have administrator rights: otherwise any site that an administrator had called could end
    everybody's jobs.
    """

    name: str
    administrator: bool = False
    quota: Quota = UNBOUNDED
    through: str = ""


@dataclass
class Rights:
    """The access rights of one job: which users own it, may use it, and have submitted it."""

    submitter: str = ""
    granted: set[str] = field(default_factory=set)
    #: By user, the number of submissions that share the job.
    submissions: Counter[str] = field(default_factory=Counter)
    #: By user, the submissions that last only as long as a command runs, such as `mesh serve`.
    foreground: Counter[str] = field(default_factory=Counter)

    @property
    def lasting(self) -> Counter[str]:
        """Count each user's submissions of the job that survive a restart of the mesh: all but foreground ones."""
        return self.submissions - self.foreground

    def owned_by(self, user: User) -> bool:
        """Whether the user may end the job and give other users access to it."""
        return user.administrator or user.name == self.submitter

    @property
    def _follows_policy(self) -> bool:
        """Whether the cluster's policy decides if members may use the job: an account's job without `--for`."""
        return MEMBERS_IF_OPEN in self.granted or (self.submitter.startswith(LOCAL) and not self.granted)

    def is_for_members(self, *, is_open: bool) -> bool:
        """Whether the accounts of all sites may use the job. `is_open` is the cluster's policy."""
        return MEMBERS in self.granted or (is_open and self._follows_policy)

    @property
    def published(self) -> list[str]:
        """The first grants to accounts, `MEMBERS` before all. Other peers choose among a model's jobs by them."""
        return sorted(name for name in self.granted if name.startswith((MEMBERS, LOCAL)))[:MAX_PUBLISHED]

    def may_use(self, user: User, *, is_open: bool = False) -> bool:
        """Whether the user may send requests to the job. `is_open` is the cluster's policy."""
        for_members = self.is_for_members(is_open=is_open)
        return self.owned_by(user) or user.name in self.granted or (for_members and user.name.startswith(LOCAL))

    def check_use(self, job: str, user: User, *, is_open: bool = False) -> None:
        """Raise NotAllowed if the user may not send requests to the job."""
        if not self.may_use(user, is_open=is_open):
            advice = f"ask {self.submitter} for `mesh grant {job} {user.name}`"
            if self.may_use(user, is_open=True):
                advice += ", or let all members use each other's models with `mesh cluster open` at the authority"
            raise NotAllowed(f"job {job} is {self.submitter}'s: {advice}{_direct(user)}")

    def check_own(self, job: str, user: User, what: str) -> None:
        """Raise NotAllowed unless the user may end the job and grant access to it. `what` is a verb for the message."""
        if not self.owned_by(user):
            raise NotAllowed(
                f"job {job} is {self.submitter}'s: ask {self.submitter} or an administrator to {what} it{_direct(user)}"
            )

    def may_join(self, user: User, others: Collection[str], *, adds_name: bool) -> bool:
        """Whether the user's submission for `others` may share this job, because both are meant for the same users.

        The cluster's policy has no say, since it may change while the job runs.
        """
        if not (self.owned_by(user) if others or adds_name else self.may_use(user)):
            return False
        is_for_members = self.is_for_members(is_open=True)
        if not others:
            return is_for_members or not user.name.startswith(LOCAL)
        wanted, present = {user.name, *others}, {self.submitter, *self.granted}
        if is_for_members:
            return MEMBERS in others and all(name.startswith((MEMBERS, LOCAL)) for name in present - wanted)
        return present == wanted if self.granted else present <= wanted

    def grant(self, users: Iterable[str], *, is_later: bool = False) -> None:
        """Let other users send requests to the job too. Raises RequestError for an invalid user name.

        The users that a submission names replace the cluster's policy. A grant that `is_later` adds to it.
        """
        named = set(users)
        if named and is_later and self._follows_policy:
            named.add(MEMBERS_IF_OPEN)  # a grant takes nobody's access away
        for name in named:
            if name not in (MEMBERS, MEMBERS_IF_OPEN) and not NAME.fullmatch(name.removeprefix(LOCAL)):
                raise RequestError(
                    f"user {name!r:.80}: write the name that the user's token was created with, "
                    f"{LOCAL}SITE or {MEMBERS}"
                )
        if len(self.granted | named) > MAX_GRANTED:
            raise RequestError(f"a job can be granted to {MAX_GRANTED} users at most")
        self.granted |= named

    def submitted(self, user: User) -> None:
        """Count one more submission of this job by the user."""
        self.submissions[user.name] += 1

    def decides_keep_alive(self, user: User) -> bool:
        """Whether the user, in withdrawing, may change how long the job stays. One who has only joined it may not."""
        return user.name == self.submitter or (user.administrator and not self.submissions[user.name])

    def take_back(self, job: str, user: User) -> bool:
        """Withdraw one submission of the user. Returns True if the job has no submissions left.

        Raises NotAllowed if the user has none and does not own the job: a grant must not allow ending the job this way.
        """
        name = user.name
        if not self.submissions[name] and user.administrator and name.startswith(LOCAL):
            # Without identities, the owner after a failover knows the client's OS account by another user name.
            name = next((each for each in +self.submissions if each.startswith(LOCAL)), name)
        if not self.submissions[name]:
            self.check_own(job, user, "end")
            return not self.submissions.total()
        self.submissions[name] -= 1
        self.foreground -= Counter([name])
        return not self.submissions.total()


def _direct(user: User) -> str:
    """An error message's suffix that tells administrators to call the job's own peer; empty if the call was direct."""
    if not user.through or user.name.startswith(LOCAL):
        return ""
    return f"; an administrator has to ask the job's own peer, not {user.through}"
