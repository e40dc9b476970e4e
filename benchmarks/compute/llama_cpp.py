"""Compares the speed of our backends on one device with plain llama.cpp.

    python -m benchmarks.compute.llama_cpp [--model FILE.gguf] [--threads 1] [--format own] [--batch 1] [--rounds 3]
        [--llama-bin DIR] [--folder FOLDER] [--json]

`llama.cpp` is the same library in a bare loop over the same weights, with its own defaults. With `--llama-bin` it is
llama.cpp's own programs: `llama-batched-bench` for decode, `llama-bench` for prefill. With `--folder`, which has the
model in safetensors, PyTorch runs too, in the formats that it supports. The contenders alternate step by step, so that
other load on the machine affects all alike; medians count. A row has `what` ("decode" or "prefill"), `backend`,
`format`, `threads`, `batch`, `tokens_per_s`, and the `ratio` to llama.cpp.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from benchmarks.command import command
from benchmarks.compute import decode
from mesh.devices.bare_library import BareModel
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, BatchSlice
from mesh.worker.backends.ggml.files.slices import GGUFModel, cut
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.ggml.support import FORMATS

DEFAULT_MODEL = Path(__file__).resolve().parents[2] / ".models" / "SmolLM2-135M-Instruct.Q4_1.gguf"
#: Positions of each sequence before decoding begins, and tokens decoded in a round.
PROMPT, TOKENS = 16, 16
PREFILL = 512
CONTEXT = 1024
#: The formats that PyTorch runs: the dtype for each GGUF name.
PYTORCH = {"f32": "float32", "bf16": "bfloat16"}
PROGRAM_S = 300.0


class Contender(Protocol):
    """An implementation to measure. It runs batches of sequences of equal length."""

    def step(self, position: int, tokens: np.ndarray) -> np.ndarray:
        """Run `tokens` [sequences, count] from `position` on, and return the greedy next token of each sequence."""

    def close(self) -> None: ...


class Ours:
    """A contender that wraps one of our backends (`mesh.worker.backends.contract`)."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def step(self, position: int, tokens: np.ndarray) -> np.ndarray:
        """See Contender."""
        if position == 0:
            self._backend.drop_all()
        step = [BatchSlice(number, position, tokens.shape[1], 1) for number in range(len(tokens))]
        logits = self._backend.forward(step, tokens=tokens.reshape(-1).tolist()).logits
        assert logits is not None
        found: np.ndarray = logits.argmax(1)
        return found

    def close(self) -> None:
        """Close the backend."""
        self._backend.close()


class Programs:
    """Runs llama.cpp's own benchmark programs."""

    def __init__(self, folder: Path, path: Path, threads: int) -> None:
        self._folder = folder
        self._shared = ["-m", str(path), "-t", str(threads), "-ngl", "0"]

    def decode(self, batch: int) -> float:
        """The decode rate in tokens/s, summed over the batch."""
        tokens = ["-c", str(CONTEXT * batch), "-npp", str(PROMPT), "-ntg", str(TOKENS), "-npl", str(batch)]
        found: float = self._run("llama-batched-bench", *tokens, "--output-format", "jsonl")["speed_tg"]
        return found

    def prefill(self) -> float:
        """The prefill rate in tokens/s."""
        found: float = self._run("llama-bench", "-p", str(PREFILL), "-n", "0", "-r", "1", "-o", "jsonl")["avg_ts"]
        return found

    def _run(self, program: str, *arguments: str) -> dict[str, Any]:
        """Run a program, and return the last JSON document that it prints."""
        line = [str(self._folder / program), *self._shared, *arguments]
        done = subprocess.run(line, capture_output=True, text=True, timeout=PROGRAM_S, check=False)
        documents = [each for each in done.stdout.splitlines() if each.startswith("{")]
        if not documents:
            raise SystemExit(f"{program} printed no figures: {done.stderr.strip()[-300:]}")
        document: dict[str, Any] = json.loads(documents[-1])
        return document


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compute.llama_cpp", description=__doc__)
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL)
    parser.add_argument("--threads", type=int, action="append")
    formats = ["own", *FORMATS]
    parser.add_argument("--format", action="append", choices=formats, help="of the weights: the file's own and float32")
    parser.add_argument("--batch", type=int, action="append")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--llama-bin", type=Path, metavar="DIR", help="where llama.cpp's own programs lie")
    parser.add_argument("--folder", type=Path, metavar="FOLDER", help="the model in safetensors, for PyTorch")
    options = parser.parse_args()
    rows: list[dict[str, Any]] = []
    for name in options.format or ("own", "float32"):
        with tempfile.TemporaryDirectory() as folder:
            file = as_file(options.model, "" if name == "own" else name, Path(folder))
            for threads in options.threads or (1, 2):
                for row in _measured(file, threads, options):
                    rows.append(row)
                    if not options.json:
                        _tell(row)
    if options.json:
        print(json.dumps(rows))


def _tell(row: dict[str, Any]) -> None:
    where = f"{row['backend']:9} {row['format']:8} {row['threads']} threads, batch {row['batch']}"
    print(f"{row['what']:7} {where}: {row['tokens_per_s']:7.1f} tokens/s, ratio {row['ratio']:.2f}", flush=True)


def whole(path: Path, threads: int, batch: int) -> Assignment:
    """The assignment of one processor that holds all of a GGUF file."""
    settings = parts(path)[0].fields
    layers = settings[f"{settings['general.architecture']}.block_count"]
    shard: dict[str, Any] = {"rank": 0, "size": 1, "kv_heads": (0, 0), "columns": (0, 0), "vocabulary": (0, 0)}
    place: dict[str, Any] = {"stage": 0, "stages": 1, "start": 0, "end": layers, "device": "cpu", "threads": threads}
    memory: dict[str, Any] = {"memory_bytes": 0, "context": CONTEXT, "requests": batch}
    # The KV cache is float16, as in llama.cpp.
    return Assignment.of(job="", epoch=(1, ""), model=str(path), dtype="float16", **shard, **place, **memory)


def as_file(model: Path, format: str, folder: Path) -> Path:
    """Convert the model to `format`, and write it as a GGUF file that llama.cpp can load."""
    source = GGUFModel(parts(model), format)
    held = cut(source, whole(model, 1, 1))
    path = folder / f"{held.kind.lower()}.gguf"
    with path.open("wb") as file:
        for start in range(0, held.stream.size, 8 << 20):
            chunk = bytearray(min(8 << 20, held.stream.size - start))
            held.stream.read(start, memoryview(chunk))
            file.write(chunk)
    source.close()
    return path


def _measured(file: Path, threads: int, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    batches: Sequence[int] = options.batch or (1, 4, 8)
    most = max(batches)
    contenders: dict[str, Contender] = {"ggml": Ours(GgmlStage.load(whole(file, threads, most)))}
    programs = None if options.llama_bin is None else Programs(options.llama_bin, file, threads)
    if programs is None:
        contenders["llama.cpp"] = BareModel(file, threads, most, CONTEXT)
    if options.folder is not None and file.stem in PYTORCH:
        from mesh.worker.backends.pytorch.stage import StageModel

        contenders["pytorch"] = Ours(StageModel.load(decode.whole(str(options.folder), PYTORCH[file.stem], threads)))
    for what, batch in [*(("decode", batch) for batch in batches), ("prefill", 1)]:
        found: dict[str, list[float]] = {}
        for turn in range(options.rounds + 1):  # the first one warms up
            speeds = _decode(contenders, batch) if what == "decode" else _prefill(contenders)
            if programs is not None:
                speeds["llama.cpp"] = programs.decode(batch) if what == "decode" else programs.prefill()
            for name, speed in speeds.items():
                found.setdefault(name, []).extend([speed] if turn else [])
        medians = {name: statistics.median(speeds) for name, speeds in found.items()}
        for name, speed in medians.items():
            shared = {"what": what, "backend": name, "format": file.stem, "threads": threads, "batch": batch}
            yield {**shared, "tokens_per_s": speed, "ratio": speed / medians["llama.cpp"]}
    for contender in contenders.values():
        contender.close()


def _decode(contenders: Mapping[str, Contender], batch: int) -> dict[str, float]:
    """Each contender's decode rate in tokens/s, summed over the batch, from its median step."""
    prompt = np.arange(100, 100 + batch * PROMPT).reshape(batch, PROMPT)
    tokens = {name: contender.step(0, prompt) for name, contender in contenders.items()}
    steps_s: dict[str, list[float]] = {name: [] for name in contenders}
    for position in range(PROMPT, PROMPT + TOKENS):
        for name, contender in contenders.items():
            begun = time.perf_counter()
            tokens[name] = contender.step(position, tokens[name][:, None])
            steps_s[name].append(time.perf_counter() - begun)
    return {name: batch / statistics.median(each) for name, each in steps_s.items()}


def _prefill(contenders: Mapping[str, Contender]) -> dict[str, float]:
    found = {}
    for name, contender in contenders.items():
        begun = time.perf_counter()
        contender.step(0, np.arange(100, 100 + PREFILL)[None])
        found[name] = PREFILL / (time.perf_counter() - begun)
    return found


if __name__ == "__main__":
    command(main)
