"""Splits a tiny model into stages or shards, and decodes greedily by calling the general model code directly."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from mesh.errors import ModelError
from mesh.protocol.assignment import Assignment, weight_bytes
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.backends.pytorch.transformers_model import NativeModel
from mesh.worker.loader.source import open_model
from topology.cost.heads import kv_span
from topology.model import ModelSpec

LAYOUTS = ("whole", "stages", "shards", "unequal")
#: A collective of a tiny model takes milliseconds: longer means that a shard failed.
_TIMEOUT_S = 10.0
#: How many streams decode together where operators are counted.
STREAMS = 16


def tokens_of(
    folder: Path, spec: ModelSpec, layout: str, prompt: list[int], count: int
) -> tuple[list[int], torch.Tensor]:
    """The greedy tokens after a prompt that is prefilled in two chunks, and the logits after the prompt.

    A longer sequence is batched with it where the model allows. Raises ModelError if the layout is refused.
    """
    stages = [[_load(a, spec) for a in stage] for stage in assignments(folder, spec, layout)]
    sequences = [[[model.open(64), model.open(64)] for model in stage] for stage in stages]
    for own, other in (pair for stage in sequences for pair in stage):
        own.prompt = other.prompt = len(prompt)
    found: list[int] = []
    position, rest = 0, [prompt[: len(prompt) // 2], prompt[len(prompt) // 2 :]]
    after, ahead = torch.empty(0), 5
    with torch.inference_mode():
        _turn(stages, sequences, [BatchSlice(1, 0, ahead)], [[7] * ahead])
        while len(found) < count:
            tokens = rest.pop(0) if rest else found[-1:]
            parts = [BatchSlice(number, position + number * ahead, len(tokens), int(not rest)) for number in (0, 1)]
            logits = _turn(stages, sequences, parts, [tokens, [token // 2 for token in tokens]])[0]
            position += len(tokens)
            if not rest:
                after = after if found else logits[-1]
                found.append(int(logits[-1].argmax()))
    if not all(own.nbytes for own, _ in sequences[0]):
        raise AssertionError("keeps nothing of a sequence")
    return found, after


class OperatorCount(TorchDispatchMode):
    """Counts the operators that torch dispatches within its block, views included."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.count = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += 1
        return func(*args, **(kwargs or {}))


def batch_cost(folder: Path, spec: ModelSpec) -> tuple[float, float]:
    """The operator count of a decode step with `STREAMS` streams of different lengths, relative to one stream.

    The second value is the maximum difference between batched and unbatched logits, relative to the largest logit.
    """
    ((a,),) = assignments(folder, spec, "whole")
    stage = StageModel.load(a, general=True)
    for number in range(STREAMS):
        stage.forward(
            [BatchSlice(number, 0, 2 + number)], tokens=[3 + number + 2 * place for place in range(2 + number)]
        )
    parts = [BatchSlice(number, 2 + number, 1, 1) for number in range(STREAMS)]
    alone, one = [], OperatorCount()
    for part in parts:
        with one if part is parts[-1] else nullcontext():  # counting is slow
            alone.append(torch.from_numpy(stage.forward([part], tokens=[5 + part.seq_id]).logits))
    with OperatorCount() as many:
        together = torch.from_numpy(stage.forward(parts, tokens=[5 + part.seq_id for part in parts]).logits)
    return many.count / one.count, float((together - torch.cat(alone)).abs().max() / together.abs().max())


def _turn(stages: Any, sequences: Any, parts: list[BatchSlice], tokens: list[list[int]]) -> dict[int, torch.Tensor]:
    """Run the slices through all stages, and return the last stage's output by sequence id."""
    found: dict[int, torch.Tensor] = {}
    for indices in stages[0][0].batching.passes(parts):
        chosen = [parts[index] for index in indices]
        states: torch.Tensor = stages[0][0].embed([token for index in indices for token in tokens[index]])
        for stage, held in zip(stages, sequences, strict=True):
            states = _step(stage, [[pair[part.seq_id] for part in chosen] for pair in held], states, chosen)
        found.update(zip((part.seq_id for part in chosen), states.chunk(len(chosen)), strict=True))
    return found


def _load(a: Assignment, spec: ModelSpec) -> NativeModel:
    model = NativeModel(open_model(a.model), a)
    with torch.inference_mode():
        model.load(lambda done, total: None)
    counted = weight_bytes(spec, a)
    if model.nbytes > counted:
        raise AssertionError(f"holds {model.nbytes} bytes of weights, {counted} were planned")
    return model


def _step(stage: list[NativeModel], held: list[Any], x: torch.Tensor, parts: list[BatchSlice]) -> Any:
    """One pass of a stage: hidden states, or the wanted logits. `held` are each shard's sequences."""
    pairs = [pair for sequences in held for pair in zip(sequences, parts, strict=True)]
    for sequence, part in pairs:
        sequence.cut(part.position)
    if len(stage) == 1:
        found = stage[0].run(x, parts, held[0], None)
    else:
        shards = list(_together(stage, held, x, parts))
        found = torch.cat(shards, 1) if parts[0].num_logits else shards[0]
    for sequence, part in pairs:
        sequence.filled = part.position + part.num_tokens
    return found


def _together(stage: list[NativeModel], held: list[Any], x: torch.Tensor, parts: list[BatchSlice]) -> Iterator[Any]:
    """Run a stage's shards in threads that synchronise at each all-reduce, and yield their outputs."""
    barrier, slots = threading.Barrier(len(stage), timeout=_TIMEOUT_S), [x] * len(stage)
    results: list[Any] = [None] * len(stage)

    def run(rank: int) -> None:
        shapes = []

        def all_reduce(tensor: torch.Tensor) -> None:
            shapes.append(tensor.shape)
            slots[rank] = tensor.clone()
            barrier.wait()
            total = torch.stack(slots).sum(0)
            barrier.wait()
            tensor.copy_(total)

        try:
            with torch.inference_mode():
                results[rank] = stage[rank].run(x.clone(), parts, held[rank], all_reduce)
            if shapes != [x.shape] * stage[rank].sums:  # a failing shard has to join the remaining all-reduces
                raise AssertionError(f"{len(shapes)} sums instead of {stage[rank].sums}")
        except Exception as error:
            results[rank] = error
            barrier.abort()

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(len(stage))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for each in results:
        if isinstance(each, Exception) and not isinstance(each, threading.BrokenBarrierError):
            raise each
    yield from results


def assignments(folder: Path, spec: ModelSpec, layout: str) -> list[list[Assignment]]:
    """The layout's assignments, by stage and rank. Raises ModelError if the planner would make no such plan."""
    whole = Assignment.of(
        job="", epoch=(1, ""), model=str(folder), dtype="float32", device="cpu", threads=1, memory_bytes=0, context=64,
        stage=0, stages=1, start=0, end=spec.layers, rank=0, size=1, kv_heads=(0, spec.kv_heads),
        columns=(0, spec.intermediate), vocabulary=(0, spec.vocab), requests=STREAMS,
    )  # fmt: skip
    if layout == "whole":
        return [[whole]]
    if layout == "stages":
        if spec.layers == 1:
            raise ModelError("cannot be cut between its layers")
        middle = spec.layers // 2
        first = Assignment.of(**{**whole.to_dict(), "stages": 2, "end": middle, "vocabulary": (0, 0)})
        return [[first], [Assignment.of(**{**whole.to_dict(), "stages": 2, "stage": 1, "start": middle})]]
    if spec.heads == 1:
        raise ModelError("its layers are not cut")
    part = 2 if layout == "shards" else 4
    heads, columns, rows = (each // part for each in (spec.heads, spec.intermediate, spec.vocab))
    spans = [
        ((0, heads), (0, columns), (0, rows)),
        ((heads, spec.heads), (columns, spec.intermediate), (rows, spec.vocab)),
    ]
    group = spec.heads // spec.kv_heads
    shards = [
        {"rank": rank, "size": 2, "heads": q, "kv_heads": kv_span(q, group), "columns": c, "vocabulary": v}
        for rank, (q, c, v) in enumerate(spans)
    ]
    return [[Assignment.of(**{**whole.to_dict(), **shard}) for shard in shards]]
