"""Sets up the fine-tuning of a causal transformers model on text, either in full or with LoRA."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sized
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
from torch.nn.functional import pad
from torch.utils.data import DataLoader, IterableDataset

from mesh.common.user_text import extension
from mesh.errors import EMPTY_DATA, RequestError
from mesh.models.gguf_names import GGUF_GLOB
from mesh.processes.interpreter import pip_install
from mesh.processes.libraries import set_up_libraries
from mesh.training.learning.examples import example, read
from mesh.training.learning.labels import IGNORED, labelled
from mesh.training.options import TrainingOptions
from mesh.training.part import NO_GGUF, NO_TEXT

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

#: The default learning rates. peft's examples use the LoRA one, which would make a fully trained model forget.
WHOLE_RATE, LORA_RATE = 2e-5, 2e-4
BETAS: Final = (0.9, 0.95)
_PADDING: Final = {"input_ids": 0, "labels": IGNORED}

Row = dict[str, torch.Tensor]


def make(
    folder: str, texts: Iterable[Any], options: TrainingOptions, device: str = ""
) -> tuple[torch.nn.Module, Any, torch.optim.Optimizer]:
    """Load a model for fine-tuning on `texts`, and return it with its training batches and optimiser.

    Unlike `set_up`, it returns no held-out batches.
    """
    return set_up(folder, texts, options, device)[:3]


def set_up(
    folder: str, texts: Iterable[Any], options: TrainingOptions, device: str = ""
) -> tuple[torch.nn.Module, Any, torch.optim.Optimizer, Iterable[Any] | None]:
    """Load the model in `folder`. Returns it with training batches, an optimiser and held-out batches.

    An item of `texts` is anything that `mesh.training.learning.examples.example` accepts. Raises RequestError.
    """
    set_up_libraries()
    from transformers import AutoModelForCausalLM, AutoTokenizer

    path = Path(folder)
    if extension(path) == ".gguf" or (any(path.glob(GGUF_GLOB)) and not any(path.glob("*.safetensors"))):
        raise RequestError(NO_GGUF)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    batches, held_out = batches_of(texts, tokenizer, options)
    if options.lora:
        dtype = torch.float32 if device == "cpu" else "auto"  # few CPUs compute in bfloat16 at any speed
        module = with_lora(AutoModelForCausalLM.from_pretrained(folder, dtype=dtype), options.lora)
    else:  # in bfloat16 most updates would be too small to change a weight
        module = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    trained = [each for each in module.parameters() if each.requires_grad]
    rate = options.learning_rate or (LORA_RATE if options.lora else WHOLE_RATE)
    return module.train(), batches, torch.optim.AdamW(trained, lr=rate, betas=BETAS), held_out


def batches_of(
    texts: Iterable[Any], tokenizer: Any, options: TrainingOptions
) -> tuple[Iterable[Any], Iterable[Any] | None]:
    """Tokenise the texts into training batches and held-out batches. The latter are None unless `held_out` is set."""
    rows_of = partial(
        PackedRows, tokenizer=tokenizer, context=options.context, answers_only=options.loss == "assistant"
    )
    if not options.held_out:
        return rows_of(texts).batches(options.batch), None
    held: Any
    if isinstance(options.held_out, str):
        if not (examples := read(options.held_out)):
            raise RequestError(f"held_out: {options.held_out} is empty")
        batches, held = rows_of(texts).batches(options.batch), rows_of(examples).all()
    elif isinstance(texts, Sized):
        rows = (packed := rows_of(texts)).all()
        # Evenly spaced, because files are often sorted, and the same rows at every resume. A single row is trained on.
        count = min(max(1, round(options.held_out * len(rows))), len(rows) - 1)
        chosen = {(2 * at + 1) * len(rows) // (2 * count) for at in range(count)}
        held = [rows[at] for at in sorted(chosen)]
        batches = ShuffledBatches(
            [row for at, row in enumerate(rows) if at not in chosen], options.batch, packed.too_long
        )
    else:
        raise RequestError("held_out: a share needs a list of texts, not a stream: name a file instead")
    return batches, DataLoader(held, batch_size=options.batch)


def with_lora(model: PreTrainedModel, rank: int) -> torch.nn.Module:
    """Add a LoRA adapter to each linear layer and freeze the rest. Raises RequestError if peft is missing."""
    try:
        from peft import LoraConfig, get_peft_model
    except ImportError:
        raise RequestError(f"lora: peft is missing at this site: {pip_install('peft')}") from None
    config = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", task_type="CAUSAL_LM")
    adapted: torch.nn.Module = get_peft_model(model, config)
    return adapted


class PackedRows(IterableDataset[Row]):
    """A dataset that concatenates tokenised examples and cuts them into rows of `context` tokens.

    `texts` may be endless. With `answers_only`, the prompts of conversations and completions do not count for the loss.
    """

    def __init__(
        self, texts: Iterable[Any], tokenizer: PreTrainedTokenizerBase, context: int, *, answers_only: bool = True
    ) -> None:
        self._texts = texts
        self._tokenizer = tokenizer
        self._context = context
        self._answers_only = answers_only
        #: How many conversations and completions of the last pass had more tokens than a row.
        self.too_long = 0

    def batches(self, size: int) -> Iterable[Any]:
        """Batch the rows: reshuffled on each pass if `texts` is a collection, in order if it is a stream."""
        if not isinstance(self._texts, Sized):
            return DataLoader(self, batch_size=size)
        rows = self.all()
        return ShuffledBatches(rows, size, self.too_long)

    def __iter__(self) -> Iterator[Row]:
        return (_padded(row, self._context) for row in self._pieces())

    def all(self) -> list[Row]:
        """Return all packed rows of a finite dataset, the last one padded. Raises RequestError if there are none."""
        rows = list(self._pieces())
        if not rows:
            raise RequestError(NO_TEXT, reason=EMPTY_DATA)
        rows[-1] = _padded(rows[-1], len(rows[0]["input_ids"]))
        return rows

    def _pieces(self) -> Iterator[Row]:
        """Yield the packed rows, of which the last may be shorter. Skips rows in which no token counts for the loss."""
        ids: list[int] = []
        labels: list[int] = []
        self.too_long = 0
        for number, text in enumerate(self._texts, 1):
            if found := example(text, f"example {number}"):
                more_ids, more_labels = labelled(found, self._tokenizer, answers_only=self._answers_only)
                self.too_long += len(more_ids) > self._context and not isinstance(found, str)
                ids += more_ids
                labels += more_labels
            whole = len(ids) // self._context * self._context
            for at in range(0, whole, self._context):
                yield from _row(ids[at : at + self._context], labels[at : at + self._context])
            del ids[:whole], labels[:whole]
        yield from _row(ids, labels)


def _row(ids: list[int], labels: list[int]) -> Iterator[Row]:
    if any(label != IGNORED for label in labels[1:]):  # nothing predicts the first token
        row = torch.tensor(ids)
        yield {"input_ids": row, "labels": row if labels == ids else torch.tensor(labels)}


def _padded(row: Row, length: int) -> Row:
    """Fill a row up to a length. No token attends to those behind it, so the padding needs no mask."""
    return {key: pad(row[key], (0, length - len(row[key])), value=value) for key, value in _PADDING.items()}


class ShuffledBatches(DataLoader[Row]):
    """Batches of all rows, in a new order on each pass. `too_long` counts the examples that no row holds."""

    def __init__(self, rows: list[Row], size: int, too_long: int) -> None:
        super().__init__(rows, batch_size=min(size, len(rows)), shuffle=True)  # type: ignore[arg-type]
        self.too_long = too_long


def unlearnt(batches: Iterable[Any], options: TrainingOptions, site: str) -> list[str]:
    """Say what the options cut off a site's texts. Empty for a stream, and for the batches of a user's program."""
    if not isinstance(batches, ShuffledBatches):
        return []
    lines = []
    if batches.too_long:
        lines.append(
            f"{site}: {batches.too_long} examples have more than {options.context} tokens, and are learnt in pieces: "
            f"raise context"
        )
    if (steps := options.rounds * options.steps) < len(batches):
        lines.append(f"{site}: its data makes {len(batches)} batches, and the rounds have only {steps} steps")
    return lines
