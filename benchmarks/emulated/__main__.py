"""Emulates chat over a ring of GPUs: the real step loops in virtual time, with backends that only take a GPU's time.

    python -m benchmarks.emulated [--sites 6] [--turn-ms 150] [--streams 1 16] [--acceptance SHARE] [--trees] [--json]

Drafts are accepted where a real pair of models accepted them (`benchmarks.emulated.record`). The default times are
assumed, not measured. They are arithmetic for a dense model of 70B parameters in 4 bits on six consumer GPUs. A stage
reads 6.6 GB at 830 GB/s, which takes 8 ms. A further row needs 23 GFLOP at 60 TFLOP/s, 0.4 ms, and has 8 KiB in 8 bits.
A draft model of 1B parameters takes 2 ms a token. The rest of a turn is the links' latency. Each link is a home's
uplink of 20 Mbit/s, and a row's time on it comes on top of the turn.

Tokens/s count from the first token to the last, summed over the streams that run together.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.command import command
from benchmarks.emulated.backend import linear
from benchmarks.emulated.recording import DEFAULT, Recording
from benchmarks.emulated.ring import EmulatedDraft, EmulatedLink, EmulatedRing, RingCosts
from benchmarks.emulated.trees import tokens_per_tree
from mesh.cli.tables import say, table
from mesh.errors import MeshError, WorkerError

#: The sizes of the trees whose tokens are worked out.
TREE_ROWS: Final = (8, 16, 32, 64, 128, 256)


def tokens_per_s(
    recording: Recording,
    costs: RingCosts,
    streams: int,
    *,
    drafts: bool,
    trees: bool = True,
    cores: int = 0,
    head: bool = False,
) -> float:
    """Serve the recorded prompts, `streams` at a time, on stages that share `cores` (0: each has its own device).

    Raises WorkerError unless every answer is the recorded one.
    """
    draft = EmulatedDraft(recording.draft(), costs.draft, head) if drafts else None
    model, answers = recording.target(costs.row_bytes), recording.answers
    tokens, seconds = 0, 0.0
    with EmulatedRing(
        model,
        costs.stages,
        costs.link,
        draft=draft,
        drafts=drafts,
        trees=trees,
        cores=cores or len(costs.stages),
        requests=max(streams, len(answers)),
    ) as ring:
        for first in range(0, len(answers), streams):
            batch = [answers[index % len(answers)] for index in range(first, first + streams)]
            served = [ring.submit(each.prompt, len(each.answer)) for each in batch]
            ring.finish()
            if [each.tokens for each in served] != [each.answer for each in batch]:
                raise WorkerError("the emulated ring changed an answer")
            tokens += sum(len(each.tokens) - 1 for each in served)
            seconds += max(each.times_s[-1] for each in served) - min(each.times_s[0] for each in served)
    return tokens / seconds


def main(arguments: Sequence[str] | None = None) -> int:
    """Emulate and print."""
    parser = _parser()
    options = parser.parse_args(arguments)
    one_way_ms = options.turn_ms / options.sites - options.step_ms
    if one_way_ms < 0:
        parser.error(f"{options.sites} steps of {options.step_ms:g} ms do not fit a turn of {options.turn_ms:g} ms")
    step = linear(options.step_ms / 1e3, options.row_ms / 1e3)
    # A draft model's further rows cost the same share of its step as the target's.
    draft = linear(options.draft_ms / 1e3, options.draft_ms / 1e3 * options.row_ms / options.step_ms)
    link = EmulatedLink(one_way_ms / 1e3, options.mbits * 1e6 / 8)
    costs = RingCosts([step] * options.sites, draft, link, options.row_kib * 1024)
    try:
        document = _emulate(options, costs)
    except MeshError as error:
        raise SystemExit(f"error: {error}") from error
    if options.json:
        print(json.dumps(document, indent=2))
        return 0
    say(f"emulated: {options.sites} sites, a turn of {options.turn_ms:g} ms, {document['acceptance']:.0%} accepted")
    for name in ("rates", "trees")[: 1 + options.trees]:
        rows = document[name]
        table(list(rows[0]), [[f"{round(value, 1):g}" for value in row.values()] for row in rows])
    return 0


def _emulate(options: argparse.Namespace, costs: RingCosts) -> dict[str, Any]:
    recording = Recording(options.recording)
    recording.improve(options.acceptance)
    document: dict[str, Any] = {"emulated": True, "pair": recording.pair, "acceptance": recording.acceptance}
    rate = partial(tokens_per_s, recording, costs, cores=options.cores, head=options.head)
    document["rates"] = [
        {
            "streams": streams,
            "undrafted_tokens_per_s": rate(streams, drafts=False),
            "chain_tokens_per_s": rate(streams, drafts=True, trees=False),
            "tokens_per_s": rate(streams, drafts=True),
        }
        for streams in options.streams
    ]
    if options.trees:
        document["trees"] = [{"rows": each, "tokens": tokens_per_tree(recording.answers, each)} for each in TREE_ROWS]
    return document


def _positive(text: str) -> float:
    if not 0 < (value := float(text)) < 1e9:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return value


def _count(text: str) -> int:
    if not 1 <= (value := int(text)) <= 1024:
        raise argparse.ArgumentTypeError(f"{text} is not between 1 and 1024")
    return value


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.emulated", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--sites", type=int, choices=range(2, 17), default=6, metavar="N", help="stages of the ring")
    add("--turn-ms", type=_positive, default=150.0, metavar="MS", help="one pass of one row, steps and links")
    add("--step-ms", type=_positive, default=8.0, metavar="MS", help="one row at one stage")
    add("--row-ms", type=_positive, default=0.4, metavar="MS", help="each further row at one stage")
    add("--draft-ms", type=_positive, default=2.0, metavar="MS", help="one token of the draft model")
    add("--row-kib", type=_count, default=8, metavar="N", help="the size of a hidden state")
    add("--mbits", type=_positive, default=20.0, metavar="N", help="what each link carries, in Mbit/s")
    add("--cores", type=_count, default=0, metavar="N", help="let the stages share so many cores")
    add("--streams", type=_count, nargs="+", default=[1, 16], metavar="N", help="requests at once")
    add("--recording", type=Path, default=DEFAULT, metavar="FILE", help="of `python -m benchmarks.emulated.record`")
    add("--acceptance", type=_positive, default=0.0, metavar="SHARE", help="correct drafts until so many are right")
    add("--head", action="store_true", help="draft at the last stage, as a draft head does")
    add("--trees", action="store_true", help="also work out the tokens that trees of several sizes give")
    add("--json", action="store_true", help="print the figures as JSON")
    return parser


if __name__ == "__main__":
    command(main)
