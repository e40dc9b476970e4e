"""Compares one device, as installed, with llama-server: for a prompt and for decoding.

    python -m benchmarks.jobs.one_device [--model FILE.gguf] [--threads N] [--rounds N] [--llama-bin DIR] [--json]

"isthmus" has the llama.cpp that this account's peers use, so run it after a peer has compiled one, or after
`mesh kernels`. "isthmus, wheel" has the one that pip installed. llama-server is the wheel's with the kernels of
"isthmus", or that in DIR. The servers take turns, and each gets the same prompt of random tokens over HTTP, new in each
round. The prompt's rate counts the time to the first token, and decoding the time from there to the last.
"""

from __future__ import annotations

import argparse
import json
import random
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, Final

import trio

from benchmarks import serve
from benchmarks.command import command
from mesh.cli.tables import table
from simulations.processes import ending_on_signals

PROMPT, TOKENS, CONTEXT = 512, 48, 1024
#: Stated speeds spare the calibration, which would disturb the other servers.
DEVICE: Final = "cpu,flops=5e10,bandwidth=1e10"
#: Ordinary tokens in any vocabulary.
_IDS: Final = range(1000, 20_000)


async def _rates(address: str, prompt: list[int], tokens: int) -> dict[str, float]:
    with trio.fail_after(serve.TIMEOUT_S):
        times = await serve.token_times(address, prompt, tokens)
    return {"prompt_per_s": len(prompt) / times[0], "decoded_per_s": (tokens - 1) / (times[-1] - times[0])}


def measure(servers: Mapping[str, str], rounds: int) -> Iterator[dict[str, Any]]:
    """Yield a row for each round and server, after a short warm-up. `servers` has their addresses by name."""
    chance = random.Random(0)
    for address in servers.values():
        trio.run(_rates, address, chance.choices(_IDS, k=16), 8)
    for number in range(1, rounds + 1):
        prompt = chance.choices(_IDS, k=PROMPT)
        for name, address in servers.items():
            yield {"round": number, "server": name, **trio.run(_rates, address, prompt, TOKENS)}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.one_device",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--model", type=Path, default=serve.FILE, metavar="FILE.gguf")
    parser.add_argument("--threads", type=int, default=1, metavar="N")
    parser.add_argument("--rounds", type=int, default=3, metavar="N")
    parser.add_argument("--llama-bin", type=Path, metavar="DIR", help="the folder with llama-server")
    parser.add_argument("--json", action="store_true", help="print the rows as JSON")
    options = parser.parse_args()
    device, wheel = f"{DEVICE},threads={options.threads}", str(distribution("xllamacpp").locate_file(""))
    with ending_on_signals(), ExitStack() as running:
        servers = {
            name: running.enter_context(serve.our_peer(device, 1, options.model, CONTEXT, settings))
            for name, settings in (("isthmus, wheel", {"llama_library": wheel}), ("isthmus", {}))
        }
        theirs = serve.llama_process(options.llama_bin, options.model, options.threads, 1, CONTEXT)
        servers["llama-server"], _ = running.enter_context(theirs)
        rows = list(measure(servers, options.rounds))
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        table(list(rows[0]), [[f"{v:.1f}" if isinstance(v, float) else str(v) for v in row.values()] for row in rows])


if __name__ == "__main__":
    command(main)
