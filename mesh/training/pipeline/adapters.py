"""The state of a pipeline's training: all adapters, their optimiser state, and how far the training is.

On disk it is an ordinary checkpoint (`mesh.training.checkpoint`). So a training can be resumed with other stages, and
also by sites that hold the whole model, or the other way round.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mesh.common.atomic_file import replacing
from mesh.training import checkpoint
from mesh.training.checkpoint import CheckpointState, Layout, Optimiser

#: The names of AdamW's two moments in torch.
MOMENTS: Final = ("exp_avg", "exp_avg_sq")
#: By an adapter's name, float32 [3, *shape]: its values and its two `MOMENTS`.
Adapters = dict[str, NDArray[np.float32]]


class Tally(NamedTuple):
    """How far a training is."""

    #: Seeds the order of the batches. It stays when the training is resumed.
    seed: int
    step: int = 0
    #: The optimiser's count of steps. It differs from `step` after sites have taken steps alone.
    updates: int = 0
    #: The batches taken, including those that were skipped.
    position: int = 0
    tokens: int = 0
    sent_bytes: int = 0
    #: The tokens of the present round so far, and the sum of its steps' losses, weighted by their tokens.
    round_tokens: int = 0
    round_loss: float = 0.0
    #: In hex. Tells two states of the same step apart, of which one was abandoned after a loss.
    lineage: str = ""

    @classmethod
    def read(cls, values: Any) -> Tally:
        """Parse a tally from the list of its fields. Raises TypeError or ValueError."""
        *counts, round_loss, lineage = values[: len(cls._fields)]
        seed, step, updates, position, tokens, sent_bytes, round_tokens = map(int, counts)
        hexadecimal = bytes.fromhex(lineage).hex()
        return cls(seed, step, updates, position, tokens, sent_bytes, round_tokens, float(round_loss), hexadecimal)


class PipelineState(NamedTuple):
    """All adapters of the model after the step that `tally` names."""

    tally: Tally
    adapters: Adapters


def check(adapters: Mapping[str, NDArray[Any]], layout: Layout) -> None:
    """Raise ValueError unless each of the arrays is an adapter of this layout with its moments."""
    for name, each in adapters.items():
        if name not in layout or each.shape != (3, *layout[name]) or each.dtype != np.float32:
            raise ValueError(f"{name!r:.200} is no adapter of this model")


def write(path: Path, layout: Layout, state: PipelineState, *, steps: int, learning_rate: float, user: str) -> None:
    """Write a checkpoint of a training with `steps` steps a round. Raises OSError."""
    tally, adapters = state
    parameters = np.concatenate([adapters[name][0].reshape(-1) for name in layout])
    tensors: dict[str, NDArray[Any]] = {}
    for number, name in enumerate(layout):
        tensors[f"{number}.step"] = np.array(tally.updates, np.float32)
        tensors |= {f"{number}.{key}": adapters[name][plane] for plane, key in enumerate(MOMENTS, 1)}
    about: checkpoint.CheckpointProgress = {
        "round": tally.step,
        "exchanges": steps,
        "lineage": tally.lineage,
        "usual": 0.0,
        "positions": {},
        "tokens": tally.tokens,
        "sent_bytes": tally.sent_bytes,
        "pipeline": list(tally),
    }
    optimiser = Optimiser(tensors, {"state": {}, "groups": [{"lr": learning_rate}]})
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    whole = CheckpointState(parameters, np.zeros_like(parameters), about, optimiser)
    with replacing(path) as file:
        checkpoint.write(file, layout, whole, user=user)


def read(path: Path, layout: Layout, *, steps: int, seed: int) -> PipelineState:
    """Read a checkpoint of any strategy, for a training with `steps` steps a round. Raises ValueError.

    `seed` is used if no pipeline wrote it.
    """
    state = checkpoint.read(path, layout)
    tensors = {} if state.optimiser is None else state.optimiser.tensors
    adapters, at = {}, 0
    try:
        for number, (name, shape) in enumerate(layout.items()):
            planes = adapters[name] = np.zeros((3, *shape), np.float32)
            planes[0] = state.parameters[at : (at := at + planes[0].size)].reshape(shape)
            for plane, key in enumerate(MOMENTS, 1):
                planes[plane] = tensors.get(f"{number}.{key}", 0.0)
        about = state.about
        if "pipeline" in about:
            tally = Tally.read(about["pipeline"])
        else:
            updates = max((int(each.max()) for name, each in tensors.items() if name.endswith(".step")), default=0)
            totals = about["tokens"], about["sent_bytes"]
            tally = Tally(seed, 0, updates, updates, *totals, lineage=bytes.fromhex(about["lineage"]).hex())
        # Rounds count, as with any strategy, also if a round had another number of steps.
        step = -(-about["round"] * steps // about.get("exchanges", 1))
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"not a checkpoint of this model: {type(error).__name__}: {error}") from None
    if not step % steps:
        tally = tally._replace(round_tokens=0, round_loss=0.0)
    return PipelineState(tally._replace(step=step), adapters)
