"""Measures what a prefiller at a far site gives long prompts, beside one peer, a pipeline and llama.cpp's RPC.

    python -m benchmarks.jobs.prefiller MODEL [--llama-bin DIR] [--llama-library DIR] [--rtt-ms MS] [--prompt N]
        [--tokens N] [--count N] [--turns N] [--only PART ...] [--json]

Two calibrated sites are network namespaces with one thread on a core each, and their link carries 1 Gbit/s. The first
site serves the GGUF file `MODEL` three times without drafts: with `min_latency=low`, alone, and as `stages=2`.

- `requests`: each job gets the same cold prompts over HTTP, in turns. `predicted_s` is the plan's time to the first
  token for that length. With `--llama-bin`, llama.cpp's RPC then gets one for each of several splits.
- `logprobs`: the mean difference in nats to one peer's, over the five likeliest tokens at eight places of a prompt.
- `agent`: a conversation whose tools return about 250 tokens a turn. Its row has the sums over all turns.
- `killed`, `frozen`: the prefiller's worker meets that fate after a third of a prompt.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import psutil

import mesh
from benchmarks.command import command
from benchmarks.jobs import chats, rpc
from benchmarks.jobs.agent import Conversation
from benchmarks.jobs.chats import ChatServer
from benchmarks.jobs.linked_sites import FIRST, LOADING, TIMEOUT_S, connect, namespaces, peers, wait_measured
from benchmarks.jobs.shards import pin_workers
from mesh.cli.tables import table
from simulations.processes import Fleet, Place, ending_on_signals
from simulations.wide_area import Line, Sites, host
from topology import TypicalRequest, partition

HELPED, ALONE, PIPELINE = "with a prefiller", "one peer", "a pipeline"
PARTS: Final = ("requests", "logprobs", "agent", "killed", "frozen")
COLUMNS: Final = ("part", "server", "tokens", "first_token_s", "predicted_s", "tokens_per_s", "whole_s", "nats")
_COMMON: Final = {"draft": "off", "context": 4096, "concurrency": 1, "disk_cache": False}
_JOBS: Final[Mapping[str, Mapping[str, Any]]] = {
    ALONE: {"sites": [FIRST]},
    HELPED: {"min_latency": "low"},
    PIPELINE: {"stages": 2, "prefiller": False},
}
#: The shares of the layers that llama.cpp's RPC server gets. With None both sites have one, and half of the layers.
_RPC_SHARES: Final = (0.1, 0.5, None)
_TOKENS_A_SENTENCE: Final = 11.4

Row = dict[str, Any]


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    options, rows = _parser().parse_args(arguments), []
    if not options.model.is_file():
        raise SystemExit(f"{options.model} is no file")
    with ending_on_signals(), namespaces(2) as spaces:
        for row in _measure(options, spaces):
            rows.append({key: round(value, 4) if isinstance(value, float) else value for key, value in row.items()})
            print(json.dumps(rows[-1]), file=sys.stderr)
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        table(list(COLUMNS), [[str(row.get(name, "")) for name in COLUMNS] for row in rows])
    return 0


def _measure(options: argparse.Namespace, spaces: Sites) -> Iterator[Row]:
    places, line = [Place(host(site), spaces.spaces[site]) for site in range(2)], Line(1e9, options.rtt_ms / 1e3)
    connect(spaces, line)
    with peers(places, options.llama_library) as fleet:
        wait_measured(fleet, line)
        with mesh.connect(fleet.address(FIRST)) as client:
            yield from _Jobs(fleet, client, options).rows()
    for share in _RPC_SHARES if options.llama_bin and "requests" in options.only else ():
        connect(spaces, LOADING)
        name = f"llama.cpp RPC, {f'{share:.0%} remote' if share else 'two servers'}"
        given = name, options.llama_bin, options.model, places, 1
        with rpc.serving(*given, options=["--ctx-size", "4096"], all_rpc=not share, remote_share=share) as server:
            connect(spaces, line)
            yield _request("requests", server, _prompt(0, options.prompt), options.tokens)


class _Jobs:
    """The jobs of one run. The pipeline runs last and by itself, because it takes the prefiller's device."""

    def __init__(self, fleet: Fleet, client: mesh.Mesh, options: argparse.Namespace) -> None:
        self._fleet, self._client, self._options = fleet, client, options
        self._jobs: dict[str, mesh.Job] = {}

    def rows(self) -> Iterator[Row]:
        """Run the parts that were asked for."""
        options = self._options
        self._submit(ALONE)
        self._submit(HELPED)
        self._wait_helped()
        yield from self._requests([HELPED, ALONE])
        expected = self._logprobs(ALONE) if "logprobs" in options.only else []
        yield from self._distance(HELPED, expected)
        for name in (HELPED, ALONE) if "agent" in options.only else ():
            yield self._agent(name)
        for fault in (each for each in ("killed", "frozen") if each in options.only):
            yield self._with_fault(fault)
        self._jobs[HELPED].cancel()
        if {"requests", "logprobs"} & set(options.only):
            self._submit(PIPELINE)
            yield from self._requests([PIPELINE])
            yield from self._distance(PIPELINE, expected)

    def _submit(self, name: str) -> None:
        job = self._jobs[name] = self._client.submit(self._options.model.resolve(), "auto", {**_COMMON, **_JOBS[name]})
        job.wait(TIMEOUT_S)
        pin_workers(self._fleet)

    def _wait_helped(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not any(each["prefills"] and each["state"] == "ready" for each in self._jobs[HELPED].refresh().standbys):
            if time.monotonic() > deadline:
                raise SystemExit(f"the job has no prefiller: {self._jobs[HELPED].plan!r}")
            time.sleep(0.5)
        pin_workers(self._fleet)

    def _server(self, name: str) -> ChatServer:
        headers = {"Authorization": f"Bearer {self._fleet.token}"}
        return ChatServer(name, self._fleet.http_address(FIRST), self._jobs[name].id, headers)

    def _requests(self, names: Sequence[str]) -> Iterator[Row]:
        options = self._options
        for number in range(options.count if "requests" in options.only else 0):
            for name in names:
                row = _request("requests", self._server(name), _prompt(number, options.prompt), options.tokens)
                yield row | {"predicted_s": self._predicted_s(name, row["tokens"])}

    def _predicted_s(self, name: str, tokens: int) -> float:
        plan, typical = self._jobs[name].plan, TypicalRequest(tokens, self._options.tokens)
        assert plan is not None
        asked, snapshot = {**_COMMON, **_JOBS[name]}, self._client.topology().with_freed(plan.memory_bytes)
        snapshot = replace(snapshot, sites=tuple(replace(site, workers=()) for site in snapshot.sites))
        return partition(snapshot, plan.model, asked, previous=plan, typical=typical).predicted.prefill_ms / 1e3

    def _logprobs(self, name: str) -> list[dict[str, float]]:
        """The likeliest tokens after eight beginnings of one text, of which only the first is computed cold."""
        tokens = self._jobs[name].tokenize(_prompt(-1, self._options.prompt // 4))
        answers = (self._jobs[name].generate(tokens[: len(tokens) - cut], max_tokens=1, logprobs=5) for cut in range(8))
        return [dict(each.logprobs[0][1:]) for each in answers]  # the first entry is the sampled token

    def _distance(self, name: str, expected: Sequence[Mapping[str, float]]) -> Iterator[Row]:
        if expected:
            pairs = zip(self._logprobs(name), expected, strict=True)
            nats = fmean(abs(found[token] - own[token]) for found, own in pairs for token in found.keys() & own.keys())
            yield {"part": "logprobs", "server": name, "nats": nats}

    def _agent(self, name: str) -> Row:
        conversation = Conversation(tools=2, turns=self._options.turns, tokens=24)
        for _ in range(self._options.turns):
            conversation.take_turn(self._server(name), sentences=20)
        turns = conversation.turns
        sums = {key: sum(getattr(turn, key) for turn in turns) for key in ("first_token_s", "whole_s")}
        return {"part": "agent", "server": name, "tokens": turns[-1].prompt_tokens, **sums}

    def _with_fault(self, fault: str) -> Row:
        self._wait_helped()
        options, workers = self._options, self._fleet.workers("site1")

        def strike() -> None:
            for worker in workers:
                (worker.kill if fault == "killed" else worker.suspend)()

        threading.Timer(self._predicted_s(HELPED, options.prompt) / 3, strike).start()
        row = _request(fault, self._server(HELPED), _prompt(-2 - PARTS.index(fault), options.prompt), options.tokens)
        for worker in workers:
            with suppress(psutil.NoSuchProcess):  # its peer may have ended the frozen worker by now
                worker.kill()
        return row


def _prompt(seed: int, tokens: int) -> str:
    """A text of about so many tokens, which begins unlike those of other seeds."""
    sentences = random.Random(seed).choices(chats.PROMPTS, k=round(tokens / _TOKENS_A_SENTENCE))
    return f"List {seed}. {' '.join(sentences)} Answer each of these at length."


def _request(part: str, server: ChatServer, prompt: str, tokens: int) -> Row:
    answer = chats.stream(server, [{"role": "user", "content": prompt}], tokens, ignore_eos=True)
    return {
        "part": part,
        "server": server.name,
        "tokens": answer.prompt_tokens - answer.cached_tokens,
        "first_token_s": answer.first_at - answer.sent_at,
        "tokens_per_s": chats.decode_rate([answer]),
        "whole_s": answer.last_at - answer.sent_at,
    }


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.prefiller",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("model", type=Path, metavar="MODEL", help="a GGUF file of a billion parameters or more")
    add("--llama-bin", type=Path, metavar="DIR", help="where llama.cpp's own programs lie")
    add("--llama-library", type=Path, metavar="DIR", help="the peers' llama_library, such as the same as --llama-bin")
    add("--rtt-ms", type=float, default=40.0, metavar="MS", help="the round trip of the link")
    add("--prompt", type=int, default=2000, metavar="N", help="about how many tokens a prompt has")
    add("--tokens", type=int, default=128, metavar="N", help="the tokens of an answer")
    add("--count", type=int, default=3, metavar="N", help="requests for each job")
    add("--turns", type=int, default=10, metavar="N", help="the agent's turns")
    add("--only", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help="the parts to run")
    add("--json", action="store_true", help="print the rows as JSON")
    return parser


if __name__ == "__main__":
    command(main)
