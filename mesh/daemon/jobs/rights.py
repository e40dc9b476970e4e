"""Who may use, share, stop or load a job, and who pays. Pure.

A token's role admits it to a call (`mesh.daemon.trust.guard`), and these rules decide the rest.

Terms:

- A *user* is the name in a token, or an *account*: `local@SITE`, the OS account that runs a site's peer.
- A *guest* is a user whose quota allows no jobs.
- An *administrator* has that role only at the peer that it calls directly, and not in a forwarded call.
  An account administers only the jobs that were submitted at its site. It may end the others that its peer has taken
  over, because they run on its machine.
- A *submission* asks for a model, and may *name* other users with `--for`. Several submissions can share one job. The
  job's *submitter* is the user of the first.
- A *grant* lets a further user use a job that exists. The name `@members` stands for all accounts.
- A cluster is *open* if its policy lets accounts use each other's models (`mesh.identity.policy`). Only the present
  policy counts, so it does not matter whether the cluster was opened before or after a submission.

Rules:

1. Stop and grant. Only the submitter and administrators may end a job or a training, grant it, publish its result or
   raise a request's priority, because these affect all its users. Whoever may end a service's job may update the
   service, which keeps its submitter. In the same way a request, a task, a published name and a training's checkpoint
   belong to their user and to administrators.
2. Use. The submitter, administrators and the users whom a submission or a grant names may use a job. While the cluster
   is open, all accounts may also use a job that an account has submitted without naming anybody. A later grant takes
   nobody's access away. A model that a request has loaded is for all who could have loaded it at that peer, until a
   submission names its users.
3. Share. A submission joins a running job of its model only if both are meant for the same users, so that joining
   neither exposes a job nor locks anybody out. Otherwise it starts a job of its own: the model is then loaded twice,
   and takes its memory twice.
   - A submission that names nobody joins only a job that its user could use even in a closed cluster, because the
     policy may change. If the user is an account, the job must also be one that all accounts may use in an open
     cluster. The account of a peer that has taken a job over joins it while the policy lets that account use it.
   - A submission that names users joins only a job that its user may grant. If the job has named users, they must be
     the same. If it has not, it must be the user's own job, and the names must cover all who may use it in an open
     cluster.
4. Withdraw. Users withdraw only their own submissions, so nobody loses a job because another user is done with it. The
   job ends with the last submission, or after its keep-alive. A user who has only joined cannot change that time.
5. Load. Everybody but a guest may load a model, and a site's `wake_users` say who may wake it. What could harm a site
   or other users is for administrators: to pull a model, name a path that the site does not offer, set a positive
   priority, give a task the network, or run code at a site that takes only trusted code. Only administrators, and sites
   that act for a user, may have a task's object sent to an address.
6. Pay. Requests and tokens count against the caller's quota, and a job counts against its submitter's. Memory that
   requests add to a job evicts other jobs only within the callers' quotas (`mesh.daemon.jobs.memory`).

Example: the account `local@ams` submits a model, and later grants it to the guest sam. Both may use it, and while the
cluster is open so may `local@lima` (rule 2). Neither sam nor `local@lima` may stop it (rule 1). Sam's tokens count
against sam's quota (rule 6).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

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
#: The name that stands for all guests in `wake_users`.
GUESTS = "@guests"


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

    @property
    def may_load(self) -> bool:
        """Whether the user may start jobs. A guest may not."""
        return self.quota.allows_jobs

    @property
    def may_pull(self) -> bool:
        """Whether the user may download into the hub's cache, which has no limit."""
        return self.administrator

    @property
    def may_name_paths(self) -> bool:
        """Whether the user may load any path of the site, and so learn what is on its disk."""
        return self.administrator

    @property
    def scope(self) -> str | None:
        """The name of the user whose work this user may see and end; None for everybody's."""
        return None if self.administrator else self.name

    @property
    def has_trusted_code(self) -> bool:
        """Whether the user's tasks and trainings run at sites that take only trusted code, and may use the network."""
        return self.administrator

    @property
    def may_order_transfers(self) -> bool:
        """Whether the call may have a task's object sent to an address that it names."""
        return self.administrator or bool(self.through)

    @property
    def is_forwarded_token(self) -> bool:
        """Whether another site has passed the call on for the holder of a token, and not for its own account."""
        return bool(self.through) and not self.name.startswith(LOCAL)

    def administers(self, site: str) -> bool:
        """Whether the user is an administrator at a site that stores its work. An account is one only at its own."""
        return self.administrator and (self.name == LOCAL + site or not self.name.startswith(LOCAL))

    def acts_for(self, name: str) -> bool:
        """Whether the user may see and end the work of the user with this name."""
        return self.scope in (None, name)

    def check_priority(self, priority: int) -> None:
        """Raise NotAllowed unless the user may give a job this priority."""
        if priority > 0 and not self.administrator:
            raise NotAllowed(
                f"priority {priority} may end other users' jobs, so only administrators may set it: "
                f"leave it out, or make it negative, so that other jobs may evict this one"
            )


def may_wake(allowed: Collection[str], user: User) -> bool:
    """Whether the `wake_users` of a site admit a user."""
    if not user.may_load:
        return user.name in allowed or GUESTS in allowed
    is_member = MEMBERS in allowed and user.name.startswith(LOCAL)
    return is_member or any(fnmatchcase(user.name, pattern) for pattern in allowed)


@dataclass
class Rights:
    """The access rights of one job: which users own it, may use it, and have submitted it."""

    submitter: str = ""
    granted: set[str] = field(default_factory=set)
    #: By user, the number of submissions that share the job.
    submissions: Counter[str] = field(default_factory=Counter)
    #: By user, the submissions that last only as long as a command runs, such as `mesh serve`.
    foreground: Counter[str] = field(default_factory=Counter)
    #: Whether a request has loaded the job at this peer, and no submission has named its users since.
    is_on_request: bool = False
    #: Whether the job was submitted at a site with another account than that of this peer.
    is_inherited: bool = False

    @classmethod
    def from_published(cls, submitter: str, published: Collection[str] | None) -> Rights:
        """The accounts' rights to another peer's job. `published` is None without grants, and omits token holders."""
        return cls(submitter, set() if published is None else {submitter, *published})

    @property
    def lasting(self) -> Counter[str]:
        """Count each user's submissions of the job that survive a restart of the mesh: all but foreground ones."""
        return self.submissions - self.foreground

    def owned_by(self, user: User) -> bool:
        """Whether the user may end the job and give other users access to it."""
        if self.is_inherited and user.name.startswith(LOCAL):
            return user.name == self.submitter
        return user.acts_for(self.submitter)

    @property
    def follows_policy(self) -> bool:
        """Whether the cluster's policy decides if members may use the job: an account's job without `--for`."""
        return MEMBERS_IF_OPEN in self.granted or (self.submitter.startswith(LOCAL) and not self.granted)

    @property
    def names_users(self) -> bool:
        """Whether the job was submitted `--for` some users, and not for all members."""
        return bool(self.granted) and not self.is_on_request and self.granted.isdisjoint({MEMBERS, MEMBERS_IF_OPEN})

    def is_for_members(self, *, is_open: bool) -> bool:
        """Whether the accounts of all sites may use the job. `is_open` is the cluster's policy."""
        return MEMBERS in self.granted or (is_open and self.follows_policy)

    @property
    def published(self) -> list[str]:
        """The grants that gossip carries: the first few to accounts. Other peers choose among jobs by them."""
        return sorted(name for name in self.granted if name.startswith((MEMBERS, LOCAL)))[:MAX_PUBLISHED]

    def may_use(self, user: User, *, is_open: bool) -> bool:
        """Whether the user may send requests to the job. `is_open` is the cluster's policy."""
        for_members = self.is_for_members(is_open=is_open)
        return self.owned_by(user) or user.name in self.granted or (for_members and user.name.startswith(LOCAL))

    def grants_on_request(self, user: User) -> bool:
        """Whether a request for the job's model is enough for the user to get a grant."""
        return self.is_on_request and user.may_load

    def may_resize(self, user: User) -> bool:
        """Whether the user's submission may grow the job. Only a new job's memory is checked against a quota."""
        return self.owned_by(user) and not user.quota.memory_bytes

    def check_use(self, job: str, user: User, *, is_open: bool) -> None:
        """Raise NotAllowed if the user may not send requests to the job."""
        if not self.may_use(user, is_open=is_open):
            advice = f"ask {self.submitter} for `mesh grant {job} {user.name}`"
            if self.may_use(user, is_open=True):
                advice += ", or let all members use each other's models with `mesh cluster open` at the authority"
            raise NotAllowed(f"job {job} is {self.submitter}'s: {advice}{_forwarding_hint(user)}")

    def check_own(self, job: str, user: User, what: str) -> None:
        """Raise NotAllowed unless the user may end the job and grant access to it. `what` is a verb for the message."""
        if not self.owned_by(user):
            advice = f"ask {self.submitter} or an administrator to {what} it"
            raise NotAllowed(f"job {job} is {self.submitter}'s: {advice}{_forwarding_hint(user)}")

    def check_end(self, job: str, user: User, what: str = "end") -> None:
        """As `check_own`, but the account of a peer that has taken the job over passes too."""
        if not user.administrator:
            self.check_own(job, user, what)

    def may_join(self, user: User, others: Collection[str], *, adds_name: bool, is_open: bool) -> bool:
        """Whether the user's submission for `others` may share this job, because both are meant for the same users.

        This is rule 3. `adds_name` says whether the submission gives the model a further name, and `is_open` is the
        cluster's policy.
        """
        changes_job = bool(others) or adds_name
        counts_policy = is_open and user.administrator  # an administrator who does not own the job has inherited it
        has_right = self.owned_by(user) if changes_job else self.may_use(user, is_open=counts_policy)
        if not has_right:
            return False
        is_for_members = self.is_for_members(is_open=True)
        if not others:
            return is_for_members or not user.name.startswith(LOCAL)
        wanted = _audience(user.name, *others)
        present = _audience(self.submitter, *self.granted)
        names_users = MEMBERS in self.granted or (bool(self.granted) and not self.follows_policy)
        if names_users:
            return present == wanted
        if is_for_members:
            present = _audience(MEMBERS, *present)
        return user.name == self.submitter and present <= wanted

    def grant(self, users: Iterable[str], *, is_later: bool = False) -> None:
        """Let other users send requests to the job too. Raises RequestError for an invalid user name.

        The users that a submission names replace the cluster's policy. A grant that `is_later` adds to it.
        """
        named = set(users)
        if named and is_later and self.follows_policy:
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

    def submitted(self, user: User, others: Collection[str] = ()) -> None:
        """Count one more submission of this job by the user, for `others` too. Raises as `grant`."""
        self.grant(others)
        self.is_on_request = self.is_on_request and not others
        self.submissions[user.name] += 1

    def forget(self, submissions: Mapping[str, int]) -> None:
        """Drop so many submissions of each user, because an update has taken their place."""
        self.submissions -= Counter(submissions)
        self.foreground &= self.submissions

    def decides_keep_alive(self, user: User) -> bool:
        """Whether the user, in withdrawing, may change how long the job stays. One who has only joined it may not."""
        return user.name == self.submitter or (self.owned_by(user) and not self.submissions[user.name])

    def take_back(self, job: str, user: User) -> bool:
        """Withdraw one submission of the user. Returns True if the job has no submissions left.

        Raises NotAllowed if the user has none and does not own the job: a grant must not allow ending the job this way.
        """
        name = user.name
        if not self.submissions[name] and self.owned_by(user) and user.administrator and name.startswith(LOCAL):
            # Without identities, the owner after a failover knows the client's OS account by another user name.
            name = next((account for account in +self.submissions if account.startswith(LOCAL)), name)
        if not self.submissions[name]:
            self.check_end(job, user)
            return not self.submissions.total()
        self.submissions[name] -= 1
        self.foreground -= Counter([name])
        return not self.submissions.total()


def _audience(*names: str) -> set[str]:
    """The users that these names admit. `MEMBERS` absorbs single accounts, so that equal audiences compare equal."""
    if MEMBERS not in names:
        return set(names)
    return {MEMBERS, *(name for name in names if not name.startswith((MEMBERS, LOCAL)))}


def _forwarding_hint(user: User) -> str:
    """An error message's suffix that tells administrators to call the job's own peer; empty if the call was direct."""
    if not user.is_forwarded_token:
        return ""
    return f"; an administrator has to ask the job's own peer, not {user.through}"
