"""The invariants of every simulation, each as a small checker that yields a description of each violation.

The checks in `ALWAYS` run every second, those in `HEALED` some time after the last fault, and those in `AT_THE_END`
when all users have gone. `simulations.peers.oracle` judges how long the clients wait.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator

from mesh.daemon.host.worker_cache import IDLE_S, LEASE_S
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.crashes import Suspect
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.succession.claims import own_claim
from mesh.daemon.serving import quarantine
from mesh.errors import (
    DeadlineExceeded,
    IdentityError,
    JobCancelled,
    JobFailed,
    JobNotFound,
    MeshError,
    PeerBusy,
    PeerUnreachable,
    PlanError,
    QuotaExceeded,
    RequestError,
    WorkerError,
)
from mesh.gossip.core import GossipCore
from mesh.gossip.links import WHOLE_MATRIX
from mesh.identity.users.tokens import LOCAL
from mesh.names.folders import FoundModel
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex
from mesh.protocol.job_states import JobState
from simulations.clock import VirtualClock
from simulations.peers.accounts import SiteAccount
from simulations.peers.client_log import ClientLog
from simulations.peers.injector import VirtualInjector
from simulations.peers.peer import PeerWorld, SimulatedSite
from simulations.peers.power import PowerSwitches
from simulations.peers.settings import SimulatorSettings
from simulations.peers.stand_ins import fingerprint_at
from simulations.peers.tasks import Tasks
from simulations.peers.user import MODEL_NAME, RequestOutcome, SimulatedUser
from simulations.peers.virtual.network import PeerNetwork
from simulations.peers.workers.floor import WorkerRegistry
from simulations.peers.workers.held import assignments, bytes_by_device
from simulations.peers.workers.process import SimulatedWorker
from simulations.peers.workers.serving import ServingLoop
from topology.scenario import FaultAction, MeshScenario

#: The errors that a user may get while sites fail. An error of any other class, or one whose text points to a bug in
#: our code, is not actionable.
CLEAR = (
    DeadlineExceeded,
    JobCancelled,
    JobFailed,
    JobNotFound,
    PeerBusy,
    PeerUnreachable,
    PlanError,
    RequestError,
    WorkerError,
)
OF_OURS = ("the peer failed", "an internal error", "Traceback")
#: How often the ring may break under one request: three times because of the request, and more by other faults.
MAX_BREAKS = 6
#: A job that has never answered may blame so many devices or options first, with two more breaks for each. The figures
#: are stated here and not taken from the product, so that a product which blames without end fails the check.
MAX_SUSPECTS, BREAKS_PER_SUSPECT = 3, 2
#: Owners that plan at the same moment may compete for memory. One of them may have to replan this many times.
RACES = 3
#: While a fault lasts, a job may recover once in this many seconds.
RECOVERY_S = 5.0
#: Maximum messages per second and site, including rings' frames and heartbeats. A message storm has thousands.
MAX_MESSAGES = 400.0
#: Work that its user has given up ends within this time, with the wakes that it has begun.
SETTLING_S = 150.0
#: The faults under which a credential may be refused for its time.
CLOCKS = (FaultAction.WRONG_TIME, FaultAction.WRONG_DATE, FaultAction.YEAR)
#: The time for a narrower constraint to reach a job's workers: a call and its answer.
UPDATING_S = 1.0


class CheckedRun(ABC):
    """The view of a simulation that the checks get, and the state that they keep between calls."""

    scenario: MeshScenario
    settings: SimulatorSettings
    injector: VirtualInjector
    clock: VirtualClock
    network: PeerNetwork
    world: PeerWorld
    floor: WorkerRegistry
    tasks: Tasks
    switches: PowerSwitches
    sites: dict[str, SimulatedSite]
    users: list[SimulatedUser]
    accounts: list[SiteAccount]
    #: The clients of the scenario's loads.
    clients: list[ClientLog]
    #: When all faults have ended; infinite before that.
    healed_s: float
    #: Descriptions of plans that use a dead or unknown site.
    misplaced: list[str]

    def __init__(self) -> None:
        self.incarnations: dict[tuple[str, int], dict[str, int]] = {}
        #: The generation and the versions of each site's entries at the first check after the faults.
        self.published: dict[str, tuple[int, dict[str, int]]] = {}
        self.epochs: dict[tuple[str, int, str], tuple[OwnedJob, int]] = {}
        #: The (site, start count, job id) of every ownership so far; and each job's latest new owner.
        self.owned: set[tuple[str, int, str]] = set()
        self.owners: dict[str, tuple[SimulatedSite, OwnedJob]] = {}
        #: By job, the user who submitted it and its first owner.
        self.submitters: dict[str, str] = {}
        self.origins: dict[str, str] = {}
        #: By job, its constraints on places, and when an update has last changed those.
        self.confinements: dict[str, tuple[object, float]] = {}
        #: What any job has done without, because its workers crashed.
        self.suspects: set[Suspect] = set()
        self.sent_before = self.tokens_before = 0
        #: When a user last waited for something, or a fault last went on.
        self.needed_s = 0.0

    def has(self, *actions: FaultAction) -> bool:
        """Whether the scenario has a fault with one of these actions, or a test has injected one."""
        injected = (each.fault for each in self.injector.history)
        return any(fault.action in actions for fault in (*self.scenario.faults, *injected))

    @abstractmethod
    def calm(self, one: str, other: str) -> bool:
        """Whether no fault has recently kept these two sites from reaching each other."""

    @abstractmethod
    def answers(self) -> Iterator[RequestOutcome]:
        """The outcomes of all requests that the simulated users have sent so far."""

    @abstractmethod
    def gossips(self) -> Iterator[tuple[SimulatedSite, GossipCore]]:
        """Each running site, with its peer's gossip core."""


Check = Callable[[CheckedRun], Iterator[str]]


def _all_answers(simulation: CheckedRun) -> Iterator[RequestOutcome]:
    yield from simulation.answers()
    for account in simulation.accounts:
        yield from account.answers


def tokens_are_exact(simulation: CheckedRun) -> Iterator[str]:
    """Every request gets exactly its tokens, in order, or an error."""
    for answer in _all_answers(simulation):
        if answer.wrong:
            yield f"a request of {answer.user}: {answer.wrong}"
    yield from (
        f"{client.name} got other tokens than it should" for client in simulation.clients if client.has_wrong_answer
    )


def errors_are_clear(simulation: CheckedRun) -> Iterator[str]:
    """Every error that a user gets is actionable. A valid request is never refused as malformed."""
    for answer in _all_answers(simulation):
        if isinstance(answer.error, RequestError) and not answer.poison:
            yield f"a sound request of {answer.user} was refused: {answer.error}"
    for user in (*simulation.users, *simulation.accounts):
        errors = [*user.errors, *(answer.error for answer in user.answers if answer.error is not None)]
        yield from (f"{user.name} was told: {_told(each)}" for each in errors if not _is_clear(each, simulation))
    for client in simulation.clients:
        errors = [each for each in client.errors.values() if not _is_clear(each, simulation)]
        yield from (f"{client.name} was told: {_told(each)}" for each in errors)


def _is_clear(error: MeshError, simulation: CheckedRun) -> bool:
    if isinstance(error, IdentityError):  # a local token is out of date if its peer restarts during the call
        return str(error).startswith("local token") or ("clock" in str(error) and simulation.has(*CLOCKS))
    if simulation.world.weights is not None and "no data came" in str(error):  # a new job whose only source is lost
        return True
    if isinstance(error, QuotaExceeded):
        return "budget_per_day" in str(error) and simulation.settings.budget_per_day is not None
    return isinstance(error, CLEAR) and not any(words in str(error) for words in OF_OURS)


def _told(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def nobody_crashes(simulation: CheckedRun) -> Iterator[str]:
    """No daemon and no client exits with an exception."""
    for site in simulation.sites.values():
        yield from (f"the daemon of {site.name} ended with {_first(error)}" for error in site.faults)
    for user in (*simulation.users, *simulation.accounts):
        if user.fault is not None:
            yield f"the client of {user.name} ended with {_first(user.fault)}"
    yield from (f"{client.name} ended with {_first(client.fault)}" for client in simulation.clients if client.fault)


def _first(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return repr(error)


def one_worker_a_shard(simulation: CheckedRun) -> Iterator[str]:
    """No two workers serve the same shard in the same epoch."""
    yield from simulation.floor.doubles


def workers_have_no_bugs(simulation: CheckedRun) -> Iterator[str]:
    """A worker's loop raises nothing unforeseen, gets no frame that it refuses, and keeps within its KV cache."""
    yield from simulation.floor.bugs


def old_epochs_are_refused(simulation: CheckedRun) -> Iterator[str]:
    """A peer obeys no request of a job's epoch once it has seen a later epoch."""
    for site in simulation.sites.values():
        yield from site.stale


def nonces_are_used_once(simulation: CheckedRun) -> Iterator[str]:
    """No site encrypts two gossip datagrams with the same nonce and key, even across restarts."""
    yield from simulation.world.identities.nonces.repeated


def rounds_count_once(simulation: CheckedRun) -> Iterator[str]:
    """All sites of a training agree on each round, and no batch counts in two rounds."""
    yield from simulation.floor.rounds.wrongs


def tasks_end_once(simulation: CheckedRun) -> Iterator[str]:
    """Each task has exactly one result, the correct one. Data that is pinned to a site is read only there."""
    yield from simulation.tasks.wrongs


def incarnations_rise(simulation: CheckedRun) -> Iterator[str]:
    """The incarnation that a peer knows of a site never decreases."""
    for observer, gossip in simulation.gossips():
        now = {site: peer.incarnation for site, peer in gossip._swim.peers.items()}
        now[observer.name] = gossip._swim._own_member().incarnation
        before = simulation.incarnations.setdefault((observer.name, observer.starts), {})
        for site, incarnation in sorted(now.items() - before.items()):
            if incarnation < before.get(site, 0):
                yield f"{observer.name} held {site} for incarnation {before[site]}, now for {incarnation}"
            else:
                before[site] = incarnation


def epochs_rise(simulation: CheckedRun) -> Iterator[str]:
    """A job's epoch (the version of its deployment) never decreases at its owner."""
    for site in simulation.sites.values():
        for coordinator in site.registry or ():
            job, key = coordinator.job, (site.name, site.starts, coordinator.job.id)
            known, before = simulation.epochs.get(key, (job, 0))
            if known is job and job.counter < before:
                yield f"job {job.id} of {site.name} had epoch {before}, and has {job.counter} now"
            simulation.epochs[key] = job, job.counter


def memory_is_bounded(simulation: CheckedRun) -> Iterator[str]:
    """Workers never load more than their device has."""
    loaded_bytes: Counter[str] = Counter()
    for worker, assignment in assignments(simulation.floor):
        loaded_bytes.update(bytes_by_device(worker, assignment))
    for key, size_bytes in loaded_bytes.items():
        site, _, name = key.partition("/")
        device = next(device for device in simulation.floor.sites[site].devices if device.name == name)
        if size_bytes > device.memory_bytes:
            yield f"the workers of {key} hold {size_bytes} bytes of {device.memory_bytes}"


def owners_are_lost_before_they_are_succeeded(simulation: CheckedRun) -> Iterator[str]:
    """No site takes over a job while it can reach another site that still reaches the job's owner."""
    for site in simulation.sites.values():
        for coordinator in site.registry or ():
            job, former = coordinator.job, simulation.owners.get(coordinator.job.id)
            if (
                job.ownership.dormant
                and former is not None
                and former[1].ownership.provisional
                and (former[1].ownership.yielded or own_claim(job) > own_claim(former[1]))
            ):
                del simulation.owners[job.id]  # a site that had reached nobody leaves the job to its restarted owner
            if job.ownership.dormant:
                continue
            if (site.name, site.starts, job.id) in simulation.owned:
                if former is not None and former[1].ownership.yielded and not (job.ownership.yielded or job.ended):
                    simulation.owners[job.id] = site, job  # a successor that was cut off has given the job back
                continue
            simulation.owned.add((site.name, site.starts, job.id))
            simulation.owners[job.id] = site, job
            if (
                former is None
                or former[0] is site
                or not former[0].runs
                or (former[0].name, former[0].starts, job.id) not in simulation.owned
            ):
                continue  # a peer that has restarted does not serve its jobs yet
            owner, others = former[0].name, former[1].sites - {former[0].name, site.name}
            if hearing := [
                each for each in others if simulation.calm(owner, each) and simulation.calm(site.name, each)
            ]:
                yield f"{site.name} took job {job.id} over from {owner}, which {', '.join(sorted(hearing))} heard"


def plans_use_living_sites(simulation: CheckedRun) -> Iterator[str]:
    """No plan uses a site that is missing from its snapshot, or that its owner considers dead."""
    yield from simulation.misplaced


def breaks_are_bounded(simulation: CheckedRun) -> Iterator[str]:
    """A poison request (one that makes a worker fail, and so forces a recovery) is not retried for ever."""
    owners = {(site, starts) for site, starts, _ in simulation.owned}
    restarts = sum(simulation.sites[site].starts > starts for site, starts in owners)  # no request is stored on disk
    # Until a job has answered, its devices and options are blamed before the request, each of them once.
    simulation.suspects |= {suspect for each in _served(simulation) for suspect, _ in each.job.crashes.fallbacks.taken}
    excused = BREAKS_PER_SUSPECT * min(len(simulation.suspects), MAX_SUSPECTS)
    for times in simulation.floor.breaks.values():
        if times > MAX_BREAKS + restarts * quarantine.MAX_BREAKS + excused:
            yield f"a request has broken its ring {times} times"


def recoveries_have_a_reason(simulation: CheckedRun) -> Iterator[str]:
    """No job recovers much more often than the faults explain."""
    now_s, breaks = simulation.clock.now_s, simulation.floor.breaks.total()
    # What begins and ends together is one fault, as the cuts of two sites are.
    begun = {(each.began_s, min(each.ended_s, now_s), each.fault.action) for each in simulation.injector.history}
    lasted_s = sum(ended_s - began_s for began_s, ended_s, _ in begun)
    maximum = RACES + breaks + simulation.switches.wakes.total() + 2 * len(begun) + lasted_s / RECOVERY_S
    for site in simulation.sites.values():
        for coordinator in site.registry or ():
            if coordinator.job.recovery_log.losses > maximum:
                job = coordinator.job
                log = job.recovery_log
                yield f"job {job.id} of {site.name} has recovered {log.losses} times; last: {log.last_loss}"


def failures_are_of_their_epoch(simulation: CheckedRun) -> Iterator[str]:
    """A broken channel ends an epoch only if the channel belonged to that epoch."""
    for site in simulation.sites.values():
        for job in (ring for each in site.registry or () for ring in each.job.rings):
            for recovery in job.recovery_log.last:
                by, ended = recovery.noticed.by, recovery.epoch - 1
                if recovery.noticed.how == "channel" and (job.id, by, ended) not in simulation.floor.accusers:
                    yield f"job {job.id} ended epoch {ended}, in which {by} had no failure: {recovery.failed}"


def messages_are_bounded(simulation: CheckedRun) -> Iterator[str]:
    """The message rate per site stays below `MAX_MESSAGES`, apart from the answers that clients wait for.

    A client that comes back gets its whole buffered answer at once: a message a token, over at most two hops. Named
    GPUs are fast, so each token of a load may also pass all workers.
    """
    sent, before = simulation.network.sent, simulation.sent_before
    simulation.sent_before = sent
    since_s = simulation.clock.now_s - 1.0
    awaited = sum(each.asked for each in simulation.answers() if each.ended_s is None or each.ended_s > since_s)
    tokens, tokens_before = sum(client.tokens for client in simulation.clients), simulation.tokens_before
    simulation.tokens_before = tokens
    tokens += sum(each.answer_tokens for client in simulation.clients for each in client.open) - tokens_before
    rate = (sent - before - 2 * awaited - tokens * (4 + 2 * len(simulation.floor.workers))) / len(simulation.sites)
    if rate > MAX_MESSAGES:
        yield f"{rate:.0f} messages a second for each site"


def sites_are_awake_for_a_reason(simulation: CheckedRun) -> Iterator[str]:
    """No peer of a site that sleeps runs for long after the last request, task, training or fault.

    A model may move to it when another site goes to sleep, so two idle times may pass.
    """
    now_s, switches = simulation.clock.now_s, simulation.switches
    if not switches.machines:
        return
    is_faulty = bool(simulation.injector.active)
    is_asked = any(each.process.alive and not each.is_pausing for each in simulation.users)
    if is_faulty or is_asked or any(each.process.alive and each.unanswered() for each in simulation.accounts):
        simulation.needed_s = now_s
    longest_s = SETTLING_S + 2 * max(each.idle_s for each in switches.machines.values())
    for name, since_s in switches.on_since.items():
        site = simulation.sites[name]
        if site.runs and not site.machine.has_user and now_s > max(simulation.needed_s, since_s) + longest_s:
            yield f"{name} is awake {now_s - simulation.needed_s:.0f} s after anybody needed a site"


def budgets_hold(simulation: CheckedRun) -> Iterator[str]:
    """Woken machines cost no more than the budget and one site's idle time. A run is shorter than a day."""
    switches, budget = simulation.switches, simulation.settings.budget_per_day or 0.0
    margin = max((each.price_per_hour * each.idle_s / 3600 for each in switches.machines.values()), default=0.0)
    if (cost := switches.cost(woken=True)) > budget + margin:
        yield f"woken sites have cost {cost:.3f}, and the budget is {budget:.3f}"


def disks_follow_the_rules(simulation: CheckedRun) -> Iterator[str]:
    """No disk is overfull, and no spare byte goes to or from a site that has turned spare copies off."""
    if (world := simulation.world.weights) is None:
        return
    yield from (f"the disk of {site} is overfull" for site in world.disks if world.space(site).free < 0)
    for source, target, is_spare in +world.sent_bytes:
        if is_spare and {source, target} & set(world.setup.no_spares):
            yield f"{source} has sent spare weights to {target}"


def all_sleep(simulation: CheckedRun) -> Iterator[str]:
    """Without users, every machine that can sleep is off."""
    yield from (f"{name} is on" for name in simulation.switches.on_since)


def sites_are_back(simulation: CheckedRun) -> Iterator[str]:
    """Once the faults have ended, every site's peer runs again, including one that was still shutting down."""
    yield from (f"{site.name} is not back" for site in simulation.sites.values() if not site.stays)


def views_agree(simulation: CheckedRun) -> Iterator[str]:
    """All peers agree on which sites are alive, and on what each has published."""
    names = {site.name for site in simulation.sites.values() if site.runs}
    for observer, gossip in simulation.gossips():
        alive = {member.site for member in gossip.members() if member.state == "alive"}
        if alive != names:
            yield f"{observer.name} sees {sorted(alive)} alive, but {sorted(names)} are"
    if len(names) > WHOLE_MATRIX:
        yield from _missed(simulation)
    elif len(knowledge := {gossip._entries.print() for _, gossip in simulation.gossips()}) > 1:
        yield f"{len(names)} sites know {len(knowledge)} different things of one another"


def _missed(simulation: CheckedRun) -> Iterator[str]:
    """Check that what was published at the first check has reached every peer.

    In a large mesh some update is always in flight, so the states are never all equal.
    """
    states = {site.name: gossip._entries.state for site, gossip in simulation.gossips()}
    for name, state in states.items():
        own = state.owner(name)
        generation, versions = simulation.published.setdefault(name, (own.generation, own.versions()))
        for observer, theirs in states.items():
            known = theirs.owner(name)
            has = known.versions()
            if any((known.generation, has.get(key, 0)) < (generation, version) for key, version in versions.items()):
                yield f"{observer} does not know all that {name} had published when the faults ended"


def one_owner_a_job(simulation: CheckedRun) -> Iterator[str]:
    """Each job has one owner again, even if several sites continued it during a partition."""
    owners: dict[str, list[str]] = {}
    for site in simulation.sites.values():
        for coordinator in site.registry or ():
            if not coordinator.job.ended:
                owners.setdefault(coordinator.job.id, []).append(site.name)
    yield from (f"job {job} is owned by {' and '.join(sites)}" for job, sites in owners.items() if len(sites) > 1)


def users_are_served(simulation: CheckedRun) -> Iterator[str]:
    """Every user has had a complete answer to a request sent after the last fault, and all loads have ended."""
    for user in simulation.users:
        if not user.served_since(simulation.healed_s):
            last = [*user.errors, *(answer.error for answer in user.answers if answer.error is not None)][-1:]
            waits = simulation.clock.now_s - simulation.healed_s
            yield f"{user.name} has had no answer for {waits:.0f} s after the last fault; last: {last}"
    yield from (f"a request of {client.name} has no end" for client in simulation.clients if client.open)


def wanted_models_answer_everyone(simulation: CheckedRun) -> Iterator[str]:
    """Since the last fault, every model that has served has answered each site's account that may use it."""
    for account in simulation.accounts:
        for user in account.unanswered():
            yield f"job {user.wanted} of {user.name} does not answer {account.name}; last: {account.errors[-1:]}"


def private_jobs_stay_private(simulation: CheckedRun) -> Iterator[str]:
    """A token holder's job answers no site's account but its owner's, which is an administrator there."""
    owned = {(site, job) for site, _, job in simulation.owned}
    for account in simulation.accounts:
        for job in account.private_jobs:
            if (account.site, job) not in owned:
                yield f"job {job} answered {account.name}, who may not use it"


def _served(simulation: CheckedRun) -> Iterator[Coordinator]:
    for site in simulation.sites.values():
        yield from (each for each in site.registry or () if isinstance(each, Coordinator) and not each.job.ended)


def requests_have_the_right(simulation: CheckedRun) -> Iterator[str]:
    """A job keeps its submitter through restarts and takeovers, and serves only those whom it is for."""
    for coordinator in _served(simulation):
        job, submitter, granted = coordinator.job.id, coordinator.job.rights.submitter, coordinator.job.rights.granted
        if (first := simulation.submitters.setdefault(job, submitter)) != submitter:
            yield f"job {job} of {first} has become {submitter}'s"
        for_accounts = any(name.startswith("@members") for name in granted) if granted else "local@" in submitter
        for user in coordinator.requests.users:
            if not (
                user.administrator or user.name in (submitter, *granted) or (for_accounts and "local@" in user.name)
            ):
                yield f"job {job} of {submitter} serves {user.name}"


def evictions_follow_rank(simulation: CheckedRun) -> Iterator[str]:
    """A job is evicted only for a higher priority, and in mid-answer only for a job that does not wait."""
    for site in simulation.sites.values():
        yield from site.wrongly_evicted


def jobs_stay_where_they_may(simulation: CheckedRun) -> Iterator[str]:
    """No worker is at an excluded site, and a ring's ends and a job's successors are where its text may go.

    An update of those places has `UPDATING_S` to reach the workers. A ring that it has taken off its devices keeps its
    former plan only as a record.
    """
    for job in (each.job for each in _served(simulation)):
        asked, origin = job.wanted, simulation.origins.setdefault(job.id, job.owner)
        places, now_s = (asked.sites, asked.exclude_sites, asked.private, asked.trusted_sites), simulation.clock.now_s
        before, updated_s = simulation.confinements.setdefault(job.id, (places, -math.inf))
        if before != places:
            _, updated_s = simulation.confinements[job.id] = places, now_s
        if (
            job.plan is None
            or not (asked.sites or asked.exclude_sites or asked.pinned)
            or now_s < updated_s + UPDATING_S
        ):
            continue
        holders = set(asked.sites or simulation.sites).difference(asked.exclude_sites)
        readers = holders.intersection([origin] if asked.private else asked.trusted_sites or holders)
        working = {each.site for each in simulation.floor.workers if job.id in each.job}
        rings = job.plan.stages, *(each.stages for each in job.plan.replicas)
        if updated_s > -math.inf:
            rings = tuple(ring.plan.stages for ring in job.rings if ring.plan and ring.is_placed and not ring.next_plan)
        ends = {shard.site for ring in rings for stage in (ring[0], ring[-1]) for shard in stage.shards}
        yield from (f"job {job.id} has weights at {site}" for site in sorted(working - holders))
        yield from (f"job {job.id} has text at {site}" for site in sorted(ends.union(job.successors.sites) - readers))


def names_lead_to_their_content(simulation: CheckedRun) -> Iterator[str]:
    """At every site, the name of its file leads to the ready jobs of that content, and to no namesake."""
    owned = {each.job.id: each.job for site in simulation.sites.values() for each in site.registry or ()}
    for site in simulation.sites.values():
        if site.any_job is None:
            continue
        own, file = fingerprint_at(site.name), FoundModel(f"/{MODEL_NAME}", 0, is_blob=True)
        jobs = [job for job in site.any_job.known(LOCAL) if job.state == JobState.READY and job.job in owned]
        jobs = [job for job in jobs if job.names[-1] == MODEL_NAME]
        index = ModelIndex(files={MODEL_NAME: file}, fingerprints={file.path: own}, jobs=jobs, startable=[MODEL_NAME])
        routed = {job.job for job in index.route(parse(MODEL_NAME)).jobs}
        same = {job.job for job in jobs if owned[job.job].fingerprint.sampled == own.sampled}
        if routed != same:
            yield f"at {site.name}, {MODEL_NAME} leads to the jobs {sorted(routed)}, but {sorted(same)} serve its file"


def workers_are_those_of_plans(simulation: CheckedRun) -> Iterator[str]:
    """The running workers are exactly those of the serving jobs' plans: one for each shard and for each spare.

    Only idle workers may run beside them.
    """
    owned = [
        each for site in simulation.sites.values() for each in site.registry or () if isinstance(each, Coordinator)
    ]
    planned = Counter(
        (job.id, each.key)
        for job in (ring for first in owned for ring in first.job.rings)
        if job.plan is not None and job.state == "ready"
        for workers in (job.plan.workers, job.standbys.without_failed(job.plan).standbys)
        for each in workers
    )
    planned.update(
        (ring.id, key)
        for first in owned
        for ring in first.job.rings
        if ring.state == "ready"
        for key in ring.standbys.for_plan(ring.plan).automatic_bytes
    )
    there = Counter(
        (each.job.partition("/")[2], each.name)
        for each in simulation.floor.workers
        if isinstance(each.loop, ServingLoop) and not _is_idle(simulation, each)
    )
    yield from (f"job {job} has a worker at {name} that it does not use" for job, name in there - planned)
    yield from (f"job {job} has no worker at {name}" for job, name in planned - there)


def _is_idle(simulation: CheckedRun, worker: SimulatedWorker) -> bool:
    """Whether a worker is idle, and its time for that is not over."""
    site = simulation.sites[worker.site]
    if (record := site.hosted(worker.job)) is None or site.process is None:
        return False
    return record.is_idle and site.process.time() - (record.orphaned_at or 0.0) < IDLE_S + LEASE_S


def nothing_is_left(simulation: CheckedRun) -> Iterator[str]:
    """When all jobs have ended, no worker runs, all memory is free, and the daemons have leaked no trio tasks."""
    yield from (f"a worker of job {worker.job} is left at {worker.name}" for worker in simulation.floor.workers)
    for site in simulation.sites.values():
        if site.peer is not None:
            free = site.peer._service.load.free_bytes()
            if any(free[device.name] < device.memory_bytes for device in simulation.floor.sites[site.name].devices):
                yield f"{site.name} has not all of its memory back: {free}"
        # Processes for users' functions are kept for the next ones, and have tasks of their own.
        if site.process is not None and site.process.tasks > site.idle_tasks and not simulation.settings.tasks:
            yield f"the daemon of {site.name} has {site.process.tasks} tasks, and began with {site.idle_tasks}"
    for user in simulation.users:
        if user.process.alive:
            yield f"{user.name} could not end: {user.errors[-1:]}"


ALWAYS: tuple[Check, ...] = (
    tokens_are_exact,
    errors_are_clear,
    nobody_crashes,
    one_worker_a_shard,
    workers_have_no_bugs,
    old_epochs_are_refused,
    nonces_are_used_once,
    rounds_count_once,
    tasks_end_once,
    incarnations_rise,
    epochs_rise,
    memory_is_bounded,
    owners_are_lost_before_they_are_succeeded,
    private_jobs_stay_private,
    requests_have_the_right,
    evictions_follow_rank,
    jobs_stay_where_they_may,
    plans_use_living_sites,
    breaks_are_bounded,
    recoveries_have_a_reason,
    failures_are_of_their_epoch,
    messages_are_bounded,
    sites_are_awake_for_a_reason,
    budgets_hold,
    disks_follow_the_rules,
)
HEALED: tuple[Check, ...] = (
    sites_are_back,
    views_agree,
    one_owner_a_job,
    names_lead_to_their_content,
    users_are_served,
    wanted_models_answer_everyone,
    workers_are_those_of_plans,
)
AT_THE_END: tuple[Check, ...] = (nothing_is_left,)
#: In place of those two, where sites sleep.
WITH_SLEEPERS: tuple[Check, Check] = (users_are_served, all_sleep)
