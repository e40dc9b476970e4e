"""How long answers wait on real peers whose weights take minutes to travel.

    python -m benchmarks.jobs.heavy_weights [CASE ...] [--model FILE.gguf] [--memory 180MiB] [--mbits 4]

Three sites with identities, default settings and disks of their own are linked by 4 Mbit/s and 30 ms. Only s0 has the
file, and the model needs two sites. It runs on s0 and s1, and a client at s2 asks without a break. Needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise, permutations
from pathlib import Path
from statistics import median
from typing import Final

import mesh
from benchmarks.command import command
from simulations.processes import (
    MESH,
    DrillError,
    Fleet,
    Place,
    SiteSpec,
    ending_on_signals,
    wait_calibrated,
    wait_converged,
)
from simulations.wide_area import Line, Sites, enter, host

SITES: Final = ("s0", "s1", "s2")
_WAIT_S: Final = 3600.0


class Trial:
    """The three running sites, and their job."""

    def __init__(self, fleet: Fleet, model: Path) -> None:
        self.fleet = fleet
        self._model = model
        self._id = ""

    @contextmanager
    def job(self) -> Iterator[mesh.Job]:
        """The job, as a client at s2 sees it."""
        with mesh.Mesh(self.fleet.address("s2"), token=self.fleet.token) as client:
            yield client.job(self._id)

    def run(self, *words: str, at: str = "s2") -> str:
        """Run a command at a site, and return its output."""
        line = [*MESH, *words, "--peer", self.fleet.address(at)]
        environment = {**os.environ, "MESH_TOKEN": self.fleet.token or ""}
        return subprocess.run(
            line, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=_WAIT_S
        ).stdout

    def submit(self, *words: str) -> None:
        """Submit the model at s0 while s2 is drained."""
        self.run("drain", "s2")
        self._id = self.run("submit", str(self._model), "--no-wait", *words, at="s0").strip()
        self.run("undrain", "s2")

    def until(self, condition: Callable[[mesh.JobStatus], bool], what: str) -> None:
        """Wait for a state of the job, and say how long that took."""
        began_s = time.monotonic()
        with self.job() as job:
            while not condition(status := job.refresh()):
                if status.failure or time.monotonic() > began_s + _WAIT_S:
                    raise DrillError(f"not {what}: {status}")
                time.sleep(1)
        print(f"{what} after {time.monotonic() - began_s:.0f} s: {_described(status)}", flush=True)

    def ready(self) -> None:
        """Wait until the job serves."""
        self.until(lambda status: status.state == "ready", "ready")

    @contextmanager
    def asking(self, what: str) -> Iterator[None]:
        """Ask without a break during the block, and until a further answer has ended. Says the longest wait."""
        times_s: list[float] = []
        is_over = threading.Event()

        def ask() -> None:
            with self.job() as job:
                is_last = False
                while not is_last:
                    is_last = is_over.is_set()
                    with job.stream(
                        "Once upon a time", max_tokens=24, ignore_eos=True, idle_timeout_s=_WAIT_S
                    ) as stream:
                        times_s.extend(time.monotonic() for _ in stream)
                waits_s = [later - at for at, later in pairwise(times_s)]
                print(f"{what}: answers waited {max(waits_s):.1f} s, at the median {median(waits_s) * 1e3:.0f} ms")
                print(f"  {_described(status := job.refresh())}")
                print(*(f"  the last recovery, in ms: {each['ms']}" for each in status.recoveries[-1:]), flush=True)

        (thread := threading.Thread(target=ask, daemon=True)).start()
        time.sleep(5)
        yield
        is_over.set()
        thread.join(_WAIT_S)

    def silence(self, seconds: float) -> None:
        """Stop s1 for a while."""
        self.fleet.pause("s1")
        time.sleep(seconds)
        self.fleet.resume("s1")

    def lose(self, site: str) -> None:
        """Kill a site, after asking `mesh whatif` about that."""
        with self.asking(f"{site} is lost"):
            fate = json.loads(self.run("whatif", "--lose", site, "--json"))["losses"][0]["jobs"][0]
            print(f"whatif: {fate['stall_s']} s, with {fate['fetched_bytes']} bytes to fetch", flush=True)
            self.fleet.kill(site)


def _described(status: mesh.JobStatus) -> str:
    stages = [f"{each.rank0.site} {each.start}-{each.end}" for each in status.plan.stages] if status.plan else []
    return f"{', '.join(stages)}; context {status.plan and status.plan.context}; {status.survival.get('line', '')}"


def outages(trial: Trial) -> None:
    """Silences and a restart before the spare copies are in place, and losses afterwards."""
    trial.submit()
    time.sleep(45)
    trial.silence(15)
    trial.ready()
    with trial.asking("s1 is silent for 5 s"):
        trial.silence(5)
    with trial.asking("s1 starts again 5 s after a kill"):
        trial.fleet.kill("s1")
        time.sleep(5)
        began_s = time.monotonic()
        trial.fleet.start("s1")
        while trial.fleet.log("s1").count("\nready\n") < 2:
            trial.fleet.check()
            time.sleep(0.1)
        print(f"its peer took {time.monotonic() - began_s:.1f} s to start")
    print(trial.run("status"))
    for site in ("s1", "s0"):
        trial.until(lambda status: status.survival.get("spare_share") == 1, "copied")
        trial.lose(site)
        trial.fleet.start(site)
        time.sleep(10)


def copies(trial: Trial) -> None:
    """The pace of tokens beside the spare copies and after them, and a loss after a restart of all sites."""
    trial.submit()
    trial.ready()
    with trial.asking("spare copies travel"):
        time.sleep(20)
    trial.until(lambda status: status.survival.get("spare_share") == 1, "copied")
    with trial.asking("nothing else travels"):
        time.sleep(20)
    for site in SITES:
        trial.fleet.kill(site)
    for site in SITES:
        trial.fleet.start(site)
    wait_converged(trial.fleet, "s2", _WAIT_S)
    time.sleep(10)
    trial.ready()
    trial.until(lambda status: status.survival.get("spare_share") == 1, "copied")
    trial.lose("s0")


def first_load(trial: Trial) -> None:
    """Only the first load, for a very slow line."""
    trial.submit()
    trial.ready()
    with trial.asking("spare copies travel"):
        pass


def no_spares(trial: Trial) -> None:
    """A loss without spare copies."""
    trial.submit("-c", "spare_weights=false")
    trial.ready()
    trial.lose("s1")


def context(trial: Trial) -> None:
    """Another request needs a context that takes all three sites."""
    trial.submit()
    trial.ready()
    with trial.asking("another request has num_ctx=8192"), trial.job() as job:
        began_s = time.monotonic()
        job.generate("Hello", max_tokens=2, num_ctx=8192)
        print(f"that request took {time.monotonic() - began_s:.0f} s", flush=True)


CASES: Final = {
    "outages": outages,
    "no-spares": no_spares,
    "context": context,
    "copies": copies,
    "first-load": first_load,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}; default: all")
    parser.add_argument("--model", type=Path, default=Path(".models/SmolLM2-135M-Instruct.Q4_1.gguf"))
    parser.add_argument("--memory", default="180MiB", help="of each site, which must not hold the model alone")
    parser.add_argument("--mbits", type=float, default=4.0)
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}")
    specs = [SiteSpec(name, (f"cpu,threads=1,memory={options.memory}",)) for name in SITES]
    for case in options.cases or CASES:
        with ending_on_signals(), Sites(len(SITES)) as sites, tempfile.TemporaryDirectory() as folder:
            for pair in permutations(range(len(SITES)), 2):
                sites.set(*pair, Line(options.mbits * 1e6, 0.03))
            enter(sites.spaces[-1])
            places = {name: Place(host(number), sites.spaces[number]) for number, name in enumerate(SITES)}
            with Fleet(specs, places=places, settings={"preload": "auto"}, own_disks=True) as fleet:
                wait_converged(fleet, SITES[0], _WAIT_S)
                wait_calibrated(fleet, SITES[0], _WAIT_S)
                trial = Trial(fleet, model := Path(shutil.copy(options.model, folder)))
                plan = json.loads(trial.run("plan", str(model), "--json", at="s0"))
                print(f"with all sites, the plan takes {', '.join(plan['sites'])}")
                CASES[case](trial)


if __name__ == "__main__":
    command(main)
