"""The types of the dictionaries that the clients return.

They are plain dictionaries, parsed from a peer's JSON. The types describe a peer of this release: an earlier one may
send fewer keys, and a later one more.
"""

# Annotations are not postponed here, because `NotRequired` within a string has no effect at run time.
from typing import Any, Literal, NotRequired

# Before Python 3.12 pydantic refuses the one of `typing`, so a FastAPI route could not return a `Generation`.
from typing_extensions import TypedDict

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
    """Something that is wrong with a site, a pair of sites or an address."""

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


class SiteModels(TypedDict):
    """The models on the disk of one site."""

    site: str
    models: list[HeldModel]
    #: The `used_bytes` and `limit_bytes` of its weight cache.
    cache: dict[str, int]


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
    #: In a cluster: the name of the `cluster`, whether the peer has its `authority`, and the `trusted` sites.
    identity: NotRequired[dict[str, Any]]
    members: list[Member]
    #: Each `site` with its `state`, its `devices`, and the `path` to it with its `rtt_ms`.
    sites: list[dict[str, Any]]
    #: The `site` and `address` of lost sites that are no longer among the members.
    absent: list[dict[str, str]]
    #: Each `address` that the peer tries to join in vain, with the `reason`.
    unanswered: list[dict[str, str]]
    #: Each `site` or `address` whose release cannot work with the peer's, with the `reason`.
    incompatible: list[dict[str, str]]
    problems: list[Problem]
    #: The peer's own devices, with the fields of `topology.Device`.
    devices: list[dict[str, Any]]
    #: The `name` and `root` of the peer's own models, and for administrators their `path`.
    models: list[dict[str, Any]]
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


class RecoveryReport(TypedDict):
    """What a job did after one failure."""

    #: The epoch that the recovery began.
    epoch: int
    #: What has failed, in words.
    failed: str
    lost: list[str]
    #: `how` the failure was detected, and `by` whom.
    noticed: dict[str, str]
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
    site: str
    #: None if the job would wait for that site to return.
    pause_s: float | None
    #: The bytes of spare copies that are still to be made.
    spare_bytes: int
    #: The share of the spare copies that is in place.
    spare_share: float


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
    plan: dict[str, Any] | None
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
    fallbacks: tuple[dict[str, str], ...]
    condition: str
    survival: SurvivalReport


class ServingFigures(_Load):
    """How busy and how fast a job is."""

    #: The share of its KV cache that is reserved.
    cache: float


class JobDescription(TypedDict):
    """A job in detail: the result of `Mesh.describe`."""

    #: The input of `Plan.from_dict`, or None until the job has a plan.
    plan: dict[str, Any] | None
    #: The strategy as submitted.
    strategy: str
    #: The constraints as submitted, without `draft`, `adapters` and `spare_weights`.
    constraints: dict[str, Any]
    serving: ServingFigures
    #: When the tokens were counted, in seconds of the owner's monotonic clock.
    at: float
    #: The token counts and `Timings` of the last requests, the newest first.
    requests: list[dict[str, Any]]
    #: The typical length of its recent requests, in tokens.
    positions: int
    #: If something is wrong: the job's `state`, the `reason`, and what to do `next`.
    advice: dict[str, str] | None
    #: If no submission holds the job: when it ends, unless a request comes.
    ends_in_s: NotRequired[float]
    #: If a device or a link is slow: which one, and what is done about it.
    slow: NotRequired[str]
    loaded_bytes: int
    total_bytes: int
    progress: list[LoadingStep]
    #: `what` site or device no plan may use, by which `constraint`, and `why`.
    left_out: list[dict[str, str]]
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
