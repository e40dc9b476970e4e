"""Measures the cost of the HTTP port alone: a peer's server and handlers, over a fake job whose tokens cost nothing.

    python -m benchmarks.ports.http_cost [--json FILE] [--streams N] [--tokens N] [--gap-ms MS] [--idle N]

N clients stream a chat each, and each stream gets a token every MS. The server runs in its own process, whose CPU time
counts, minus the time of the same job without the HTTP port. Requests for one token give the cost of a request, and the
extra time of longer ones is the cost of their tokens. Last, the memory and CPU time of N idle streams are measured,
which have received one token and wait for the next.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import time
from collections.abc import AsyncGenerator, Iterable
from dataclasses import asdict, dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, cast

import psutil
import trio
from starlette.applications import Starlette

from benchmarks.command import command
from mesh.cli.tables import say, table
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.openai import OpenAI
from mesh.daemon.http.server import serve
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import Slots
from mesh.daemon.serving.manager import HEARTBEAT_S
from mesh.daemon.trust.guard import Caller, Guard
from mesh.errors import NotAllowed
from mesh.frontend.bodies import read
from mesh.frontend.calls import ParsedBody
from mesh.names.entries import JobLocation
from mesh.protocol.modelfile import Modelfile
from mesh.wire.v1 import mesh_pb2

JOB = JobLocation("1111", ("model",), "", "ready", True, True, True, 4096)
TIMEOUT_S = 300.0
#: Requests for one token that each client sends, one after the other.
REQUESTS = 20
LAST_CHUNK = b"\r\n0\r\n\r\n"


@dataclass(frozen=True, slots=True)
class Figures:
    """The results of one run. `request_ms` and `token_ms` are CPU time; `first_token_ms` is the median latency."""

    streams: int
    tokens: int
    request_ms: float
    token_ms: float
    first_token_ms: float
    core_share: float
    #: The same for clients that keep their connection, as tools do. The others open one for each request.
    kept_request_ms: float
    kept_first_token_ms: float


@dataclass(frozen=True, slots=True)
class Idle:
    """The cost of streams that wait for a token: the memory of each, and the share of a core of all."""

    streams: int
    kib_each: float
    core_share: float


class Even:
    """A fake job that sends a token every `gap_s` to all streams at once, as a ring with batching does."""

    def __init__(self, gap_s: float) -> None:
        self._gap_s = gap_s

    def known(self, caller: Caller) -> Iterable[JobLocation]:
        """The one job."""
        return [JOB]

    async def generate(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, proof: str
    ) -> AsyncGenerator[mesh_pb2.GenerateEvent]:
        """Stream `max_tokens` tokens."""
        yield mesh_pb2.GenerateEvent(prompt_tokens=10)
        for place in range(1, request.max_tokens + 1):
            yield mesh_pb2.GenerateEvent(
                text=" word", token_ids=[place], finish_reason="length" if place == request.max_tokens else ""
            )
            await trio.sleep_until((trio.current_time() // self._gap_s + 1) * self._gap_s)

    async def tokenize(self, request: mesh_pb2.GenerateRequest, caller: Caller, proof: str) -> mesh_pb2.Tokenized:
        """Never called."""
        raise NotImplementedError


class Silent(Even):
    """A fake job that sends one token, and then only heartbeats."""

    async def generate(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, proof: str
    ) -> AsyncGenerator[mesh_pb2.GenerateEvent]:
        """Stream one token, then heartbeats until the client disconnects."""
        yield mesh_pb2.GenerateEvent(prompt_tokens=10)
        yield mesh_pb2.GenerateEvent(text=" word", token_ids=[1])
        while True:
            await trio.sleep(HEARTBEAT_S)
            yield mesh_pb2.GenerateEvent()


def idle(streams: int) -> Idle:
    """Measure the cost of `streams` open streams that wait for a token."""
    here, there = multiprocessing.Pipe()
    server = multiprocessing.get_context("spawn").Process(target=_run, args=(there, Silent(0.0)))
    server.start()
    try:
        address = here.recv()
        process = psutil.Process(server.pid)
        return trio.run(_hold, address, streams, process)
    finally:
        server.terminate()
        server.join()


async def _hold(address: str, streams: int, server: psutil.Process) -> Idle:
    async with trio.open_nursery() as nursery:
        before = 0
        for _ in range(streams + 1):
            await nursery.start(_wait_behind_a_word, address)
            before = before or server.memory_info().rss  # the first one has imported what is needed
        grown = server.memory_info().rss - before
        began, spent = trio.current_time(), sum(server.cpu_times()[:2])
        await trio.sleep(2 * HEARTBEAT_S)
        share = (sum(server.cpu_times()[:2]) - spent) / (trio.current_time() - began)
        nursery.cancel_scope.cancel()
    return Idle(streams, grown / streams / 1024, share)


async def _wait_behind_a_word(address: str, task_status: trio.TaskStatus[None]) -> None:
    host, _, port = address.rpartition(":")
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        await stream.send_all(_request(address, 2))
        seen = b""
        while b"word" not in seen:
            seen += await stream.receive_some()
        task_status.started()
        while await stream.receive_some():
            pass
    raise RuntimeError("the server broke off")


def measure(streams: int, tokens: int, gap_s: float) -> Figures:
    """One run of all streams at once."""
    here, there = multiprocessing.Pipe()
    server = multiprocessing.get_context("spawn").Process(target=_run, args=(there, Even(gap_s)))
    server.start()
    try:
        address = here.recv()
        trio.run(_ask_all, address, 1, 8)  # modules are imported and caches filled
        requests_s, _, firsts = _round(here, address, streams, 1, REQUESTS)
        kept_s, _, kept_firsts = _round(here, address, streams, 1, REQUESTS, kept=True)
        spent_s, wall_s, _ = _round(here, address, streams, tokens)
    finally:
        server.terminate()
        server.join()
    request_ms = requests_s * 1e3 / (streams * REQUESTS)
    token_ms = (spent_s * 1e3 / streams - request_ms) / (tokens - 1)
    kept = kept_s * 1e3 / (streams * REQUESTS), median(kept_firsts) * 1e3
    return Figures(streams, tokens, request_ms, token_ms, median(firsts) * 1e3, spent_s / wall_s, *kept)


def _round(
    server: Connection, address: str, streams: int, tokens: int, requests: int = 1, *, kept: bool = False
) -> tuple[float, float, list[float]]:
    """Run all streams at once. Returns the port's CPU time, the wall time, and the times to the first tokens."""
    server.send((streams, tokens, requests))
    bare_s = server.recv()
    began = time.perf_counter()
    firsts = trio.run(partial(_ask_all, address, streams, tokens, requests, kept=kept))
    wall_s = time.perf_counter() - began
    server.send(None)
    return server.recv() - bare_s, wall_s, firsts


def _run(pipe: Connection, job: Even) -> None:
    """The server process. It sends its address, and for each round the CPU time of the job alone and with HTTP."""
    trio.run(_serve, pipe, job)


async def _serve(pipe: Connection, job: Even) -> None:
    def refuse(proof: str) -> Any:
        raise NotAllowed("only this account asks")

    async def parse(kind: str, body: bytes, response_id: str, modelfile: Modelfile | None = None) -> ParsedBody:
        return cast("ParsedBody", read(kind, body, response_id, modelfile))

    door = AuthMiddleware(Guard(refuse), Slots(), OpenCalls())
    async with trio.open_nursery() as nursery:
        pipe.send(await nursery.start(serve, Starlette(routes=OpenAI(job, parse).routes(door)), "127.0.0.1:0"))
        while True:
            streams, tokens, requests = await trio.to_thread.run_sync(pipe.recv)
            before_s = time.process_time()
            for _ in range(requests):
                await _alone(job, streams, tokens)
            pipe.send(time.process_time() - before_s)
            before_s = time.process_time()
            await trio.to_thread.run_sync(pipe.recv)
            pipe.send(time.process_time() - before_s)


async def _alone(job: Even, streams: int, tokens: int) -> None:
    async def one() -> None:
        async for _ in job.generate(mesh_pb2.GenerateRequest(max_tokens=tokens), None, ""):  # type: ignore[arg-type]
            pass

    async with trio.open_nursery() as nursery:
        for _ in range(streams):
            nursery.start_soon(one)


async def _ask_all(address: str, streams: int, tokens: int, requests: int = 1, *, kept: bool = False) -> list[float]:
    """The seconds to the first text of each request. With `kept` a client sends all over one connection."""
    host, _, port = address.rpartition(":")
    request = _request(address, tokens)
    firsts: list[float] = []

    async def client() -> None:
        for _ in range(1 if kept else requests):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                for _ in range(requests if kept else 1):
                    await ask(stream)

    async def ask(stream: trio.SocketStream) -> None:
        began = time.perf_counter()
        await stream.send_all(request)
        seen = await _read_until(stream, b"word")
        firsts.append(time.perf_counter() - began)
        await _read_until(stream, LAST_CHUNK, seen)

    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for _ in range(streams):
                nursery.start_soon(client)
    return firsts


async def _read_until(stream: trio.SocketStream, wanted: bytes, seen: bytes = b"") -> bytes:
    """The last bytes that came, with `wanted` among them."""
    while wanted not in seen:
        received = await stream.receive_some()
        assert received, "the server broke off"
        seen = seen[-len(wanted) :] + received
    return seen


def _request(address: str, tokens: int) -> bytes:
    messages = [{"role": "user", "content": "Say something."}]
    body = json.dumps({"model": "model", "messages": messages, "stream": True, "max_tokens": tokens})
    head = f"POST /v1/chat/completions HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
    return (head + body).encode()


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--streams", type=int, nargs="+", default=[1, 64])
    parser.add_argument("--tokens", type=int, default=200)
    parser.add_argument("--gap-ms", type=float, default=50.0)
    parser.add_argument("--idle", type=int, default=1000)
    options = parser.parse_args()
    found = [measure(streams, options.tokens, options.gap_ms / 1e3) for streams in options.streams]
    table(
        ["streams", "tokens each", "processor ms a request", "kept", "a token", "ms to the first token", "kept",
         "share of a core"],
        [
            [f"{each.streams}", f"{each.tokens}", f"{each.request_ms:.2f}", f"{each.kept_request_ms:.2f}",
             f"{each.token_ms:.3f}", f"{each.first_token_ms:.1f}", f"{each.kept_first_token_ms:.1f}",
             f"{each.core_share:.1%}"]
            for each in found
        ],
    )  # fmt: skip
    say("kept: over a connection that is open already")
    held = idle(options.idle) if options.idle else None
    if held is not None:
        say(f"{held.streams} idle streams: {held.kib_each:.0f} KiB each, {held.core_share:.1%} of a core in all")
    if options.json is not None:
        documents = [asdict(each) for each in (*found, held) if each is not None]
        options.json.write_text(json.dumps(documents, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    command(main)
