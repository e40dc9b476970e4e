"""Measures what a stream of about 20 tokens a second costs the peers' daemons, in percent of a core.

    python -m benchmarks.jobs.daemon_load [--tokens N]

The model and the peers are those of `benchmarks.jobs.gpu_pace`. An emulated round trip between two stages sets the
rate, at which no tokens are batched. Site a owns the job and answers over HTTP. `helpers` are a daemon's child
processes other than workers, and `idle` is the daemon while the job has no request.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import psutil

from benchmarks import serve
from benchmarks.command import command
from benchmarks.jobs import thin_model
from benchmarks.jobs.gpu_pace import DEVICE, SITES, TOP_K, Load, run, serving
from mesh.cli.tables import table
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

RTT_MS: Final = 42.0
IDLE_S: Final = 10.0


def _cpu_s(pid: int) -> tuple[float, float]:
    """The CPU seconds of a daemon, and of its helpers."""
    daemon = psutil.Process(pid)
    helpers = [each for each in daemon.children(recursive=True) if "mesh.worker" not in " ".join(each.cmdline())]
    return sum(daemon.cpu_times()[:2]), sum(sum(each.cpu_times()[:4]) for each in helpers)


def _percent(fleet: Fleet, work: Callable[[], object]) -> tuple[np.ndarray, float]:
    """Return the load during `work`, [sites, daemon or helpers], and the seconds that it took."""
    before, began = np.array([_cpu_s(fleet.pid(site)) for site in SITES]), time.perf_counter()
    work()
    seconds = time.perf_counter() - began
    return 100 * (np.array([_cpu_s(fleet.pid(site)) for site in SITES]) - before) / seconds, seconds


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.daemon_load",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--tokens", type=int, default=400, metavar="N", help="the length of the stream")
    tokens = parser.parse_args(arguments).tokens
    if tokens < 1:
        parser.error("--tokens must be at least 1")
    sites = [SiteSpec(name, (DEVICE,)) for name in SITES]
    with (
        ending_on_signals(),
        tempfile.TemporaryDirectory() as folder,
        Fleet(sites, rtts_ms={frozenset(SITES): RTT_MS}, http=True, identities=True) as fleet,
    ):
        model = thin_model.write(Path(folder, "narrow.gguf"), thin_model.NARROW)
        wait_converged(fleet, SITES[0], serve.TIMEOUT_S)
        with serving(fleet, model, "stages") as ours:
            run(ours, Load(1, 100, TOP_K))  # meanwhile the successor gets ready
            busy, seconds = _percent(fleet, lambda: run(ours, Load(1, tokens, TOP_K)))
            idle, _ = _percent(fleet, lambda: time.sleep(IDLE_S))
    rows = [
        [site, *(f"{figure:.1f}" for figure in (tokens / seconds, *busy[index], idle[index, 0]))]
        for index, site in enumerate(SITES)
    ]
    table(["site", "tokens/s", "daemon", "helpers", "idle"], rows)
    return 0


if __name__ == "__main__":
    command(main)
