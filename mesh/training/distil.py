"""Distils a target model's outputs into its draft model: `python -m mesh.training.distil FOLDER`.

The file `lesson` in the folder has the draft model's path and recent completions of the target model. The draft model
is fine-tuned on them, on the CPU and at low priority. The newest completions are held out to measure the acceptance
rate. The result is written to `model`, with the tokenizer's files. One line of JSON is printed: {"before": SHARE,
"after": SHARE}, or {"error": LINE}.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psutil
import torch
from torch.utils.data import DataLoader

from mesh.common.codec import decode
from mesh.errors import RequestError, WorkerError
from mesh.models.gguf_names import GGUF_GLOB
from mesh.processes.libraries import set_up_libraries
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.text import BETAS
from mesh.worker.blame import describe
from topology.units import format_bytes

if TYPE_CHECKING:
    from transformers import PreTrainedModel

#: The fraction of completions, the newest ones, that is held out.
HELD_OUT: Final = 0.2
#: Passes over the data, batch size and learning rate. More passes overfit.
PASSES, BATCH, RATE = 2, 8, 1e-4
#: Memory per parameter: weight, gradient and two moments in float32, plus half as much for everything else.
TRAINING_BYTES: Final = 24
#: Labels of this value do not count, as in transformers.
IGNORED: Final = -100
_NICE: Final = 19

Row = dict[str, torch.Tensor]


class Acceptance(NamedTuple):
    """The draft model's acceptance rate on held-out tokens, given a correct prefix, before and after distillation."""

    before: float
    after: float


def distil(draft: Path, answers: Sequence[tuple[Sequence[int], int]], target: Path, rate: float = RATE) -> Acceptance:
    """Fine-tune the draft model at `draft` and write the result to `target`.

    `answers` are pairs of token ids and the index where the completion begins, oldest first. Raises RequestError if
    there is too little memory.
    """
    set_up_libraries()
    from transformers import AutoConfig, AutoModelForCausalLM

    dtype = AutoConfig.from_pretrained(draft).dtype
    needed = TRAINING_BYTES * sum(file.stat().st_size for file in draft.glob("*.safetensors")) // dtype.itemsize
    if needed > psutil.virtual_memory().available:
        raise RequestError(f"{draft.name} needs {format_bytes(needed)} of memory to learn")
    model = AutoModelForCausalLM.from_pretrained(draft, dtype=torch.float32)
    rows = [_row(tokens, began) for tokens, began in answers]
    known = len(rows) - max(1, round(HELD_OUT * len(rows)))
    before = acceptance(model, rows[known:])
    batches: Any = DataLoader(rows[:known], BATCH, shuffle=True, collate_fn=_padded)  # type: ignore[arg-type]
    optimiser = torch.optim.AdamW(model.parameters(), lr=rate, betas=BETAS)
    learner = TorchLearner(model, batches, optimiser, device="cpu", clip=1.0, name=draft.name)
    for _ in range(PASSES * len(batches)):
        learner.learn(alone=True)
    after = acceptance(model, rows[known:])
    others = shutil.ignore_patterns("*.safetensors*", "*.bin*", GGUF_GLOB)
    shutil.copytree(draft, target, ignore=others, dirs_exist_ok=True)  # an earlier attempt may have been interrupted
    model.to(dtype).save_pretrained(target)
    return Acceptance(before, after)


def acceptance(model: PreTrainedModel, rows: Sequence[Row]) -> float:
    """Return the fraction of labelled tokens that the model predicts as its top choice."""
    right = count = 0
    model.eval()
    with torch.no_grad():
        for row in rows:
            labels = row["labels"][1:]
            guesses = model(input_ids=row["input_ids"][None]).logits[0, :-1].argmax(-1)
            right += int((guesses == labels).sum())
            count += int((labels != IGNORED).sum())
    model.train()
    return right / max(1, count)


def _row(tokens: Sequence[int], began: int) -> Row:
    """Build a training row in which the prompt, the first `began` tokens, is masked out of the loss."""
    ids = torch.tensor(tokens)
    labels = ids.clone()
    labels[:began] = IGNORED
    return {"input_ids": ids, "labels": labels}


def _padded(rows: Sequence[Row]) -> Row:
    """Collate rows into a batch. They are padded on the right, where no token attends to the padding."""
    padding = {"input_ids": 0, "labels": IGNORED}
    return {
        name: torch.nn.utils.rnn.pad_sequence([row[name] for row in rows], batch_first=True, padding_value=value)
        for name, value in padding.items()
    }


def main(folder: Path) -> None:
    """Distil a draft model from the samples in the file `lesson` in `folder`, and print the result as JSON."""
    end_with_parent()
    os.nice(_NICE)
    lesson = folder / "lesson"
    said = decode(lesson.read_bytes())
    lesson.unlink()  # keep users' text on disk no longer than necessary

    def work() -> dict[str, float]:
        try:
            return distil(Path(said["draft"]), said["answers"], folder / "model")._asdict()
        except Exception as error:
            raise WorkerError(describe(error)) from None

    answer(work)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
