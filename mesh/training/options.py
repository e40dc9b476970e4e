"""The options of a training, which are the same at every site. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

from mesh.errors import RequestError
from mesh.training.arithmetic.codes import WIDTHS, length
from mesh.training.arithmetic.outer import MOMENTUM, RATE
from mesh.training.arithmetic.sparse import BITS, SparseCode

#: `data_parallel` averages the gradients of every step. With `diloco` sites take many local steps, then synchronise.
#: `streaming` is `diloco` that keeps training while it synchronises (Douillard et al., 2025, arXiv:2501.18512). With
#: `auto` the job's owner chooses among these three, once the sites have measured their step times. `sparse` is `diloco`
#: that sends only the largest changes (`mesh.training.arithmetic.sparse`).
_AUTOMATIC: Final = ("data_parallel", "diloco", "streaming")
#: For a model that no site holds: sites hold some layers each (`mesh.training.pipeline`).
PIPELINE: Final = "pipeline"
STRATEGIES: Final = ("auto", *_AUTOMATIC, "sparse", PIPELINE)
#: The default fraction of the parameters that `sparse` sends in a round.
DENSITY: Final = 0.08
#: The default `decay`, that of SparseLoCo's authors.
DECAY: Final = 0.95
#: The defaults of `streaming`: each round sends a third of the model, at 4 bits per value.
STREAMED: Final[Mapping[str, int]] = {"bits": 4, "fragments": 3}
#: With `auto`, marks an option that the user left unset, which gets the chosen strategy's default.
_OPEN: Final = 0
_DEFAULTS: Final[Mapping[str, Mapping[str, float]]] = {
    "auto": dict.fromkeys(STREAMED, _OPEN),
    "streaming": STREAMED,
    "data_parallel": {"steps": 1},
    "sparse": {"bits": BITS, "density": DENSITY},
}
#: The default `clip` when Isthmus makes the steps: that of transformers' Trainer. `noise` needs a bound too.
CLIP: Final = 1.0
#: The defaults of a single site, which has nothing to average or send: its rounds leave its steps as they are.
_ALONE: Final[Mapping[str, float]] = {"rate": 1.0, "momentum": 0.0, "bits": 32}
_LARGEST: Final = 1 << 40


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """The validated hyperparameters of a training."""

    rounds: int
    strategy: str = "diloco"
    #: A round ends when the fastest site has taken this many steps. The others take as many as they can meanwhile.
    steps: int = 100
    #: The outer optimiser's learning rate; `momentum` is its momentum.
    rate: float = RATE
    momentum: float = MOMENTUM
    #: Bits per value in transferred updates: 32, 8 or 4; with `sparse`, 2.
    bits: int = 32
    #: The model is split into this many fragments, and each round synchronises one.
    fragments: int = 1
    #: For the trimmed mean: how many of the highest and of the lowest values of each coordinate are dropped.
    trim: int = 0
    #: The max 2-norm of a step's gradient. With 0 nothing is clipped, not a site's oversized update either.
    clip: float = 0.0
    #: Above 0 this enables DP-SGD, with `clip` applied to each example (`mesh.training.learning.private`).
    noise: float = 0.0
    #: How long to wait for stragglers after the first site is done. 0 means half of the round's time, and at least
    #: `rounds.LEAST_TIMEOUT_S`.
    straggler_timeout_s: float = 0.0
    #: The interval between checkpoints.
    save_s: float = 60.0
    lora: int = 0
    batch: int = 8
    context: int = 512
    learning_rate: float = 0.0
    #: When fine-tuning a model, the tokens that count for the loss: "assistant" or "all".
    loss: str = "assistant"
    #: When fine-tuning a model, the validation data: a fraction of each site's data, or a file at each site.
    held_out: float | str = 0.0
    #: With `sparse`, the fraction of the parameters whose changes a site sends in a round.
    density: float = 1.0
    #: With `sparse`, the share of what a site has not sent that it keeps for the next round.
    decay: float = DECAY
    #: The max number of devices that train together at a site (`mesh.training.sharded`). 0 is all.
    devices: int = 0
    #: In a pipeline, the sequences of a batch that a stage computes at once.
    micro_batch: int = 1

    def __post_init__(self) -> None:
        """Validate the hyperparameters. Raises RequestError for a value out of bounds."""
        if self.strategy not in STRATEGIES:
            raise RequestError(f"strategy {self.strategy!r:.80} is unknown: it is one of {', '.join(STRATEGIES)}")
        if self.loss not in ("assistant", "all"):
            raise RequestError(f"loss={self.loss!r:.80}: the tokens that count are those of the assistant, or all")
        if not isinstance(self.held_out, str) and not (
            isinstance(self.held_out, _NUMBER) and 0 <= self.held_out <= 0.5
        ):
            raise RequestError(f"held_out={self.held_out!r:.80}: give a share from 0 to 0.5, or the path of a file")
        left = self._left_open
        if self.strategy == "sparse":
            for name, fixed in (("bits", BITS), ("fragments", 1), ("trim", 0)):
                if getattr(self, name) != fixed:
                    raise RequestError(f"{name} is not for the strategy sparse: leave it out, and set density")
        elif (self.density, self.decay) != (1, DECAY):
            raise RequestError("density and decay are for the strategy sparse: ask for that, or leave them out")
        elif self.bits not in WIDTHS and "bits" not in left:
            raise RequestError(f"bits={self.bits!r:.80}: numbers travel in {', '.join(map(str, WIDTHS))} bits")
        if self.strategy == "data_parallel" and self.fragments != 1:
            raise RequestError(
                "fragments are for diloco and streaming: data_parallel adds whole gradients, so leave them out"
            )
        for name, (kind, least, most) in _BOUNDS.items():
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, kind):
                raise RequestError(f"{name}={value!r:.80}: give a {'whole ' if kind is int else ''}number")
            if not (least <= value <= most and math.isfinite(value)) and name not in left:
                raise RequestError(f"{name}={value:g} is out of bounds: from {least:g} to {most:g}")

    @property
    def _left_open(self) -> list[str]:
        return [name for name in STREAMED if self.strategy == "auto" and getattr(self, name) == _OPEN]

    @property
    def exchanges(self) -> int:
        """The number of synchronisations per round: one per step with `data_parallel`, otherwise 1.

        So `rounds` and `steps` mean the same amount of training with any strategy. Workers count each exchange as a
        round.
        """
        return self.steps if self.strategy == "data_parallel" else 1

    @property
    def candidates(self) -> tuple[str, ...]:
        """The training strategies that are compatible with these options, for the strategy `auto` to choose from."""
        return tuple(name for name in _AUTOMATIC if name != "data_parallel" or self.fragments <= 1)

    def chosen(self, strategy: str) -> TrainingOptions:
        """Return these options with `auto` replaced by `strategy`, and that strategy's defaults filled in."""
        usual = self.parse({"rounds": self.rounds, "strategy": strategy})
        return replace(self, strategy=strategy, **{name: getattr(usual, name) for name in self._left_open})

    def agreed_bytes(self, parameters: int) -> int:
        """Return the serialised size of one round's update for a model with this many parameters."""
        if self.strategy == "sparse":
            return SparseCode(parameters, self.density).nbytes
        return length(self.bits, -(-parameters // self.fragments))

    def to_dict(self) -> dict[str, Any]:
        """Convert the options to a mapping of plain values, which `parse` reads back."""
        return asdict(self)

    @classmethod
    def parse(cls, said: Mapping[str, Any], *, tunes_model: bool = False, alone: bool = False) -> TrainingOptions:
        """Build and validate training options from a mapping of plain values. Raises RequestError.

        Some defaults depend on whether the training `tunes_model` by its name, and whether one site trains `alone`.
        """
        known = [field.name for field in fields(cls)]
        for name in said:
            if name not in known:
                raise RequestError(f"unknown option {name!r:.80}: known are {', '.join(known)}")
        if "rounds" not in said:
            raise RequestError("rounds is missing: say after how many rounds the training ends")
        words = {name: said[name] for name in ("strategy", "loss") if isinstance(said.get(name), str)}
        said = {**said, **{name: word.strip().lower().replace("-", "_") for name, word in words.items()}}
        strategy = said.get("strategy", "diloco")
        defaults = dict(_DEFAULTS.get(str(strategy), {}))
        if tunes_model or said.get("noise"):
            defaults["clip"] = CLIP
        if alone and strategy in ("auto", *_AUTOMATIC):
            defaults |= _ALONE
        return cls(**{**defaults, **said})


_NUMBER: Final[Any] = int | float
_BOUNDS: Final[dict[str, tuple[Any, float, float]]] = {
    "rounds": (int, 1, _LARGEST),
    "steps": (int, 1, 1_000_000),
    "rate": (_NUMBER, 0, 10),
    "momentum": (_NUMBER, 0, 0.9999),
    "fragments": (int, 1, 1024),
    "density": (_NUMBER, 0.0002, 1),
    "devices": (int, 0, 1024),
    "decay": (_NUMBER, 0, 1),
    "trim": (int, 0, 64),
    "clip": (_NUMBER, 0, 1e9),
    "noise": (_NUMBER, 0, 1e3),
    "straggler_timeout_s": (_NUMBER, 0, 86_400),
    "save_s": (_NUMBER, 0.1, 86_400),
    "lora": (int, 0, 4096),
    "batch": (int, 1, 1_000_000),
    "micro_batch": (int, 1, 1_000_000),
    "context": (int, 2, 1 << 24),
    "learning_rate": (_NUMBER, 0, 10),
}
