"""Checks that every causal decoder type of the installed transformers gives the same tokens here, whole and split.

    python -m benchmarks.families [TYPE]... [--json] [--markdown]

Each type is a tiny random model in a folder, run whole, as two stages, as two shards, and as two shards of which one
has three quarters. Each layout is "equal" (the greedy tokens of transformers' `generate`, float32, and its logits),
refused with the reason, or wrong. "batch" is the operator count of a decode step with 16 streams, relative to one
stream; it is wrong if batching changes the logits. Each type runs in its own process with a deadline, so that a crash
or a hang does not affect the others.

"chat" is what `benchmarks.families.chats` finds with the family's own templates. The Markdown table has a type in bold
only where that works too.

`--gguf` does the same for the architectures of the installed llama.cpp, as tiny GGUF files on its own backend.
`--gguf --device Vulkan0` instead compares that device with the CPU, as a worker does when it first loads a model.
It tests each of these verdicts against the whole model's logits for a prompt's last row.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import select
import signal
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.command import command
from mesh.cli.tables import say, table
from mesh.errors import ModelError, one_line
from mesh.models.families import MULTIMODAL, REFUSED, causal, check_served
from mesh.models.files import read_config

LAYOUTS = ("whole", "stages", "shards", "unequal")
BATCH = "batch"
CHAT, UNCHECKED = "chat", "not checked"
EQUAL = "equal"
DEADLINE_S = 60
#: A device's driver may compile its kernels first.
COMPILING_S = 600
PROMPT = [5, 17, 33, 60, 8, 91, 44, 23, 71, 12, 50, 3, 77]
COUNT = 8
#: The tolerance for the logits after the prompt, relative to the largest logit.
CLOSE = 1e-3


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a row for each type. Exit code 1 if any is wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.families", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("types", nargs="*", metavar="TYPE", help="all where none is named")
    parser.add_argument("--json", action="store_true", help="rows as JSON, one a line")
    parser.add_argument("--markdown", action="store_true", help="a table of how each type runs, and why")
    parser.add_argument("--gguf", action="store_true", help="llama.cpp's architectures, whole, in stages and in shards")
    parser.add_argument("--device", metavar="NAME", help="with --gguf: check a device of llama.cpp, such as Vulkan0")
    options = parser.parse_args(arguments)
    if options.device and not options.gguf:
        parser.error("--device needs --gguf")
    if options.device:
        return _on_device(options.types, options.device, as_json=options.json)
    layouts = (*LAYOUTS[:3], CHAT) if options.gguf else (*LAYOUTS, BATCH, CHAT)
    rows = []
    for row in (
        architectures(options.types) if options.gguf else measure(options.types or sorted({*causal(), *MULTIMODAL}))
    ):
        row[CHAT] = _chat(row["type"], options.gguf) if row["whole"] == EQUAL else ""
        rows.append(row)
        if options.json:
            print(json.dumps(row), flush=True)
    if options.markdown:
        print(markdown(rows))
    elif not options.json:
        table(["type", *layouts], [[row["type"], *(row[layout] for layout in layouts)] for row in rows])
        say(summary(rows))
    return int(any(row[layout].startswith("wrong") for row in rows for layout in layouts))


def _on_device(names: Sequence[str], device: str, *, as_json: bool) -> int:
    """Print a line for each architecture. Only forks load llama.cpp, because a driver's threads do not survive one."""
    from benchmarks.families.architectures import device_row
    from benchmarks.families.architectures import names as all_names

    names = names or _apart("", lambda *_: iter([("names", " ".join(all_names()))]), ["names"])["names"].split()
    found: Counter[str] = Counter()
    for name in names:
        row = _apart(name, partial(device_row, device=device), ["device"], COMPILING_S)
        print(json.dumps(row) if as_json else f"{name:<20} {row['device']}", flush=True)
        found[row["device"].partition(":")[0]] += 1
    if not as_json:
        say(", ".join(f"{count} {verdict}" for verdict, count in found.most_common()))
    return int("wrong" in found)


def summary(rows: list[dict[str, Any]]) -> str:
    """How many types are equal in each layout."""
    layouts = [layout for layout in LAYOUTS if layout in rows[0]]
    counts = (f"{sum(row[layout].startswith(EQUAL) for row in rows)} as {layout}" for layout in layouts)
    return f"of {len(rows)} types equal: {', '.join(counts)}; a chat works with {sum(map(_chats, rows))}"


def markdown(rows: list[dict[str, Any]]) -> str:
    """The rows as a Markdown table, with one line for all types that have the same results and reasons.

    A type whose chat works is bold, and followed by its templates. A reason that several layouts share appears once.
    """
    titles = {"whole": "whole", "stages": "two stages", "shards": "two shards", "unequal": "1 : 3 shards"}
    layouts = [layout for layout in LAYOUTS if layout in rows[0]]
    alike: dict[tuple[str, ...], list[str]] = {}
    for row in rows:
        found = [row[layout] for layout in layouts]
        if row.get(BATCH, "").startswith("wrong"):
            found.append(f"wrong: batches are {row[BATCH]}")
        reasons = "; ".join(dict.fromkeys(each.partition(": ")[2] for each in found if each != EQUAL))
        marks = [row[layout].partition(":")[0] for layout in layouts]
        alike.setdefault((*marks, reasons.replace(f"architecture {row['type']} ", "it ")), []).append(_named(row))
    heads = ["types", *(titles[each] for each in layouts), "why not"]
    lines = [f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
    lines += [f"| {', '.join(types)} | {' | '.join(results)} |" for results, types in sorted(alike.items())]
    return "\n".join(lines)


def _named(row: dict[str, Any]) -> str:
    """A type's name, with what the check of its chat found."""
    if _chats(row):
        return f"**{row['type']}** ({row[CHAT].removeprefix('yes: ')})"
    return str(row["type"]) if row[CHAT] in {"", UNCHECKED} else f"{row['type']} (chat: {row[CHAT]})"


def _chats(row: dict[str, Any]) -> bool:
    return str(row[CHAT]).startswith("yes")


def _chat(family: str, gguf: bool) -> str:
    """Check a family's chats in a fork, so that this process, which forks again, starts no threads."""
    from benchmarks.families.chats import formats_of, verdict

    if not (formats := formats_of(family, gguf=gguf)):
        return UNCHECKED
    return str(_apart(family, lambda *_: iter([(CHAT, verdict(formats, gguf=gguf))]), [CHAT])[CHAT])


def measure(types: Sequence[str]) -> Iterator[dict[str, Any]]:
    """A row for each type. transformers is imported once, and each type gets a fork."""
    warnings.filterwarnings("ignore")
    os.environ["TRANSFORMERS_VERBOSITY"] = "error"
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    import torch
    import torch._dynamo
    import transformers.generation
    import transformers.models.mixtral.modeling_mixtral  # noqa: F401

    import benchmarks.families.layouts  # noqa: F401

    torch.set_num_threads(1)
    if len(types) > 8:  # what transformers imports and builds at first use is then there in every fork
        with tempfile.TemporaryDirectory() as folder:
            list(_row("mixtral", Path(folder)))
    for family in types:
        yield _apart(family, _row, (*LAYOUTS, BATCH))


def architectures(names: Sequence[str]) -> Iterator[dict[str, Any]]:
    """A row for each of llama.cpp's architectures."""
    os.environ["GGML_NO_BACKTRACE"] = "1"
    from benchmarks.families.architectures import names as all_names
    from benchmarks.families.architectures import row

    known = all_names()  # loads the library once for all forks
    for name in names or known:
        yield _apart(name, lambda name, folder: row(name, folder, PROMPT, COUNT), LAYOUTS[:3])


def _apart(
    family: str,
    look: Callable[[str, Path], Iterator[tuple[str, str]]],
    layouts: Sequence[str],
    deadline_s: int = DEADLINE_S,
) -> dict[str, Any]:
    """Compute the row of a model type in a forked process, with a deadline."""
    begun = time.monotonic()
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            gc.disable()  # it would copy the parent's whole heap
            os.close(reading)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(deadline_s)
            with tempfile.TemporaryDirectory() as folder:
                for layout, found in look(family, Path(folder)):
                    os.write(writing, f"{json.dumps([layout, found])}\n".encode())
        finally:
            os._exit(0)
    os.close(writing)
    answer = b""
    while select.select([reading], [], [], deadline_s + 5)[0] and (more := os.read(reading, 1 << 16)):
        answer += more
    os.close(reading)
    os.waitpid(child, 0)
    results = dict(json.loads(line) for line in answer.splitlines())
    row = {"type": family, **{layout: results.get(layout, "wrong: its process ended") for layout in layouts}}
    return {**row, "seconds": round(time.monotonic() - begun, 1)}


def _row(family: str, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield each layout with its result: "equal", refused with the reason, or wrong."""
    import torch
    from transformers import GenerationConfig

    from benchmarks.families.layouts import batch_cost, tokens_of
    from benchmarks.families.tiny import write
    from mesh.worker.loader.skeleton import auto_class, look
    from mesh.worker.loader.source import open_model

    torch.set_num_threads(1)  # a fork builds its pool of threads anew, and two shards would race to do that
    columns = (*LAYOUTS, BATCH)
    if family in REFUSED:
        yield from ((layout, f"refused: {REFUSED[family]}") for layout in columns)
        return
    try:
        write(family, folder)
        model = auto_class(family).from_pretrained(folder, dtype=torch.float32)
        ids = torch.tensor([PROMPT])
        model.generation_config = GenerationConfig()  # some would force certain tokens
        made = model.generate(ids, max_new_tokens=COUNT, do_sample=False, eos_token_id=None, pad_token_id=0)
        expected = made[0, len(PROMPT) :].tolist()
        with torch.no_grad():
            logits = model(ids).logits[0, -1]
    except Exception as error:
        why = f"refused: transformers does not run it by itself ({type(error).__name__})"
        yield from ((layout, why) for layout in columns)
        return
    try:
        config = read_config(folder)
        check_served(config, family)
        source = open_model(str(folder))
        looked = look(source, torch.float32, family)
        source.check(looked.needed())
        spec = looked.spec(name=family, dtype="float32", tied=source.tied, where=family)
    except ModelError as error:
        yield from ((layout, f"refused: {_line(error).removeprefix(f'{family}: ')}") for layout in columns)
        return
    except Exception as error:
        yield from ((layout, f"wrong: {_line(error)}") for layout in columns)
        return
    for layout in LAYOUTS:
        try:
            found, after = tokens_of(folder, spec, layout, PROMPT, COUNT)
            apart = float((after - logits).abs().max() / logits.abs().max())
            equal = found == expected and apart < CLOSE
            yield layout, EQUAL if equal else f"wrong: {found} instead of {expected}, logits {apart:.1g} apart"
        except ModelError as error:
            why = looked.parts.whole if layout == "stages" else looked.plan.why
            yield layout, f"refused: {why or _line(error)}"
        except Exception as error:
            yield layout, f"wrong: {_line(error)}"
    try:
        ratio, apart = batch_cost(folder, spec)
        yield BATCH, f"{ratio:.2f}" if apart < CLOSE else f"wrong: logits {apart:.1g} apart"
    except Exception as error:
        yield BATCH, f"wrong: {_line(error)}"


def _line(error: Exception) -> str:
    """An error in one line, with where it arose."""
    place, trace = "", error.__traceback__
    while trace is not None and not isinstance(error, ModelError):
        place = f" at {Path(trace.tb_frame.f_code.co_filename).name}:{trace.tb_lineno}"
        trace = trace.tb_next
    name = "" if isinstance(error, ModelError) else f"{type(error).__name__}: "
    return f"{name}{one_line(error)[:160]}{place}"


if __name__ == "__main__":
    command(main)
