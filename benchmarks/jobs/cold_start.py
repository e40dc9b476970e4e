"""The time to a first answer of eight tokens from a GGUF file, beside llama-cli and ollama.

    python -m benchmarks.jobs.cold_start [--llama-cli PATH] [--ollama PATH] [--model FILE] [--runs 3]

Each time is that of the whole command, and the median of the runs. The peer has a data directory of its own and
default settings. A first run, which is listed apart, fills that directory. Programs that are not found are left out.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final
from urllib.request import urlopen

import psutil

from benchmarks.command import command
from benchmarks.jobs.failover import DEFAULT_MODEL
from mesh.cli.tables import table
from mesh.common.peer_lock import lock_holder
from simulations.processes import MESH, ending_on_signals, free_ports

QUESTION, TOKENS = "Why is the sky blue?", 8
#: A peer is left alone for this long before it counts as idle: it calibrates its devices meanwhile.
SETTLE_S: Final = 60.0
START_S: Final = 60.0


def _seconds(*words: object, env: Mapping[str, str] | None = None) -> float:
    began = time.perf_counter()
    subprocess.run(list(map(str, words)), env=env, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    return time.perf_counter() - began


def _median(runs: int, measure: Callable[[], float], between: Callable[[], object] = lambda: None) -> str:
    times = []
    for _ in range(runs):
        between()
        times.append(measure())
    return f"{median(times):.2f} s"


def isthmus(model: Path, folder: Path, runs: int) -> Iterator[tuple[str, str]]:
    """Measure `mesh run` without a peer and with one, and the memory of that peer's processes while it is idle."""
    listen, http = free_ports(2)
    own = {"MESH_DATA_DIR": str(folder), "MESH_LISTEN": f"127.0.0.1:{listen}", "MESH_HTTP": f"127.0.0.1:{http}"}
    own["MESH_COMPILE_KERNELS"] = "false"
    mesh = partial(_seconds, *MESH, env={**os.environ, **own, "XDG_CACHE_HOME": str(folder / "cache")})
    ask = partial(mesh, "run", model, QUESTION, "--max-tokens", TOKENS, "--keep-alive", 0)

    def idle_memory() -> str:
        mesh("down")
        mesh("up", "-d")
        time.sleep(SETTLE_S / 4)
        peer = psutil.Process(lock_holder(folder))
        idle_bytes = sum(each.memory_info().rss for each in (peer, *peer.children(recursive=True)))
        return f"{idle_bytes / 2**20:.0f} MiB"

    try:
        yield "`mesh run`, the first time", f"{ask():.2f} s"
        time.sleep(SETTLE_S)
        yield "`mesh run`, no peer running", _median(runs, ask, partial(mesh, "down"))
        yield "`mesh run`, a peer but no model loaded", _median(runs, ask)
        yield "an idle peer's processes (resident)", idle_memory()
        (folder / "weights").mkdir(exist_ok=True)  # as after a download or a transfer: the store process then runs
        yield "the same with its store of weights", idle_memory()
    finally:
        mesh("down")


@contextmanager
def _ollama_server(program: str, env: Mapping[str, str]) -> Iterator[None]:
    with subprocess.Popen([program, "serve"], env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            deadline = time.monotonic() + START_S
            while subprocess.run([program, "ps"], env=env, capture_output=True, check=False).returncode:
                if time.monotonic() > deadline:
                    raise TimeoutError("ollama does not start")
                time.sleep(0.1)
            yield
        finally:
            server.terminate()


def ollama(program: str, model: Path, folder: Path, runs: int) -> tuple[str, str]:
    """Measure `ollama run` with its server running and no model loaded."""
    host = f"127.0.0.1:{free_ports(1)[0]}"
    env = {**os.environ, "HOME": str(folder), "OLLAMA_HOST": host, "OLLAMA_NO_CLOUD": "1"}
    (folder / "Modelfile").write_text(f"FROM {model}\nPARAMETER num_predict {TOKENS}\n")
    with _ollama_server(program, env):
        _seconds(program, "create", "model", "-f", folder / "Modelfile", env=env)

        def unload() -> None:
            _seconds(program, "stop", "model", env=env)
            while json.load(urlopen(f"http://{host}/api/ps", timeout=START_S))["models"]:
                time.sleep(0.1)

        ask = partial(_seconds, program, "run", "model", QUESTION, env=env)
        return "`ollama run`, its server but no model loaded", _median(runs, ask, unload)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, default=Path(f"{DEFAULT_MODEL}.Q4_1.gguf"))
    parser.add_argument("--llama-cli", default=shutil.which("llama-cli"))
    parser.add_argument("--ollama", default=shutil.which("ollama"))
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    model, rows = options.model.resolve(), list[tuple[str, str]]()
    with ending_on_signals(), tempfile.TemporaryDirectory() as scratch:
        if options.llama_cli:
            ask = partial(_seconds, options.llama_cli, "-m", model, "-p", QUESTION, "-n", TOKENS, "--single-turn")
            rows.append(("llama-cli", _median(options.runs, ask)))
        if options.ollama:
            rows.append(ollama(options.ollama, model, Path(scratch), options.runs))
        rows += isthmus(model, Path(scratch, "peer"), options.runs)
    table(["what", ""], [list(row) for row in rows], right=[1])
    return 0


if __name__ == "__main__":
    command(main)
