"""The features that the generated test combines. A new feature adds a row or a value to `AXES`.

The rule: a case is refused when it is planned, for a reason in `REFUSALS`, or all its answers are the whole model's.
"""

import math
from collections import namedtuple
from collections.abc import Callable, Mapping
from typing import NamedTuple


class Value(NamedTuple):
    """One value of an axis. `files.py` and `trial.py` act on the values that are more than constraints."""

    constraints: Mapping = {}
    #: Whether a `Trial` shows that the value took effect. The planner may leave a feature out, which covers nothing.
    took_effect: Callable = lambda trial: True
    #: The nats by which the value's rounding may move a log probability.
    noise: float = 0.0
    #: How often it is drawn, beside the axis' other values. Slow values are rare.
    weight: float = 1.0
    #: Whether the value can take effect in a `Case` at all.
    applies: Callable = lambda case: True


def _shape(*shards):
    return Value({"shards": list(shards)})


def _code(name, noise):
    def is_used(trial):
        return any(stage.code == name for stage in trial.plan.stages)

    return Value({"codes": name}, is_used, noise, applies=_may_hop)


def _may_hop(case):
    """Whether a stage may send to another site. By default a plan keeps to one site, which has two devices."""
    if case.shape in ("1,1", "tight"):
        return case.min_latency != "medium" and case.private == "no"
    return len(case.shards) > 1 or case.shape == "tighter"


def _without_ggml(case):
    return case.backend in ("pytorch", "jax")


def _by_ggml(case):
    return not _without_ggml(case)


def _suits_lavapipe(case):
    """The device check rightly refuses its experts, and its shards get batches that it computes wrongly. Its build
    of llama.cpp loads no adapters."""
    is_plain = max(case.shards) == 1 and case.shape != "tensor" and case.adapter == "none"
    return _by_ggml(case) and is_plain and case.family not in ("granitemoe", "gpt-oss", "deepseek2")


def _suits_group(case):
    """Adapters and images forbid shards, and the build for lavapipe cannot split a q8_0 cache."""
    is_plain = (case.adapter, case.images, case.kv_cache, case.private) == ("none", "none", "auto", "no")
    has_shape = case.shape in ("any", "2", "2,1", "1,2", "1,2,1") and case.spares != "replicas"
    return _by_ggml(case) and is_plain and has_shape and case.family in ("llama", "qwen2", "gemma3", "qwen35")


def _on_gpu(trial):
    return any(shard.kind == "vulkan" for shard in trial.plan.shards)


def _is_split(trial):
    return len(trial.plan.shards) > 1


_PLAIN, _USUAL = Value(), Value(weight=4)
_HEAD = Value(
    took_effect=lambda trial: trial.plan.model.head is not None and trial.count("drafted"),
    applies=lambda case: _by_ggml(case) and case.shards[-1] == 1,
)
_FAULT = Value(took_effect=lambda trial: trial.disturbed)
#: Some misses are right: other shards, other sites than the earlier job's, and the remote stages of a private job.
_FROM_DISK = Value(
    took_effect=lambda trial: trial.answers[0].timings.get("cached"), applies=lambda case: case.backend != "jax"
)

#: The first value of each axis is the simplest, towards which a failure shrinks.
AXES = {
    "family": {
        "llama": _PLAIN,
        "qwen2": _PLAIN,  # biases
        "gemma3": _PLAIN,  # a sliding window
        "granitemoe": _PLAIN,  # experts
        "gpt-oss": _PLAIN,  # all of these, and attention sinks
        "qwen35": _PLAIN,  # recurrent layers
        "deepseek2": _PLAIN,  # latent attention, and a shared expert
    },
    "embedding": {"untied": _PLAIN, "tied": _PLAIN},
    "weights": {"float32": Value(weight=2), "q4_0": Value(noise=0.3), "k-quants": Value(noise=0.3)},
    "file": {"whole": _PLAIN, "split": _PLAIN},
    "backend": {
        "ggml": Value({"backend": "ggml"}, weight=4),
        "auto": Value(weight=3),
        "pytorch": Value({"backend": "pytorch"}, weight=2),
        "jax": Value({"backend": "jax"}),
    },
    "device": {
        "cpu": Value({"sites": ["home", "near", "far"]}, weight=6),
        "vulkan": Value({}, _on_gpu, noise=0.1, applies=_suits_lavapipe),
        "group": Value(
            {"shards": [2]},
            lambda trial: any(stage.is_group for stage in trial.plan.stages),
            noise=0.1,
            applies=_suits_group,
        ),
    },
    "shape": {
        "any": _PLAIN,
        "1,1": _shape(1, 1),
        "1,1,1": _shape(1, 1, 1),
        "2": _shape(2),
        "3": _shape(3),
        "2,1": _shape(2, 1),
        "1,2": _shape(1, 2),
        "2,2": _shape(2, 2),
        "1,2,1": _shape(1, 2, 1),
        "tensor": Value({}, _is_split),  # the strategy "tensor_parallelism"
        "tight": Value({}, _is_split, weight=2),  # no device has the memory
        "tighter": Value({}, lambda trial: len(trial.plan.shards) > 2, weight=2),  # nor have two
    },
    "min_latency": {
        "medium": _PLAIN,
        "low": Value({"min_latency": "low"}, weight=2),
        "high": Value({"min_latency": "high"}),
    },
    "kv_cache": {"auto": Value(weight=2), "q8_0": Value({"kv_cache": "q8_0"}, noise=0.2)},
    "codes": {
        "auto": _USUAL,
        "bfloat16": _code("bfloat16", 0.1),
        "int8": _code("int8", 0.2),
        "int8-outliers": _code("int8-outliers", 0.2),
        "fp8": _code("fp8", 0.6),
    },
    "draft": {
        "off": Value({"draft": "off"}),
        "lookup": Value(took_effect=lambda trial: trial.count("drafted")),
        "model": Value(took_effect=lambda trial: trial.count("accepted")),
        "mtp": _HEAD._replace(weight=2),
        "eagle3": _HEAD,
        "dflash": _HEAD,
    },
    "adapter": {"none": _PLAIN, "lora": _PLAIN},
    "images": {"none": Value(weight=2), "causal": Value({"images": True}), "bidirectional": Value({"images": True})},
    "disk": {
        "off": Value({"disk_cache": False}),
        "empty": Value(weight=2),
        "filled": _FROM_DISK,  # by an earlier job of the same shape
        "resplit": _FROM_DISK,  # by an earlier job of another shape
    },
    "spares": {
        "none": Value(weight=2),
        "standby": Value({"standbys": 1}),
        "mirror": Value({"standbys": 1, "mirror": True}),
        "replicas": Value({"replicas": 2}),
        # The planner chooses the means: spare copies, or with `copies=none` standbys or a further ring.
        "goal": Value({"survive": "site"}, lambda trial: trial.has_met_goal),
    },
    "prefiller": {
        "off": Value({"prefiller": False}),
        "auto": Value(
            took_effect=lambda trial: trial.count("prefilled"),
            noise=0.02,
            applies=lambda case: (
                _by_ggml(case)
                and case.shards[0] == 1
                and (case.min_latency, case.private, case.images) == ("low", "no", "none")
            ),
        ),
    },
    # The sites' disks are apart, and only the owner has the file. What the others hold of it:
    "copies": {
        "cached": Value(weight=2),  # whatever earlier cases have left
        "none": Value({"spare_weights": False}),  # nothing, so each load and each recovery fetches
        "spare": Value({"spare_weights": True}, lambda trial: trial.has_spare_copies),  # complete before the fault
    },
    "private": {"no": Value(weight=2), "yes": Value({"private": True})},
    # The site with the best devices has no trust mark, and is the only one with a price.
    "trust": {"any": _USUAL, "only": Value({"trusted_only": True})},
    "price": {"any": _USUAL, "limit": Value({"max_price_per_hour": 1}), "least": Value({"objective": "cost"})},
    "asker": {"owner": _PLAIN, "member": _PLAIN, "laptop": _PLAIN, "http": _PLAIN},
    "beside": {"nothing": Value(weight=8), "task": Value(weight=2), "training": _PLAIN},
    "fault": {
        "none": _USUAL,
        "killed-worker": _FAULT._replace(weight=3),
        "killed-site": _FAULT,
        "killed-owner": _FAULT._replace(weight=0.5),
        "stopped-site": _FAULT,
        "drained-site": _FAULT,
        "slept-site": _FAULT._replace(weight=0.5),
        "restart": Value(weight=0.5),
        "update": _FAULT._replace(weight=0.5),  # a new job takes the name, and answers under way finish on the old
        "longer-context": Value(took_effect=lambda trial: trial.plans[-1].context > trial.plan.context),
    },
}


class Case(namedtuple("Case", [*AXES, "seed"], defaults=[*(next(iter(each)) for each in AXES.values()), 0])):
    """A value of each axis. The `seed` draws the prompts, and the site or worker that fails."""

    @classmethod
    def parse(cls, words):
        """Read what `str` wrote. Raises ValueError."""
        given = dict(word.partition("=")[::2] for word in words)
        seed = int(given.pop("seed", 0))
        for axis, name in given.items():
            if name not in AXES.get(axis, ()):
                raise ValueError(f"{axis}={name} is unknown: choose from {' '.join(AXES.get(axis, AXES))}")
        return cls(**given, seed=seed)

    def __str__(self):
        changed = (f"{axis}={name}" for axis, name in self.values if name != self._field_defaults[axis])
        return " ".join([*changed, f"seed={self.seed}"])

    @property
    def values(self):
        """Its `Value`s, by (axis, name)."""
        return {(axis, name): AXES[axis][name] for axis, name in zip(AXES, self, strict=False)}

    @property
    def constraints(self):
        return {key: each for value in self.values.values() for key, each in value.constraints.items()}

    @property
    def noise(self):
        """The nats by which its lossy values together may move a log probability. Recurrent states add errors up."""
        return math.hypot(*(value.noise for value in self.values.values())) * (2 if self.family == "qwen35" else 1)

    @property
    def shards(self):
        """The forced shards of each stage, or one device."""
        return AXES["shape"][self.shape].constraints.get("shards", [1])

    @property
    def avoids_rented(self):
        """Whether its constraints rule out the rented site, which leaves four CPU devices."""
        return self.trust == "only" or self.price == "limit"

    @property
    def exists(self):
        """Whether there is such a file."""
        if (self.family, self.embedding) == ("gpt-oss", "tied") or (self.family, self.images) == (
            "qwen35",
            "bidirectional",
        ):
            return False
        return self.draft != "mtp" or self.family in ("qwen35", "deepseek2")

    @property
    def refusals(self):
        """Patterns of the true reasons for which it may be refused."""
        return [reason for applies, reason in REFUSALS if applies(self)]


def _is_sharded(case):
    return max(case.shards) > 1


def _devices(case):
    """The most devices that a case's rings and standbys need."""
    ring = {"tensor": 2, "tight": 2, "tighter": 3}.get(case.shape, sum(case.shards))
    return ring + {"none": 0, "replicas": ring, "goal": 0}.get(case.spares, 1)


#: What may be refused, and a pattern that the refusal then has to contain.
REFUSALS = (
    (lambda case: _without_ggml(case) and case.family not in ("llama", "qwen2", "gemma3"), "llama.cpp"),
    (lambda case: case.backend == "jax" and (case.family == "gemma3" or _is_sharded(case)), "JAX"),
    (lambda case: case.adapter != "none" and (_without_ggml(case) or _is_sharded(case)), "adapter"),
    (lambda case: case.images != "none" and (_without_ggml(case) or _is_sharded(case)), "image"),
    (lambda case: case.kv_cache == "q8_0" and _without_ggml(case), "kv_cache"),
    (lambda case: case.spares == "replicas" and sum(case.shards) > 3, "replicas"),
    (lambda case: case.price == "least" and case.min_latency != "medium", "ask for different plans"),
    (lambda case: case.spares == "goal" and (case.private == "yes" or case.device != "cpu"), "survive=site"),
    (lambda case: case.spares == "goal" and _devices(case) > 1, "survive=site"),
    (lambda case: case.avoids_rented and _devices(case) > 4, "trusted_only|max_price_per_hour|replicas|standby"),
    (lambda case: case.private == "yes" and sum(case.shards[:1] + case.shards[1:][-1:]) > 2, "private"),
    (
        lambda case: (
            case.private == "yes" and case.spares != "none" and (sum(case.shards) > 1 or case.spares == "replicas")
        ),
        "private",
    ),
)
