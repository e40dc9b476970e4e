"""Writes tiny models with a draft head (a multi-token-prediction layer), and drafts with llama.cpp's own server.

python -m benchmarks.families.tiny_heads     compares our drafts with the server's, for each architecture
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.families.architectures import cuts_of
from benchmarks.families.gguf_settings import LAYERS, settings_of
from benchmarks.families.tiny_gguf import random_values, write
from mesh.errors import MeshError
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import Backend, BatchSlice, head_of
from mesh.worker.backends.ggml.head_spec import ARCHITECTURES, cache_width_of
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.ring.frames import SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.head_drafter import UNMEASURED_DRAFTS, HeadDrafter
from mesh.worker.ring.sampling import sample

PROMPT: Final = [5, 17, 33, 60, 8, 91]
#: The tokens that are compared, and the drafts after each.
TOKENS, DRAFTS = 12, UNMEASURED_DRAFTS
#: Matrices whose results are added to the residual stream.
_OUTPUTS: Final = re.compile(r"\.(attn_output|ssm_out|ffn_down\w*)\.weight")
_SERVER: Final = """
import sys, xllamacpp
params = xllamacpp.CommonParams()
params.model.path, params.n_ctx, params.n_parallel, params.verbosity, params.warmup = sys.argv[1], 128, 1, 9, False
params.cpuparams.n_threads = params.cpuparams_batch.n_threads = 1
params.hostnames, params.port, params.flash_attn_type = ["127.0.0.1"], 0, 1
params.speculative.types = [xllamacpp.common_speculative_type.COMMON_SPECULATIVE_TYPE_DRAFT_{kind}]
params.n_ctx_checkpoints = 0  # they would split the prompt
params.speculative.draft.mparams.path = sys.argv[2]
params.speculative.draft.cpuparams.n_threads = params.speculative.draft.cpuparams_batch.n_threads = 1
params.speculative.draft.n_max, params.speculative.draft.p_min = {drafts}, 0.0
request = {{"prompt": {prompt}, "n_predict": {count}, "temperature": 0}}
print("text", xllamacpp.Server(params).handle_completions(request)["choices"][0]["text"])
"""


def write_with_head(
    architecture: str, path: Path, count: int = TOKENS, *, vocab: int = 97, noise: float | None = None
) -> list[int]:
    """Write a model with a head and a tokenizer, and return llama.cpp's `count` greedy tokens after `PROMPT`.

    Weights are random. With `noise` the head is often right instead: model and head both tend to the next token id, and
    their layers disturb that in proportion to `noise`.
    """
    by_layer = {
        key.removeprefix(f"{architecture}."): [*value, value[-1] or max(value)]
        for key, value in settings_of(architecture).items()
        if isinstance(value, list) and len(value) == LAYERS and not key.endswith("indexer.types")
    }
    changes: dict[str, Any] = {**by_layer, "block_count": LAYERS + 1, "nextn_predict_layers": 1}
    changes |= tokenizer_settings(vocab)

    if architecture == "deepseek4":
        changes["attention.compress_ratios"][-1] = 0

    def adjust(tensors: dict[str, np.ndarray]) -> None:
        _complete(architecture, tensors)
        if noise is not None:
            tensors |= {name: counting(name, values.shape, noise) for name, values in tensors.items()}

    return write(architecture, path, PROMPT, count, changes, adjust=adjust)[0]


def tokenizer_settings(vocab: int) -> dict[str, Any]:
    """The changes that give a tiny model a tokenizer."""
    own: dict[str, Any] = {"model": "gpt2", "tokens": list(map(_word, range(vocab))), "merges": ["t 1"]}
    own |= {"eos_token_id": 1, "bos_token_id": 1}
    return {"vocab_size": vocab, **{f"/tokenizer.ggml.{key}": value for key, value in own.items()}}


def _complete(architecture: str, tensors: dict[str, np.ndarray]) -> None:
    """Give the head the tensors that a converted model has, where llama.cpp makes others by itself."""
    layer, hidden = f"blk.{LAYERS}.", tensors["token_embd.weight"].shape[1]
    unwanted: tuple[str, ...] = (
        () if architecture == "glm4moe" else (f"{layer}nextn.embed_tokens", f"{layer}nextn.shared_head_head")
    )
    if architecture == "mimo2":
        unwanted += tuple(f"{layer}attn_{part}." for part in "qkv")
        for kind in ("weight", "bias"):
            fused = [tensors[f"{layer}attn_{part}.{kind}"] for part in "qkv"]
            tensors[f"{layer}attn_qkv.{kind}"] = np.concatenate(fused)
    if architecture == "deepseek4":
        for part, shape in (("eh_proj", (hidden, 2 * hidden)), ("enorm", (hidden,)), ("hnorm", (hidden,))):
            tensors[f"{layer}nextn.{part}.weight"] = random_values(f"{part}.weight", shape)
    for name in [name for name in tensors if name.startswith(unwanted)]:
        del tensors[name]


def _word(token: int) -> str:
    return ("t", "1")[token] if token < 2 else f"t{token - 2}"


def counting(name: str, shape: tuple[int, ...], noise: float) -> np.ndarray:
    """Values for a tensor of a model that tends to the next token id. Its layers disturb that by `noise`."""
    if name.endswith(("token_embd.weight", "embed_tokens.weight")):
        return 5 * random_values("token_embd.weight", shape)
    if name == "output.weight" or name.endswith("shared_head_head.weight"):
        return np.roll(random_values("token_embd.weight", shape), 1, axis=0)
    if name.endswith("eh_proj.weight"):  # passes the token's embedding on
        return np.eye(*shape, dtype=np.float32) + noise * random_values(name, shape)
    values: np.ndarray = random_values(name, shape) * np.float32(noise if _OUTPUTS.search(name) else 1)
    return values


def write_safetensors_with_head(family: str, folder: Path, *, noise: float | None = None) -> None:
    """Write a checkpoint of one of `HEAD_FAMILIES` as its makers do: with the head as a layer behind the last.

    `noise` is as for `write_with_head`.
    """
    from safetensors.numpy import load_file, save_file

    from benchmarks.families import tiny

    tiny.write(family, folder)
    tensors = load_file(folder / "model.safetensors")
    last, head = (f"model.layers.{layer}." for layer in (tiny.LAYERS - 1, tiny.LAYERS))
    vocab, hidden = tensors["lm_head.weight"].shape
    shapes = {head + name.removeprefix(last): each.shape for name, each in tensors.items() if name.startswith(last)}
    shapes |= {f"{head}{name}.weight": (hidden,) for name in ("enorm", "hnorm", "shared_head.norm")}
    shapes[f"{head}eh_proj.weight"] = (hidden, 2 * hidden)
    tensors |= {name: random_values(name, shape) for name, shape in shapes.items()}
    if noise is not None:
        tensors |= {name: noise * each for name, each in tensors.items() if re.search(r"\.(o|down)_proj\.", name)}
        for name, like in (("model.embed_tokens.weight", "token_embd.weight"), ("lm_head.weight", "output.weight")):
            tensors[name] = counting(like, (vocab, hidden), noise)
        tensors[f"{head}eh_proj.weight"] = counting("eh_proj.weight", (hidden, 2 * hidden), noise)
    tensors[f"{head}embed_tokens.weight"] = tensors["model.embed_tokens.weight"]
    tensors[f"{head}shared_head.head.weight"] = tensors["lm_head.weight"]
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def load(path: Path, cuts: Sequence[int], **changes: Any) -> list[GgmlStage]:
    """Load a stage between each two of `cuts`, the last with the head. `changes` are those of their assignments."""
    count = len(cuts) - 1
    parts = (layers_of(str(path), cuts[stage], cuts[stage + 1], stage=stage, stages=count) for stage in range(count))
    return [GgmlStage.load(each.changed(**{"context": 64, "head": True, **changes})) for each in parts]


def own_drafts(stages: Sequence[Backend], count: int = TOKENS) -> tuple[list[int], list[list[int]]]:
    """Return `count` greedy tokens after `PROMPT`, computed one at a time, and the drafts that follow each."""
    if (head := head_of(stages[-1])) is None:
        raise MeshError("the head is not loaded")
    drafter = HeadDrafter(head, sample, context=64)
    drafter.begin([SamplingSetup(1, "", 0, count, SamplingParams(temperature=0).pack(), [], len(PROMPT), PROMPT)])
    tokens, drafts, position = list(PROMPT), [], 0
    for ordinal in range(count):
        parts, states = [BatchSlice(1, position, len(tokens) - position, 1)], None
        for stage in stages:
            output = stage.forward(parts, tokens=tokens[position:], states=states)
            states = output.states
        assert output.logits is not None
        position = len(tokens)
        tokens.append(int(output.logits[0].argmax()))
        sampled = [SampledTokens(1, ordinal, tokens[-1:])]
        drafts.append(drafter.draft(StepFrame(parts), output.head_states, sampled)[0].drafts)
    return tokens[len(PROMPT) :], drafts


def servers_drafts(
    path: Path, prompt: Sequence[int] = PROMPT, *, head: Path | str = "", kind: str = "MTP"
) -> tuple[str, list[list[int]]]:
    """Return the greedy text of llama.cpp's server with `--spec-type draft-KIND`, and the drafts that it logs."""
    program = _SERVER.format(drafts=DRAFTS, kind=kind, prompt=list(prompt), count=TOKENS)
    command, verbose = [sys.executable, "-c", program, str(path), str(head)], {**os.environ, "LLAMA_BATCH_DEBUG": "2"}
    done = subprocess.run(
        command, capture_output=True, text=True, errors="replace", timeout=60, check=False, env=verbose
    )
    if not (text := re.search(r"text (\w+)", done.stdout)):
        raise MeshError(f"llama.cpp's server fails: {done.stderr.strip()[-200:]!r}")
    drafts: list[list[int]] = []
    for depth, token in re.findall(r"draft candidate +0, pos +(\d+): +(\d+)", done.stdout + done.stderr):
        drafts += [] if int(depth) else [[]]
        drafts[-1].append(int(token))
    return text[1], drafts or _verified_drafts(done.stdout + done.stderr)


def _verified_drafts(log: str) -> list[list[int]]:
    """The drafts in the batches that the server logs, by position. It does not log those of DFlash2 otherwise."""
    row = r".* {}: id = +(\d+) .*pos = +(\d+),.*output = 1\n"
    batches = re.findall("".join(map(row.format, range(DRAFTS + 1))), log)
    return list({found[1]: [int(token) for token in found[2::2]] for found in batches}.values())


def compared(architecture: str, path: Path) -> str:
    """Compare tokens and drafts of two stages with the server's. Returns "equal", or what differs."""
    expected = write_with_head(architecture, path)
    if not cache_width_of(path):
        return "wrong: the inspection finds no KV cache"
    cuts = cuts_of(path)
    tokens, drafts = own_drafts(load(path, sorted({0, cuts[len(cuts) // 2], cuts[-1]})))
    served, theirs = servers_drafts(path)
    if architecture == "qwen3next":  # after a rejection the server's drafts differ from its own after such a prompt
        return difference(expected, tokens, drafts, (served, servers_drafts(path, [*PROMPT, *tokens[:3]])[1][:1]), 3)
    return difference(expected, tokens, drafts, (served, theirs))


def difference(
    expected: list[int], tokens: list[int], drafts: list[list[int]], server: tuple[str, list[list[int]]], index: int = 0
) -> str:
    """Compare `own_drafts` with `servers_drafts`, whose first window follows token `index`. Returns "equal" if so."""
    served, theirs = server
    if tokens != expected or not "".join(map(_word, tokens)).startswith(served) or len(theirs) < (1 if index else 3):
        return f"wrong: {tokens}, the server has {served} with {len(theirs)} windows, and without drafts {expected}"
    for window in theirs:  # the server drafts once a pass, and fewer tokens towards the end
        if drafts[index][: len(window)] != window:
            return f"wrong: drafts {drafts[index]} instead of {window} after token {index}"
        pairs = zip(window, tokens[index + 1 :], strict=False)
        index += 1 + next((place for place, (a, b) in enumerate(pairs) if a != b), len(window))
    return "equal"


def report(comparisons: Iterable[tuple[str, Callable[[], str]]]) -> int:
    """Run each comparison, and print its result after its label. Returns 1 unless all are "equal"."""
    wrong = False
    for label, compare in comparisons:
        try:
            result = compare()
        except MeshError as error:
            result = f"wrong: {error}"
        print(label, result, flush=True)
        wrong |= result != "equal"
    return int(wrong)


def main() -> int:
    """Print a line for each architecture, or for those that are named. Returns 1 if any is wrong."""
    with tempfile.TemporaryDirectory() as folder:
        return report(
            (f"{name:16}", partial(compared, name, Path(folder) / f"{name}.gguf"))
            for name in sys.argv[1:] or sorted(ARCHITECTURES)
        )


if __name__ == "__main__":
    raise SystemExit(main())
