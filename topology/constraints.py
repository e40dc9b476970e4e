"""The constraints that a user may set on a plan, parsed from a mapping (JSON, TOML, keyword arguments) and checked.

| key | value | meaning |
|---|---|---|
| `objective` | "latency", "throughput", "first_token", "cost", "balanced", "fewest_sites" | the figure to optimise; see `topology.search.rings.objective`. Default: as `min_latency` says |
| `min_latency` | "low", "medium", "high" | "low": least latency with any number of sites; "medium" (default): few sites, then the least time of a typical request; "high": throughput over many requests |
| `max_token_latency_ms` | number > 0 | no plan predicted slower than this a token |
| `max_first_token_ms` | number > 0 | no plan predicted to take longer for a prompt of 512 tokens |
| `min_tokens_per_s` | number > 0 | no plan with a lower predicted rate over many requests (`concurrency` of them, or as many as the KV caches hold) |
| `max_price_per_hour` | number > 0 | the prices of all devices and sites of the plan, standbys and replicas included |
| `sites`, `exclude_sites` | a name or a list of names | where the model may and may not run |
| `regions`, `exclude_regions` | a name or pattern, or a list: `eu-*` | the same by region; `*`, `?` and `[a-c]` as in a shell |
| `max_sites` | integer >= 1 | how many sites may take part |
| `vendors` | a name or a list of names | only devices of these vendors |
| `trusted_only` | true or false | only sites that are marked as trusted |
| `private` | true or false | token ids stay at the submitting site: it runs the first and the last stage |
| `trusted_sites` | a name or a list of names | the first and the last stage are at these sites, which see prompts and texts |
| `trusted_layers` | integer >= 1 | all stages with one of the first so many layers also run there (`trusted_sites`, or with `private` the submitting site) |
| `needs` | "matmul-throughput", "memory-bandwidth", "memory", "low-latency", "low-price" | only devices measured within a factor of two of the best; see `topology.network.needs` |
| `dtype` | "float32", "bfloat16", "float16", a list of these, or "auto" | what the model runs in instead of its own dtype. From a list each device uses the best one for it, and with "auto" the model's own dtype or a wider one; see `topology.search.dtypes` |
| `backend` | "pytorch", "ggml", "jax", or a list of these | what may compute: PyTorch, llama.cpp, JAX. Default: whatever is predicted better; see `topology.search.formats` |
| `formats` | "lossless", "float32", "bfloat16", "float16", "q8_0", or a list | in which llama.cpp may hold weights; "lossless" (default): as the file has them |
| `kv_cache` | "auto", "float16", "q8_0" | the format of llama.cpp's KV caches; "auto" (default): float16, and q8_0 where only that keeps the model on accelerators |
| `host_experts` | true or false | whether a GPU may keep experts in host memory where a mixture of experts does not fit; default true |
| `images` | true or false | whether the vision encoder of a model runs; default: if a plan with it is found; see `topology.search.vision` |
| `codes` | "lossless", or some of "bfloat16", "fp8", "int8", "int8-outliers" | the encodings that hidden states may travel in where bandwidth is the limit. Default: "int8-outliers" for quantised weights, else none; see `topology.network.encodings` |
| `context` | integer >= 1 | tokens to size KV caches for; default min(model's, 2048), and more where memory is free: see `topology.cache_size` |
| `concurrency` | integer >= 1 | requests of that context whose KV caches fit at once; default 1, and more in the same way |
| `survive` | "region", "site", "device" | the job goes on after the loss of any one of these, within its limits. The planner adds the cheapest means: spare copies, standbys, mirrors or further rings; see `topology.survival.rules` |
| `max_pause_s` | number > 0 | with `survive`: the longest predicted pause after such a loss, for a text of `context` tokens, or else of 2,048; default 20 |
| `standbys` | integer >= 0 | devices that hold a shard's weights beside the one that serves it. Default: none, unless `survive` needs some |
| `mirror` | true or false | standbys also follow what their stages compute, so that they take over with next to nothing to do; with `standbys`. Default: a job with long texts gets mirrors on idle devices, and false turns that off; see `topology.recovery.idle_mirrors` |
| `auto_mirror` | true or false | the field that `mirror` = false sets to false; default true |
| `replicas` | integer >= 1, or "auto" | rings of the model, over which requests are split; "auto": as many as help the objective. Default: one, unless `survive` needs more, and with objective "throughput" several on a mesh so large that one ring cannot keep it busy |
| `max_replicas` | integer >= 1 | the job gains rings up to this number while requests queue and devices are idle, and loses them with the load. Default: none, and 8 for a model that `mesh run` or a request has loaded |
| `prefiller` | true or false | a vacant device at another site may compute the first layers of long prompts, while the ring computes the others; default true; see `topology.prefillers` |
| `disk_cache` | true or false | the prefix cache has a tier on the sites' disks; default true |
| `spare_weights` | true or false | sites fetch in the background the layers that they would need after the loss of a site. Default: for a job over several sites, and where `survive` needs them; see `topology.weights.rules` |
| `rebalance` | true or false | a running job moves when another place has become clearly better; default true |
| `recovery_timeout` | number > 0 | seconds to wait for capacity when no plan is left after a loss, before the job fails; by default a served model waits until it is stopped |
| `adapters` | a name or a list of names | LoRA adapters that requests may choose: GGUF files or folders of peft. Their ids count from 0 in this order |
| `draft` | a model, "auto" or "off" | a small model of the same tokenizer that drafts tokens beside the first stage, or the file of a draft head. "auto" (default): the model's own draft head, or one that the owner finds and that is predicted to be faster, else only what the text repeats; "off": nothing |
| `priority` | integer from -100 to 100 | a job may displace those of lower priority where nothing fits otherwise; default 0 |
| `stages` | integer >= 1 | expert override: exactly so many pipeline stages |
| `shards` | integer >= 1, or a list, one a stage | expert override: exactly so many tensor-parallel shards |

The overrides are for tests and benchmarks. They force a plan that the planner would not choose, such as tensor
parallelism across a slow link. They are refused if they cannot be met.
"""  # noqa: E501 - a table row cannot be broken

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, Final, cast

from topology import checks
from topology.checks import Check, nearest
from topology.dictionaries import ConstraintsDict
from topology.errors import ConstraintError
from topology.model import DTYPE_BYTES, GGML, JAX, QUANTISED_CACHE

#: Values of `min_latency`, and the objective that each stands for.
LATENCIES: Final = {"low": "latency", "medium": "fewest_sites", "high": "throughput"}
#: Values of `objective`. Without one, a plan has few sites and the least time of a typical request.
OBJECTIVES: Final = ("latency", "throughput", "first_token", "cost", "balanced", "fewest_sites")
#: Values of `needs`; `topology.network.needs` says how each is measured.
NEEDS: Final = ("matmul-throughput", "memory-bandwidth", "memory", "low-latency", "low-price")
#: Values of `backend`.
PYTORCH: Final = "pytorch"
BACKENDS: Final = (PYTORCH, GGML, JAX)
#: Formats that weights can be converted to for llama.cpp, as in `mesh.worker.backends.ggml.support`. `LOSSLESS` keeps
#: the file's format.
FORMATS: Final = ("float32", "bfloat16", "float16", "q8_0")
LOSSLESS: Final = "lossless"
#: Values of `kv_cache`.
KV_CACHES: Final = ("auto", "float16", QUANTISED_CACHE)
#: The encoding of hidden states that quantised weights get on slow links.
DEFAULT_CODE: Final = "int8-outliers"
#: Lossy encodings of hidden states, most accurate first, with bytes per element. 128 elements share 4 further bytes.
CODES: Final = {"bfloat16": 2.0, DEFAULT_CODE: 1 + 4 / 128, "int8": 1 + 4 / 128, "fp8": 1 + 4 / 128}
#: Values of `survive`, the largest loss first.
REGION, SITE, DEVICE = LEVELS = ("region", "site", "device")
#: The default of `max_pause_s`.
DEFAULT_PAUSE_S: Final = 20.0
#: The constraints that state a job's goal.
GOAL_KEYS: Final = ("survive", "max_pause_s")
#: Bounds of `priority`.
PRIORITIES: Final = (-100, 100)

__all__ = ["CODES", "LATENCIES", "NEEDS", "OBJECTIVES", "Constraints", "nearest"]


@dataclass(frozen=True, slots=True)
class Constraints:
    """A user's validated requirements for a plan, such as allowed sites and latency limits.

    The module's table explains each field. None or empty means "not set".

    Raises:
        ConstraintError: A value is invalid, or two contradict each other.

    Example:
        from topology import Constraints

        constraints = Constraints(min_latency="low", regions=("eu-*",), context=8192)
    """

    min_latency: str = "medium"
    max_token_latency_ms: float | None = None
    sites: tuple[str, ...] = ()
    exclude_sites: tuple[str, ...] = ()
    regions: tuple[str, ...] = ()
    max_sites: int | None = None
    dtype: str | tuple[str, ...] | None = None
    context: int | None = None
    stages: int | None = None
    shards: int | tuple[int, ...] | None = None
    objective: str | None = None
    max_first_token_ms: float | None = None
    min_tokens_per_s: float | None = None
    max_price_per_hour: float | None = None
    exclude_regions: tuple[str, ...] = ()
    vendors: tuple[str, ...] = ()
    trusted_only: bool = False
    private: bool = False
    trusted_sites: tuple[str, ...] = ()
    trusted_layers: int | None = None
    needs: tuple[str, ...] = ()
    codes: tuple[str, ...] = ()
    concurrency: int | None = None
    standbys: int = 0
    mirror: bool = False
    replicas: int | str | None = None
    priority: int = 0
    draft: str = "auto"
    backend: str | tuple[str, ...] | None = None
    formats: str | tuple[str, ...] | None = None
    recovery_timeout: float | None = None
    rebalance: bool = True
    kv_cache: str = "auto"
    host_experts: bool = True
    images: bool | None = None
    auto_mirror: bool = True
    disk_cache: bool = True
    max_replicas: int | None = None
    adapters: tuple[str, ...] = ()
    spare_weights: bool | None = None
    survive: str | None = None
    max_pause_s: float = DEFAULT_PAUSE_S
    prefiller: bool = True

    def __post_init__(self) -> None:
        """Validate all fields, so that instances built in code obey the same rules as parsed ones.

        Raises ConstraintError.
        """
        for name, check in _CHECKS.items():
            object.__setattr__(self, name, check(name, getattr(self, name)))
        if self.standbys:  # such a job gets no automatic mirrors, so the field must not tell equal jobs apart
            object.__setattr__(self, "auto_mirror", True)
        if isinstance(self.shards, tuple) and self.stages is None:
            object.__setattr__(self, "stages", len(self.shards))
        if isinstance(self.shards, tuple) and len(self.shards) != self.stages:
            raise ConstraintError(
                f"shards lists {len(self.shards)} stages but stages is {self.stages}: make them agree"
            )
        for included, excluded, what in (("sites", "exclude_sites", "site"), ("regions", "exclude_regions", "region")):
            both = sorted(set(getattr(self, included)) & set(getattr(self, excluded)))
            if both:
                raise ConstraintError(
                    f"{what} {both[0]!r} is in both {included} and {excluded}: take it out of one of them"
                )
        if self.backends and GGML not in self.backends and self.formats is not None:
            raise ConstraintError(
                f"formats are those of llama.cpp, and backend is {self.backend!r}: leave one of them out"
            )
        if self.backends and GGML not in self.backends and self.kv_cache == QUANTISED_CACHE:
            raise ConstraintError(
                f"kv_cache={self.kv_cache} is llama.cpp's, and backend is {self.backend!r}: leave one of them out"
            )
        if LOSSLESS in self.codes and len(self.codes) > 1:
            raise ConstraintError("codes has lossless beside a lossy encoding: leave one of them out")
        if self.trusted_layers is not None and not self.pinned:
            raise ConstraintError("trusted_layers needs trusted_sites or private: set one of them")
        if self.objective is not None and self.min_latency not in ("medium", _latency_of(self.objective)):
            raise ConstraintError(
                f"objective {self.objective!r} and min_latency {self.min_latency!r} ask for different plans: "
                f"leave one of them out"
            )

    @classmethod
    def parse(cls, mapping: Mapping[str, Any] | Constraints | None) -> Constraints:
        """Build constraints from a mapping.

        Args:
            mapping: Values by the names of the fields. None stands for the defaults, and `Constraints` stay as they
                are.

        Returns:
            The checked constraints.

        Raises:
            ConstraintError: A key is unknown, or its value is invalid. The message names the key.
        """
        if mapping is None:
            return cls()
        if isinstance(mapping, Constraints):
            return mapping
        if not isinstance(mapping, Mapping):
            raise ConstraintError(f"constraints must be a mapping of names to values, not {type(mapping).__name__}")
        known = [f.name for f in fields(cls)]
        for key in mapping:
            if key not in known:
                raise ConstraintError(f"unknown constraint {key!r}: {nearest(str(key), known, 'known')}")
        if mapping.get("mirror") and not mapping.get("standbys"):
            raise ConstraintError("mirror is for standbys: say with standbys how many there are to be")
        if mapping.get("max_pause_s") is not None and mapping.get("survive") is None:
            raise ConstraintError(
                "max_pause_s is for survive: say with survive whether a region, site or device is lost"
            )
        given = {key: value for key, value in mapping.items() if value is not None}
        if given.get("mirror") is False:
            given.setdefault("auto_mirror", False)
        return cls(**given)

    def to_dict(self) -> ConstraintsDict:
        """The constraints as a JSON document, without those at their default: the inverse of `parse`.

        Returns:
            Plain values that `json.dumps` accepts.
        """
        document: dict[str, Any] = {}
        for f in fields(self):
            value = getattr(self, f.name)
            if value != f.default:
                document[f.name] = list(value) if isinstance(value, tuple) else value
        if not self.mirror and document.pop("auto_mirror", None) is False:
            document["mirror"] = False  # as users write it
        return cast(ConstraintsDict, document)

    @property
    def effective_objective(self) -> str:
        """The objective by which plans are ranked: one of `OBJECTIVES`. The default is called "fewest_sites" too."""
        return self.objective or LATENCIES[self.min_latency]

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends that the user allows; empty if the user did not restrict them."""
        return (self.backend,) if isinstance(self.backend, str) else self.backend or ()

    @property
    def lossy(self) -> bool:
        """Whether the user names lossy encodings for hidden states."""
        return bool(self.codes) and LOSSLESS not in self.codes

    @property
    def pinned(self) -> bool:
        """Whether the trust constraints restrict some stages to certain sites (`topology.placement`)."""
        return self.private or bool(self.trusted_sites)

    def without(self, name: str) -> Constraints:
        """Drop one of the constraints that pin stages to trusted sites.

        Args:
            name: "private" or "trusted_sites".

        Returns:
            A copy without it. `trusted_layers` is dropped too if neither of the two remains.
        """
        pinned = bool(self.trusted_sites) if name == "private" else self.private
        layers = self.trusted_layers if pinned else None
        if name == "private":
            return replace(self, private=False, trusted_layers=layers)
        return replace(self, trusted_sites=(), trusted_layers=layers)

    @property
    def without_goal(self) -> Constraints:
        """A copy without `survive` and `max_pause_s`."""
        return replace(self, survive=None, max_pause_s=DEFAULT_PAUSE_S) if self.survive else self

    @property
    def draft_model(self) -> str:
        """The name of the draft model that the user chose; empty for "auto" and "off"."""
        return "" if self.draft in ("auto", "off") else self.draft

    @property
    def requests(self) -> int:
        """How many requests have KV caches at the same time."""
        return self.concurrency or 1

    @property
    def forced(self) -> bool:
        """Whether the user fixed the number of pipeline stages (`stages`) or of shards per stage (`shards`)."""
        return self.stages is not None or self.shards is not None

    def width(self, stage: int) -> int | None:
        """Look up how many shards the user requires for a stage.

        Args:
            stage: The stage's index.

        Returns:
            The number of shards; None if the planner may choose.
        """
        return self.shards[stage] if isinstance(self.shards, tuple) else self.shards


def _latency_of(objective: str) -> str:
    return next((latency for latency, known in LATENCIES.items() if known == objective), "medium")


_CHECKS: Final[dict[str, Check]] = {
    "min_latency": checks.word(LATENCIES, optional=False),
    "max_token_latency_ms": checks.amount("milliseconds"),
    "sites": checks.texts,
    "exclude_sites": checks.texts,
    "regions": checks.texts,
    "max_sites": checks.count,
    "dtype": checks.one_or_some(DTYPE_BYTES, "auto"),
    "context": checks.count,
    "stages": checks.count,
    "shards": checks.widths,
    "objective": checks.word(OBJECTIVES),
    "max_first_token_ms": checks.amount("milliseconds"),
    "min_tokens_per_s": checks.amount("tokens a second"),
    "max_price_per_hour": checks.amount("currency units an hour"),
    "exclude_regions": checks.texts,
    "vendors": checks.texts,
    "trusted_only": checks.flag,
    "private": checks.flag,
    "trusted_sites": checks.texts,
    "trusted_layers": checks.count,
    "needs": checks.words(NEEDS),
    "codes": checks.words((*CODES, LOSSLESS)),
    "concurrency": checks.count,
    "standbys": checks.count_or_none,
    "mirror": checks.flag,
    "auto_mirror": checks.flag,
    "rebalance": checks.flag,
    "disk_cache": checks.flag,
    "prefiller": checks.flag,
    "replicas": checks.replicas,
    "max_replicas": checks.count,
    "priority": checks.between(*PRIORITIES),
    "draft": checks.text,
    "adapters": checks.texts_in_order,
    "backend": checks.one_or_some(BACKENDS),
    "formats": checks.one_or_some(FORMATS, LOSSLESS),
    "kv_cache": checks.word(KV_CACHES, optional=False),
    "host_experts": checks.flag,
    "images": lambda name, value: None if value is None else checks.flag(name, value),
    "spare_weights": lambda name, value: None if value is None else checks.flag(name, value),
    "recovery_timeout": checks.amount("seconds"),
    "survive": checks.word(LEVELS),
    "max_pause_s": lambda name, value: checks.amount("seconds")(name, value) or DEFAULT_PAUSE_S,
}
