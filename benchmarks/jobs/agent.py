"""Replays an agent's conversation to Isthmus and to llama.cpp's RPC, over three sites on home lines.

    python -m benchmarks.jobs.agent [--llama-bin DIR] [--model FILE] [--tools N] [--turns N] [--tokens N] [--json]
        [--uncalibrated]

A system prompt describes the tools. Each turn adds the last answer, a call of a tool and its result. After a third of
the turns the model is unloaded and loaded. After two thirds all sites are killed and started.

Each site has one thread, 100 Mbit/s down and 20 up. The default model is a thin one, with a 70B model's width
(`benchmarks.jobs.thin_model`). Isthmus gets `stages=3` and nothing else, and is asked over HTTP at a site that did not
submit the job. llama-server is at that site too. It keeps its prompt cache, saves its slot before it ends, and restores
it afterwards.

The whole time is that of the turns, from each request to its last token, with the restoring of caches. Starting,
loading weights and saving caches count for neither.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import mesh
from benchmarks.command import command
from benchmarks.jobs import chats, rpc, thin_model
from benchmarks.jobs.chats import ChatServer
from benchmarks.jobs.linked_sites import (
    FIRST,
    LOADING,
    LOADING_HOME,
    TIMEOUT_S,
    connect,
    namespaces,
    peers,
    wait_measured,
)
from mesh.cli.tables import say, table
from simulations.processes import Place, ending_on_signals, wait_converged
from simulations.wide_area import HomeLine, Line, Sites, host

SITES, SUBMITTER = 3, "site1"
LINE: Final = Line(1e9, 0.030)
OURS, PEER = "Isthmus", "llama.cpp RPC"
#: What has happened before each of the conversation's three sittings.
EVENTS: Final = ("start", "unload", "restart")
#: How long the agent is silent before its model goes.
IDLE_S: Final = 5.0
#: For this long TCP's BBR remembers the short round trips of the links on which llama.cpp's weights travelled.
_BBR_MEMORY_S: Final = 10.5
_PEER_CONTEXT: Final = 32768


class Turn(NamedTuple):
    """The figures of one turn. `after` is the one of `EVENTS` that came just before it, if any."""

    after: str
    prompt_tokens: int
    cached_tokens: int
    first_token_s: float
    whole_s: float


class Conversation:
    """An agent's messages to one server. All but that server's answers are the same in every instance."""

    def __init__(self, tools: int, turns: int, tokens: int) -> None:
        self.turns: list[Turn] = []
        self._count, self._tokens, self._chance = turns, tokens, random.Random(0)
        self._tools = [self._tool(number) for number in range(tools)]
        self._messages: list[dict[str, Any]] = [
            {"role": "system", "content": f"You are an agent with tools. {self._text(tools)}"},
            {"role": "user", "content": self._text(2)},
        ]

    def sit(self, server: ChatServer, after: str, restoring_s: float = 0.0) -> None:
        """Take the turns that follow one of `EVENTS`. The first has waited `restoring_s` already."""
        end = self._count * (EVENTS.index(after) + 1) // len(EVENTS)
        for _ in range(len(self.turns), end):
            self.take_turn(server, after, restoring_s)
            after, restoring_s = "", 0.0

    def take_turn(self, server: ChatServer, after: str = "", restoring_s: float = 0.0, *, sentences: int = 4) -> None:
        """Ask for the next answer, and add it with a call of a tool whose result has so many `sentences`."""
        answer, name = chats.stream(server, self._messages, self._tokens, tools=self._tools), f"call_{len(self.turns)}"
        times_s = (round(at - answer.sent_at + restoring_s, 2) for at in (answer.first_at, answer.last_at))
        self.turns.append(Turn(after, answer.prompt_tokens, answer.cached_tokens, *times_s))
        print(server.name, self.turns[-1], file=sys.stderr)
        function = {"name": "tool_0", "arguments": json.dumps({"query": self._text(1)})}
        call = {"id": name, "type": "function", "function": function}
        self._messages.append({"role": "assistant", "content": answer.text, "tool_calls": [call]})
        self._messages.append({"role": "tool", "tool_call_id": name, "content": self._text(sentences)})

    def _tool(self, number: int) -> dict[str, Any]:
        parameters = {"type": "object", "properties": {"query": {"type": "string", "description": self._text(1)}}}
        function = {"name": f"tool_{number}", "description": self._text(3), "parameters": parameters}
        return {"type": "function", "function": function}

    def _text(self, sentences: int) -> str:
        return " ".join(self._chance.choices(chats.PROMPTS, k=sentences))


def _isthmus(conversation: Conversation, model: Path, spaces: Sites, places: Sequence[Place], *, waits: bool) -> None:
    connect(spaces, LINE, HomeLine())
    with peers(places, None) as fleet:
        wait_converged(fleet, FIRST, TIMEOUT_S)
        if waits:
            wait_measured(fleet, LINE)
        headers, job_id = {"Authorization": f"Bearer {fleet.token}"}, ""
        for event in EVENTS:
            if event == "restart":
                for change, site in itertools.product((fleet.kill, fleet.start), fleet.sites):
                    change(site)
                wait_converged(fleet, FIRST, TIMEOUT_S)
            with mesh.connect(fleet.address(SUBMITTER)) as client:
                if event == "unload":
                    client.job(job_id).cancel()
                if event != "restart":
                    job_id = client.submit(model, "auto", {"stages": SITES}).id
                client.job(job_id).wait(TIMEOUT_S)
            time.sleep(IDLE_S)  # the other sites learn of the job by gossip
            conversation.sit(ChatServer(OURS, fleet.http_address(FIRST), job_id, headers), event)
            time.sleep(IDLE_S)


def _llama_cpp(conversation: Conversation, programs: Path, model: Path, spaces: Sites, places: Sequence[Place]) -> None:
    with tempfile.TemporaryDirectory() as slots:
        options = ["--slot-save-path", slots, "--ctx-size", str(_PEER_CONTEXT)]
        for event in EVENTS:
            connect(spaces, LOADING, LOADING_HOME)
            with rpc.serving(PEER, programs, model, places, 1, options=options, all_rpc=True) as server:
                connect(spaces, LINE, HomeLine())
                time.sleep(_BBR_MEMORY_S)
                conversation.sit(server, event, 0.0 if event == "start" else rpc.slot(server, "restore"))
                rpc.slot(server, "save")


def _replay(options: argparse.Namespace, model: Path) -> Iterator[tuple[str, list[Turn]]]:
    ours, theirs = (Conversation(options.tools, options.turns, options.tokens) for _ in range(2))
    with namespaces(SITES) as spaces:
        places = [Place(host(site), space) for site, space in enumerate(spaces.spaces)]
        _isthmus(ours, model, spaces, places, waits=not options.uncalibrated)
        yield OURS, ours.turns
        if options.llama_bin is not None:
            _llama_cpp(theirs, options.llama_bin, model, spaces, places)
            yield PEER, theirs.turns


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.turns < len(EVENTS) or min(options.tools, options.tokens) < 1:
        parser.error(f"give at least {len(EVENTS)} turns, one tool and one token")
    if options.model is not None and not options.model.is_file():
        parser.error(f"{options.model} is no file")
    if options.llama_bin is not None:
        rpc.rpc_server(options.llama_bin)
    with ending_on_signals(), tempfile.TemporaryDirectory() as folder:
        model = (options.model or thin_model.write(Path(folder, "thin-70B-width.Q4_0.gguf"))).resolve()
        try:
            turns = dict(_replay(options, model))
        except mesh.MeshError as error:
            raise SystemExit(f"error: {error}") from None
    whole_s = {name: round(sum(each.whole_s for each in own), 2) for name, own in turns.items()}
    if options.json:
        rows = {name: [each._asdict() for each in own] for name, own in turns.items()}
        print(json.dumps({"model": model.name, "whole_s": whole_s, "turns": rows}, indent=2))
        return 0
    say(f"{model.name}, {SITES} sites {LINE.rtt_s * 1e3:g} ms apart, each with {HomeLine()}")
    for name, own in turns.items():
        say(f"{name}: {whole_s[name]:.1f} s in all")
        table(["turn", *Turn._fields], [[str(number), *map(str, each)] for number, each in enumerate(own, 1)])
    if PEER in whole_s:
        say(f"{OURS} takes {whole_s[OURS] / whole_s[PEER]:.2f} of the time of {PEER}")
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.agent",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--model", type=Path, metavar="FILE", help="a GGUF file in place of the thin model")
    add("--llama-bin", type=Path, metavar="DIR", help="where llama.cpp's own programs lie, built with RPC")
    add("--tools", type=int, default=20, metavar="N", help="tools in the system prompt, of about 150 tokens each")
    add("--turns", type=int, default=10, metavar="N", help="turns of the conversation")
    add("--tokens", type=int, default=32, metavar="N", help="the most tokens of an answer")
    add("--uncalibrated", action="store_true", help="submit before the peers have measured their devices and links")
    add("--json", action="store_true", help="print the figures as JSON")
    return parser


if __name__ == "__main__":
    command(main)
