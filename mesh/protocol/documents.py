"""The types of the dictionaries that the clients return.

They are plain dictionaries, parsed from a peer's JSON. The types describe a peer of this release: a later one may
send more keys.
"""

# Annotations are not postponed here, because `NotRequired` within a string has no effect at run time.
from typing import Any, Literal, NotRequired, TypedDict

from topology.dictionaries import DeviceDict, PlanDict

# `from` is a keyword, so a class can only inherit that key.
_From = TypedDict("_From", {"from": str})


class Member(TypedDict):
    """A site as the peer's failure detector knows it."""

    site: str
    address: str
    #: Where clients call it, if they cannot at `address`.
    client_address: NotRequired[str]
    region: str | None
    #: "alive", "suspect", "dead" or "left".
    state: str
    #: SWIM's counter, which the site raises to refute a suspicion.
    incarnation: int
    #: The round trip from the peer, or None until it is measured.
    rtt_ms: float | None
    #: Its release, or None until that is known.
    version: str | None
    protocols: list[int] | None
    #: In a cluster: the beginning of its key's fingerprint.
    fingerprint: NotRequired[str | None]
    #: In a cluster: the days until its certificate expires.
    certificate_days: NotRequired[float | None]
    #: In a cluster: how far its clock is ahead of the peer's.
    clock_off_s: NotRequired[float | None]


class Problem(TypedDict):
    """Something that is wrong with a site, a pair of sites or an address, or that a job lacks."""

    where: str
    #: A word for programs.
    cause: str
    #: What the peer has observed.
    found: str
    advice: str


class HeldModel(TypedDict):
    """A model of which a site has weights on its disk."""

    name: str
    #: The hash of its content, or empty if that is not known.
    root: str
    whole: bool
    #: The ranges of layers that the site has, unless it has the whole model.
    layers: list[list[int]]
    #: How many of the model's `total_bytes` the site has.
    bytes: int
    total_bytes: int
    #: Whether the weights are in the site's weight cache.
    cached: bool
    file_bytes: NotRequired[int]
    modified_s: NotRequired[float]
    #: Whether it is in the site's Hugging Face cache.
    hub: NotRequired[bool]


class CacheUse(TypedDict, total=False):
    """The size of a site's weight cache. It is empty if the site has not published that."""

    used_bytes: int
    limit_bytes: int


class SiteModels(TypedDict):
    """The models on the disk of one site."""

    site: str
    models: list[HeldModel]
    cache: CacheUse


class _Load(TypedDict):
    #: The longest prompt with its answer that the KV caches hold now, in tokens.
    context: int | None
    #: The speed of the last answer.
    measured_tokens_per_s: float | None
    predicted_tokens_per_s: float | None
    #: How many tokens the job has generated.
    tokens: int
    #: How many requests it serves now.
    running: int
    #: How many requests wait for admission.
    waiting: int


class JobSummary(_Load):
    """A job that the peer owns."""

    #: The job's id.
    job: str
    model: str
    state: str
    condition: str
    owner: str
    epoch: int
    #: The error that compressing the activations causes.
    code_rms: NotRequired[float]


class ClusterIdentity(TypedDict):
    """What a peer knows of its cluster."""

    #: The cluster's name.
    cluster: str
    #: The version of the keys that encrypt gossip.
    keyring: int
    #: The version of the cluster document.
    document: int
    #: Whether this peer has the certificate authority.
    authority: bool
    #: The site that has it.
    issuer: str
    #: Whether members may use each other's models.
    open: bool
    #: The sites that are marked as trusted, or None if no site ever was.
    trusted: list[str] | None
    revoked: list[str]
    #: For each site whose clock is wrong: how far it is ahead of the peer's.
    clocks_off_s: dict[str, int]


class DeviceSummary(TypedDict):
    """A device of any site. `topology.Device` explains the keys."""

    name: str
    #: The processor's name, or else its vendor and kind.
    processor: str
    kind: str
    vendor: str
    memory_bytes: int
    free_bytes: int
    flops: dict[str, float]
    #: The bandwidth of its memory, in bytes/s.
    bandwidth: float
    slowdown: float
    preliminary: bool


class FailedStop(TypedDict):
    """Why a waker could not stop a machine, and whether its budget still pays for that machine."""

    failure: str
    is_charged: bool


class SitePower(TypedDict):
    """A site's sleep, and its budget if it wakes others. Keys that end in `_at` are seconds since 1970."""

    is_asleep: bool
    is_waking: bool
    is_preempted: bool
    #: What keeps it awake, or empty.
    awake_for: str
    sleeps_at: float | None
    #: If it is away: when it was last up.
    seen_at: int | None
    #: If it is away: the site that can wake it.
    waker: str
    #: How long it last took to wake.
    wake_s: float | None
    #: Why it is passed over for now, or empty.
    obstacle: str
    #: Why it has failed to sleep, or empty.
    failure: str
    #: Why its waker's budget does not pay for it, or empty.
    refusal: str
    #: By the setting of a command for sleep or wake: what is wrong with it, and what to do.
    flaws: dict[str, list[str]]
    #: By the site that it could not stop.
    failed_stops: dict[str, FailedStop]
    budget_per_day: NotRequired[float]
    #: What it has spent today.
    spent: NotRequired[float]
    #: For the peer's own site: the settings of the commands without a flaw.
    sound: NotRequired[list[str]]
    #: For the peer's own site: the sites in its `wake` that it has never met.
    unmet: NotRequired[list[str]]
    #: For the peer's own site: the priced sites in its `wake` without a stop command.
    unstoppable: NotRequired[list[str]]
    #: For the peer's own site: the priced sites in its `wake`, if it has no budget.
    unpaid: NotRequired[list[str]]


class IdleWorker(TypedDict):
    """A worker that no ring uses. It keeps its weights for a while, and its memory counts as free."""

    #: The id of the job that used it last.
    job: str
    device: str
    memory_bytes: int


class SiteStatus(TypedDict):
    """A site as `mesh status` shows it."""

    site: str
    #: Such as "online", "paused", "asleep" or "offline".
    state: str
    #: Why it is in that state, or empty.
    cause: str
    #: In seconds since 1970. None if it is not offline, or the time is unknown.
    offline_since: int | None
    #: Only for a site that sleeps, or wakes others.
    power: NotRequired[SitePower]
    devices: list[DeviceSummary]
    idle_workers: list[IdleWorker]
    #: How the peer reaches it, or empty.
    path: str
    rtt_ms: float | None


class AbsentSite(TypedDict):
    """A lost site that is no longer among the members."""

    site: str
    address: str


class UnansweredAddress(TypedDict):
    """An address that the peer tries to join in vain."""

    address: str
    reason: str


class IncompatiblePeer(TypedDict):
    """A `site`, or else an `address`, whose release cannot work with the peer's."""

    site: NotRequired[str]
    address: NotRequired[str]
    reason: str


class OwnDevice(DeviceDict):
    """A device of the peer's own site. `topology.Device` explains the keys."""

    #: What its operator should know. Each notice has its subject, the finding and the advice.
    notices: list[list[str]]


class OwnModel(TypedDict):
    """A model that the peer has opened or stored. Its sizes and layers are known once it is hashed."""

    name: str
    #: The hash of its content, or empty until it is hashed.
    root: str
    #: Only for administrators.
    path: NotRequired[str]
    #: Whether the weights are in the site's weight cache.
    cached: bool
    #: How many of the model's `total_bytes` the site has.
    bytes: NotRequired[int]
    total_bytes: NotRequired[int]
    #: The ranges of layers that the site has.
    layers: NotRequired[list[list[int]]]
    in_use: NotRequired[bool]
    #: The root that release 0.2 gave the same files.
    former_root: NotRequired[str]
    staged: NotRequired[bool]
    hub: NotRequired[bool]


class MeshStatus(TypedDict):
    """The mesh as one peer sees it: the result of `Mesh.status`."""

    #: The name of the peer's site.
    site: str
    address: str
    #: The URL of its HTTP API, or empty.
    http: str
    region: str
    #: "serving", "drained" or "leaving".
    state: str
    paused: bool
    #: Why it is paused, if its terms of lending are the only cause.
    paused_for: str
    #: Only in a cluster.
    identity: NotRequired[ClusterIdentity]
    members: list[Member]
    sites: list[SiteStatus]
    absent: list[AbsentSite]
    unanswered: list[UnansweredAddress]
    incompatible: list[IncompatiblePeer]
    problems: list[Problem]
    devices: list[OwnDevice]
    models: list[OwnModel]
    holdings: list[SiteModels]
    #: The jobs that the peer owns. `Mesh.jobs` lists those of all peers.
    jobs: list[JobSummary]


class ModelListing(TypedDict):
    """The models of the mesh: the result of `Mesh.models`."""

    #: The peer's own site comes first.
    sites: list[SiteModels]
    #: The names that the peer's operator has given to models.
    aliases: dict[str, str]
    #: Whether the peer downloads models from the Hugging Face hub.
    hub: bool
    #: Whether PyTorch is installed at the peer.
    pytorch: bool
    #: The models that cannot run for lack of PyTorch.
    needs_pytorch: list[str]
    #: The models that a request of yours loads at the peer.
    on_request: list[str]
    #: How long such a model stays without a request.
    keep_alive_s: float
    #: The memory that idle models take.
    idle_bytes: int
    #: The memory of sites that sleep.
    asleep_bytes: int


class FreedSpace(TypedDict):
    """The result of `Mesh.clear_prefix_cache`."""

    freed_bytes: int


class RemovedModel(FreedSpace):
    """The result of `Mesh.remove`."""

    model: str
    #: Whether it was a spare copy, which its job fetches again unless the site has `spare_weights = false`.
    was_spare: NotRequired[bool]


class StageTimings(TypedDict):
    """The seconds that a request has spent at one stage."""

    device: str
    waiting_s: float
    #: In the model.
    compute_s: float
    #: Between the devices of the stage.
    network_s: float


class LinkTimings(_From):
    """The seconds that a request has spent on its way `from` one stage `to` the next."""

    to: str
    seconds: float


class Pause(TypedDict):
    """A recovery within an answer. It began `after_s` from the start, and no token came for `seconds`."""

    after_s: float
    seconds: float
    #: Such as "the loss of fra", or what else has failed.
    cause: str


class PassTimings(TypedDict, total=False):
    """The times of one pass through the ring: `Chunk.timings`."""

    stages: list[StageTimings]
    links: list[LinkTimings]
    #: How many draft tokens were proposed.
    drafted: int
    #: How many draft tokens were accepted.
    accepted: int
    #: How many tokens of the prompt came from the prefix cache.
    cached: int
    #: For how many tokens of the prompt a prefiller has computed the first layers.
    prefilled: int


class Timings(PassTimings, total=False):
    """The times of a whole request: `Generation.timings`. It is empty until the answer has ended.

    Several stages prefill the chunks of a long prompt at once, so the sums may exceed `total_s`.
    """

    first_token_s: float
    total_s: float
    #: The speed from the first token on.
    decode_tokens_per_s: float
    #: The longest time between two tokens.
    longest_gap_s: float
    #: The time until the request was admitted.
    queued_s: float
    #: The sum over the stages.
    compute_s: float
    #: The sum over the stages.
    network_s: float
    #: The sum over the stages, plus the time on the links.
    waiting_s: float
    #: The passes through the ring. Those with draft tokens overlap, so accepted drafts need not lower it.
    turns: int
    #: How many of the passes had draft tokens.
    drafts: int
    #: The id of the ring that has answered.
    ring: str
    recoveries: int
    pauses: list[Pause]
    #: Whether the tokens are sure to be those of a run without recoveries.
    exact: bool
    #: Why they are not.
    inexact: str
    #: The root mean square of the error that compressing the activations causes.
    code_rms: float
    #: The largest such error.
    code_worst: float


class RequestReport(Timings):
    """A request that has ended, without its text."""

    prompt_tokens: int
    tokens: int
    #: Its finish reason, or "failed", "client left" or "job ended".
    ended: str
    #: In seconds since 1970.
    ended_at: int
    #: When the longest time between two tokens began, from the request's start.
    gap_after_s: float


class FailureDetection(TypedDict):
    """`how` a failure was detected, and `by` whom."""

    how: str
    by: str


class RecoveryReport(TypedDict):
    """What a job did after one failure."""

    #: The epoch that the recovery began.
    epoch: int
    #: What has failed, in words.
    failed: str
    lost: list[str]
    noticed: FailureDetection
    #: By `site/device`, the range of layers whose weights were there already.
    kept: dict[str, list[int]]
    #: By `site/device`, the other layers.
    moved: dict[str, list[int]]
    requests: int
    #: The positions that were recomputed, summed over the stages.
    replayed: int
    #: The positions whose KV caches were kept, summed over the stages.
    cached: int
    #: The milliseconds of each step.
    ms: dict[str, int]
    #: The model's compute time within the last step.
    computed_ms: int
    #: Whether the new plan computes the same bits as the old one.
    exact: bool
    #: Why it does not.
    inexact: NotRequired[str]
    #: True if nothing was lost, and the job chose to move.
    move: NotRequired[bool]
    #: The strategies before and after, if they differ.
    strategies: NotRequired[list[str]]


class LoadingStep(TypedDict):
    """What one site is doing with a job's weights."""

    site: str
    #: Such as "hashing", "verifying", "receiving" or "loading".
    step: str
    done_bytes: int
    total_bytes: int
    #: The time that a transfer still needs, if its rate is known.
    left_s: NotRequired[float]


class SurvivalReport(TypedDict, total=False):
    """What the worst loss of one site would cost a job. Only the job's owner knows more than the `line`."""

    #: The summary in words.
    line: str
    #: The single site whose loss would pause the job's recent texts longest. With a goal, `line` is about the goal.
    site: str
    #: That pause. None if the job would wait for that site to return.
    pause_s: float | None
    #: The bytes of spare copies that are still to be made.
    spare_bytes: int
    #: The share of the spare copies that is in place.
    spare_share: float
    #: The constraint `survive`; empty without one.
    goal: str
    #: Whether the job meets that goal now; None without one.
    goal_met: bool | None


class GenerationDict(TypedDict):
    """The result of `Generation.to_dict`. `Generation` explains the keys."""

    text: str
    token_ids: list[int]
    finish_reason: str
    timings: Timings
    prompt_tokens: int
    seed: int
    full_context: int
    logprobs: list[list[tuple[str, float]]]
    prompt_logprobs: list[list[tuple[str, float]]]


class CrashFallback(TypedDict):
    """The `suspect` that a job does without because its workers kept crashing, and the `cause` of the crash."""

    suspect: str
    cause: str


class WorkerReport(TypedDict):
    """A worker that a job's plan has."""

    #: `site/device`.
    device: str
    #: Its first layer and the one after its last, numbered as in the plan.
    start: int
    end: int
    #: What its site reports: "loading", "ready", "idle" or "ending". Otherwise "absent", "offline" or "unknown".
    state: str


class RevisionReport(TypedDict):
    """A revision of a service, which a job serves or has served."""

    #: The name of the service, and an id that tells it from any other service that has had the name.
    name: str
    service: str
    number: int
    #: Tells two revisions of one number apart, as two sides of a partition may make.
    id: str
    #: "trial" or "awaited" while it loads, of which only the second makes requests wait; "current"; or "replaced".
    standing: str
    #: What its update still waits for; empty once that is complete. Of an update in place only its owner tells.
    pending: str
    #: If it has undone an update in place: why. Only the job's owner tells.
    failure: str


class UpdatePreview(TypedDict):
    """What a submission under a name does, or would do."""

    name: str
    #: "create", "unchanged", "in place", or how a new job gets its memory: "beside", "by ring" or with a "pause".
    action: str
    #: The number of the revision that it leads to.
    revision: int
    #: Each change in words, and what it widens of privacy and users.
    changes: list[str]
    widens: list[str]
    #: The sites of the plan, the memory that it loads, and the plan's price. Unknown ones are empty or 0.
    sites: list[str]
    loaded_bytes: int
    price_per_hour: float
    #: The predicted time for which requests would wait.
    pause_s: float


class RingReport(TypedDict):
    """A ring of a job."""

    id: str
    #: "ready", "loading", "moving", "recovering", "missing" or "asleep"; "unknown" while the job's owner is lost.
    state: str
    #: The reason for that state, or empty.
    why: str
    #: In the order of the ring. A missing ring has those of its last plan.
    workers: list[WorkerReport]
    #: Whether the job has it only while its load lasts.
    follows_load: bool


class StandbyReport(TypedDict):
    """A standby, a mirror or a prefiller of a job."""

    #: The id of its ring.
    ring: str
    #: "ready", "loading" or "missing"; "unknown" while the job's owner is lost.
    state: str
    #: Why it is missing, or empty.
    why: str
    #: None if no device was found for it.
    worker: WorkerReport | None
    #: Whether it is a mirror or a prefiller, which nobody has asked for.
    automatic: bool
    #: Whether it is a prefiller, which takes nothing over.
    prefills: bool


class ShortfallReport(TypedDict):
    """Something that a job lacks."""

    #: "ring", "standby", "goal" or "owner".
    cause: str
    #: What the job lacks and why, as a sentence without its subject.
    found: str


class JobStatusDict(TypedDict):
    """The result of `JobStatus.to_dict`. `JobStatus` explains the keys."""

    id: str
    model: str
    state: str
    owner: str
    epoch: int
    loaded_bytes: int
    total_bytes: int
    error: str
    error_code: str
    plan: PlanDict | None
    shared: bool
    verifying: bool
    submitter: str
    granted: tuple[str, ...]
    names: tuple[str, ...]
    recoveries: tuple[RecoveryReport, ...]
    waiting_for: str
    successors: tuple[str, ...]
    keep_alive_s: float
    workload: str
    report: dict[str, Any]
    standing_by: tuple[str, ...]
    progress: tuple[LoadingStep, ...]
    recovering_from: str
    sites: tuple[str, ...]
    adapters: tuple[str, ...]
    fallbacks: tuple[CrashFallback, ...]
    condition: str
    survival: SurvivalReport
    rings: tuple[RingReport, ...]
    standbys: tuple[StandbyReport, ...]
    shortfalls: tuple[ShortfallReport, ...]
    as_of: float | None
    revisions: tuple[RevisionReport, ...]
    service: str
    revision: int


class ServingFigures(_Load):
    """How busy and how fast a job is."""

    #: The share of its KV cache that is reserved.
    cache: float


class JobAdvice(TypedDict):
    """The `reason` why a job is not ready, and what to do `next`."""

    state: str
    reason: str
    next: str


class LeftOutPlace(TypedDict):
    """A site or a device that no plan of a job may use."""

    #: A site's name, or `site/device`.
    what: str
    #: The constraint that excludes it, or "memory" or "drained".
    constraint: str
    why: str


class JobDescription(TypedDict):
    """A job in detail: the result of `Mesh.describe`."""

    #: The input of `Plan.from_dict`, or None until the job has a plan.
    plan: PlanDict | None
    #: The strategy as submitted.
    strategy: str
    #: The constraints as submitted, without `draft` and `adapters`.
    constraints: dict[str, Any]
    #: True if its site withholds the model's weights.
    withheld: NotRequired[bool]
    serving: ServingFigures
    #: When the tokens were counted, in seconds of the owner's monotonic clock.
    at: float
    #: The last requests that have ended, the newest first.
    requests: list[RequestReport]
    #: The typical length of its recent requests, in tokens.
    positions: int
    #: None unless something is wrong.
    advice: JobAdvice | None
    #: If no submission holds the job: when it ends, unless a request comes.
    ends_in_s: NotRequired[float]
    #: If a device or a link is slow: which one, and what is done about it.
    slow: NotRequired[str]
    loaded_bytes: int
    total_bytes: int
    progress: list[LoadingStep]
    left_out: list[LeftOutPlace]
    recoveries: list[RecoveryReport]
    survival: SurvivalReport | None


class Opinion(TypedDict):
    """What one device found when it recomputed a stage's sample."""

    #: The `site/device` that recomputed it.
    by: str
    #: Whether the `distance` between the two results exceeds the `tolerance`.
    differs: bool
    distance: float
    tolerance: float


class StageVerdict(TypedDict):
    """Whether a stage computes what it should: an item of `Job.verify`."""

    ring: str
    stage: int
    #: Its first layer, and the one after its last.
    layers: list[int]
    workers: list[str]
    verdict: Literal["agrees", "differs", "unverified"]
    #: Why it is unverified.
    why: str
    opinions: list[Opinion]


class LogMessage(_From):
    """An item of `Mesh.logs`. `from` is the module that wrote it."""

    #: The time, in ISO 8601.
    at: str
    level: str
    site: str
    text: str
    job: NotRequired[str]
    epoch: NotRequired[int]
    request: NotRequired[str]
    #: The traceback of an exception.
    trace: NotRequired[str]


class Event(TypedDict):
    """An item of `Mesh.events`."""

    #: The time, in seconds since 1970.
    at: float
    #: The site or the model that it is about.
    who: str
    text: str
    #: Whether something went wrong.
    grave: bool
    job: NotRequired[str]
    recovery: NotRequired[RecoveryReport]
