"""Compares a peer with llama.cpp's own server, serving a GGUF file to several clients at once.

    python -m benchmarks.serve [--llama-bin DIR] [--json] [--clients N ...] [--threads N] [--tokens N] [--idle N]
    python -m benchmarks.serve --rates R ... [--first-ms MS] [--gap-ms MS]

The two run one after the other. llama.cpp's server comes from the library that the peer's workers use, or is
`llama-server` in DIR. Each client streams one completion after another over OpenAI's API, with its own prompts. Both
servers have the same file and threads, and capacity for all clients. A row has the total tokens/s, and the latencies
that a client sees: to the first token, and between tokens.

With `--rates` requests arrive at random times, R a second on average, whether or not earlier ones are answered. A row
then has the answers per second that met the targets for the first token and for the mean gap (goodput,
arXiv:2401.09670).

Last come the costs of the HTTP port itself and of idle streams, as `benchmarks.ports.http_cost` measures them.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import trio

import mesh
from benchmarks.command import command
from benchmarks.ports import http_cost
from mesh.cli.tables import table
from mesh.devices.ggml_process import listed
from simulations.processes import Fleet, SiteSpec, ending_on_signals, free_ports, wait_converged

FILE = Path(".models/SmolLM2-135M-Instruct.Q4_1.gguf")
#: Positions for each client: a prompt and an answer.
CONTEXT = 512
REQUESTS = 3
TIMEOUT_S = 300.0
#: With `--rates`: how long requests keep arriving, and how many a server can run at once.
OPEN_S, ROOM = 30.0, 32
#: The load under which the HTTP port's own cost is taken.
PORT_STREAMS, PORT_TOKENS, PORT_GAP_S = (1, 64), 200, 0.05


@contextmanager
def our_peer(
    device: str, clients: int, model: Path = FILE, context: int = CONTEXT, settings: Mapping[str, Any] | None = None
) -> Iterator[str]:
    """Start a peer that serves a model on one device, and yield its HTTP address."""
    (port,) = free_ports(1)
    site = SiteSpec("here", (device,), settings={"http": f"127.0.0.1:{port}", **(settings or {})})
    with Fleet([site]) as fleet:
        wait_converged(fleet, "here", TIMEOUT_S)
        with mesh.connect(fleet.address("here")) as client:
            wanted = {"context": context, "concurrency": clients, "draft": "off"}
            client.submit(model, "auto", wanted).wait(TIMEOUT_S)
            yield f"127.0.0.1:{port}"


#: Runs the library's server until it is killed: file, port, threads, clients, positions.
_LIBRARY = """
import sys, threading, xllamacpp
file, port, threads, clients, positions = sys.argv[1], *map(int, sys.argv[2:])
params = xllamacpp.CommonParams()
params.model.path, params.port, params.n_parallel, params.n_ctx = file, port, clients, positions
params.cpuparams.n_threads = params.cpuparams_batch.n_threads = threads
server = xllamacpp.Server(params)
threading.Event().wait()
"""


@contextmanager
def llama_server(programs: Path | None, threads: int, clients: int) -> Iterator[str]:
    """Start llama.cpp's server with the file, and yield its address."""
    with llama_process(programs, FILE, threads, clients) as (address, _):
        yield address


@contextmanager
def llama_process(
    programs: Path | None, model: Path, threads: int, clients: int, context: int = CONTEXT
) -> Iterator[tuple[str, int]]:
    """Start llama.cpp's server with a model, and yield its address and its process id."""
    (port,) = free_ports(1)
    positions = context * clients
    given: list[Any] = [sys.executable, "-c", _LIBRARY, model, port, threads, clients, positions]
    if programs is not None:
        given = [programs / "llama-server", "--model", model, "--port", port, "--threads", threads]
        given += ["--threads-batch", threads, "--parallel", clients, "--ctx-size", positions]
    words, env = list(map(str, given)), os.environ | ({} if programs else _own_kernels())
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=env) as server:
        try:
            trio.run(_answers, port)
            yield f"127.0.0.1:{port}", server.pid
        finally:
            server.terminate()


def _own_kernels() -> dict[str, str]:
    """The variables with which the wheel's server computes in this machine's own build of the same release, if any.

    Only the CPU's kernels are preloaded: the whole libllama brings C++ templates that crash the wheel.
    """
    build = listed().build
    kernels = Path(build.path).with_name("libggml-cpu.so")
    return {"LD_PRELOAD": str(kernels)} if build.pinned and kernels.exists() else {}


async def _answers(port: int) -> None:
    """Wait until the server has loaded the file."""
    with trio.fail_after(TIMEOUT_S):
        while True:
            try:
                async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                    await stream.send_all(f"GET /health HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode())
                    if b" 200 " in await stream.receive_some():
                        return
            except OSError:
                pass
            await trio.sleep(0.1)


async def token_times(address: str, prompt: str | Sequence[int], tokens: int) -> list[float]:
    """When each token's text came, in seconds after the request."""
    host, _, port = address.rpartition(":")
    body = json.dumps({"prompt": prompt, "stream": True, "max_tokens": tokens, "ignore_eos": True, "temperature": 0})
    head = f"POST /v1/completions HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n"
    times: list[float] = []
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        began, seen = time.perf_counter(), b""
        await stream.send_all(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        while True:
            received = await stream.receive_some()
            if not received:
                raise RuntimeError(f"{address} broke off: {seen[-200:]!r}")
            *lines, seen = (seen + received).split(b"\n")
            said = [json.loads(line[6:])["choices"] for line in lines if line.startswith(b"data: {")]
            times += [time.perf_counter() - began for choices in said if choices and choices[0]["text"]]
            if b"data: [DONE]" in map(bytes.strip, lines):
                break
    return times


async def _load(address: str, clients: int, tokens: int, requests: int) -> tuple[float, list[list[float]]]:
    """Seconds until all clients had all answers, and the times of each answer's tokens."""
    answers: list[list[float]] = []

    async def client(number: int) -> None:
        for turn in range(requests):
            prompt = f"Letter {number} of year {1900 + turn}. Dear sister, the harbour"
            answers.append(await token_times(address, prompt, tokens))

    began = time.perf_counter()
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for number in range(clients):
                nursery.start_soon(client, number)
    return time.perf_counter() - began, answers


def measure(address: str, clients: int, tokens: int) -> dict[str, float]:
    """Measure a closed-loop load of `clients` clients, after a short warm-up."""
    trio.run(_load, address, clients, 4, 1)
    took_s, answers = trio.run(_load, address, clients, tokens, REQUESTS)
    gaps = [after - before for times in answers for before, after in pairwise(times)]
    return {
        "tokens_per_s": clients * REQUESTS * tokens / took_s,
        "first_ms": median(times[0] for times in answers) * 1e3,
        "gap_ms": median(gaps) * 1e3,
        "gap_p95_ms": quantiles(gaps, n=20)[-1] * 1e3,
    }


async def _arrivals(address: str, rate: float, tokens: int) -> tuple[float, list[list[float]]]:
    """Like `_load`, but with Poisson arrivals at `rate` requests a second."""
    answers: list[list[float]] = []
    chance = random.Random(0)

    async def ask(number: int) -> None:
        answers.append(await token_times(address, f"Letter {number}. Dear sister, the harbour", tokens))

    began = time.perf_counter()
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            number = 0
            while time.perf_counter() - began < OPEN_S:
                nursery.start_soon(ask, number)
                number += 1
                await trio.sleep(chance.expovariate(rate))
    return time.perf_counter() - began, answers


def measure_rate(address: str, rate: float, tokens: int, first_ms: float, gap_ms: float) -> dict[str, float]:
    """Measure goodput under an open-loop load of `rate` requests a second."""
    trio.run(_load, address, 2, 4, 1)
    took_s, answers = trio.run(_arrivals, address, rate, tokens)
    kept = sum(
        times[0] * 1e3 <= first_ms and (times[-1] - times[0]) * 1e3 <= gap_ms * (tokens - 1) for times in answers
    )
    return {
        "in_target_per_s": kept / took_s,
        "in_target": kept / len(answers),
        "tokens_per_s": len(answers) * tokens / took_s,
        "first_ms": median(times[0] for times in answers) * 1e3,
    }


def measure_port(idle: int) -> dict[str, list[dict[str, Any]]]:
    """Rows of what the HTTP port costs without a model: for streams that get tokens, and for `idle` ones."""
    costs = [http_cost.measure(streams, PORT_TOKENS, PORT_GAP_S) for streams in PORT_STREAMS]
    return {"http": [asdict(each) for each in costs], "idle": [asdict(http_cost.idle(idle))]}


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.serve", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--llama-bin", type=Path, metavar="DIR", help="the folder with llama-server")
    parser.add_argument("--json", action="store_true", help="print the rows as JSON")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32], metavar="N")
    parser.add_argument("--threads", type=int, default=1, metavar="N")
    parser.add_argument("--tokens", type=int, default=64, metavar="N", help="tokens of each answer")
    parser.add_argument("--rates", type=float, nargs="+", default=[], metavar="R", help="requests a second")
    parser.add_argument("--first-ms", type=float, default=1000, metavar="MS", help="the target for a first token")
    parser.add_argument("--gap-ms", type=float, default=100, metavar="MS", help="the target for the mean gap after it")
    parser.add_argument("--idle", type=int, default=1000, metavar="N", help="idle streams; 0 leaves the port out")
    options = parser.parse_args(arguments)
    rows: list[dict[str, Any]] = []
    with ending_on_signals():
        for load in options.rates or options.clients:
            room = ROOM if options.rates else load
            servers = {
                "isthmus": our_peer(f"cpu,threads={options.threads}", room),
                "llama-server": llama_server(options.llama_bin, options.threads, room),
            }
            for name, server in servers.items():
                with server as address:
                    if options.rates:
                        found = measure_rate(address, load, options.tokens, options.first_ms, options.gap_ms)
                    else:
                        found = measure(address, load, options.tokens)
                rows.append({"server": name, "requests_per_s" if options.rates else "clients": load, **found})
        parts = {"serving": rows, **(measure_port(options.idle) if options.idle else {})}
    if options.json:
        print(json.dumps(parts, indent=2))
        return 0
    for part in parts.values():
        table(list(part[0]), [[f"{v:.3f}" if isinstance(v, float) else str(v) for v in row.values()] for row in part])
    return 0


if __name__ == "__main__":
    command(main)
