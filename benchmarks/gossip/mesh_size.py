"""A peer's traffic and CPU time by the size of its mesh, while a region is lost. Simulated.

    python -m benchmarks.gossip.mesh_size --sites 10 40 80

The sites lie in ten cloud regions, and each has one GPU and the model's file. All start within three seconds. One job
answers a client. After two minutes the region with its owner and its layers loses power. Figures are of the median
surviving peer:

    joining   until the job serves
    quiet     the minute before the loss
    loss      the minute after it

Traffic is what a site sends, without the headers of IP, UDP, TCP, TLS and gRPC. CPU time is that of the daemon's own
code. It leaves out system calls, gRPC, NAT traversal, the HTTP port, and the work whose results simulated peers share:
checking signatures, and decoding entries.
"""

from __future__ import annotations

import argparse
import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import cycle, pairwise, product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from benchmarks.command import command
from mesh.cli.tables import table
from mesh.scenarios import read_scenario
from simulations.peers.virtual.network import PeerNetwork, VirtualStream
from simulations.peers.virtual.process import VirtualProcess, deterministic, quiet
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.virtual import Simulation
from topology.scenario import MeshScenario

#: The first is lost, and the client is in the second.
REGIONS: Final = (
    "eu-central-1", "eu-west-1", "eu-west-2", "us-east-1", "us-east-2", "us-west-2", "ca-central-1", "sa-east-1",
    "ap-northeast-1", "ap-southeast-1",
)  # fmt: skip
#: The GPU of a site, by whether it will be lost. The faster one draws the job there.
GPUS: Final = {False: "RTX 4090", True: "A100 80GB"}
#: The length of each phase of the timeline: settling, quiet, and after the loss.
PHASE_S: Final = 60


class Usage(NamedTuple):
    """What each site has used so far."""

    cpu_ns: Counter[str]
    sent_bytes: Counter[str]


def scenario_text(sites: int, phase_s: int = PHASE_S) -> str:
    """The scenario file for a mesh of so many sites."""
    names = [f"s{number}" for number in range(sites)]
    tables = "".join(
        f'[[sites]]\nname = "{name}"\nlocation = "{region}"\ndevices = ["{GPUS[region == REGIONS[0]]}"]\n\n'
        for name, region in zip(names, cycle(REGIONS))
    )
    return (
        f'duration = "{3 * phase_s} s"\n\n{tables}'
        f'[[jobs]]\nmodel = "llama-3-70b:Q4_K_M"\nowner = "s0"\nweights_at = {names}\n\n'
        '[[load]]\nfrom = "s1"\nstreams = 1\nprompt_tokens = 100\nanswer_tokens = 200\n\n'
        f'[[faults]]\nat = "{2 * phase_s} s"\nlose = "{REGIONS[0]}"\n'
    )


@contextmanager
def metered() -> Iterator[Usage]:
    """Count the CPU time and the traffic of all simulated peers within this block."""
    usage = Usage(Counter(), Counter())
    run, datagram, send = VirtualProcess._run, PeerNetwork.datagram, VirtualStream.send

    def timed_run(process: VirtualProcess) -> None:
        began_ns = time.thread_time_ns()
        run(process)
        usage.cpu_ns[process.name] += time.thread_time_ns() - began_ns

    def counted_datagram(network: PeerNetwork, process: VirtualProcess, source: str, address: str, data: bytes) -> None:
        usage.sent_bytes[process.place] += len(data)
        datagram(network, process, source, address, data)

    def counted_send(stream: VirtualStream, *item: Any, size_bytes: int = 0) -> None:
        source, target = stream._ends
        usage.sent_bytes[source] += size_bytes if source != target else 0
        send(stream, *item, size_bytes=size_bytes)

    with (
        patch.object(VirtualProcess, "_run", timed_run),
        patch.object(PeerNetwork, "datagram", counted_datagram),
        patch.object(VirtualStream, "send", counted_send),
    ):
        yield usage


def measure(scenario: MeshScenario, seed: int) -> dict[str, float]:
    """Run a scenario of `scenario_text`, and return its figures by their titles."""
    began_s, phase_s = time.process_time(), scenario.duration_s / 3
    survivors = {site.name for site in scenario.snapshot.sites}.difference(scenario.faults[0].sites)
    phases: list[tuple[float, float]] = []

    def end_phase() -> None:
        cpu_ns, sent_bytes = (median(counter[site] for site in survivors) for counter in usage)
        phases.append((cpu_ns / 1e9, sent_bytes / 1e3))
        for counter in usage:
            counter.clear()

    with metered() as usage, deterministic(seed), closing(Simulation(scenario, seed)) as run:
        run.prepare()
        for number in range(4):
            run.after(number * phase_s, end_phase)
        seen = run.play()
    (joining_s, joining_kb), _, (quiet_s, quiet_kb), (loss_s, loss_kb) = phases
    return {
        "joining, kB": joining_kb,
        "joining, CPU s": joining_s,
        "quiet, kB/s": quiet_kb / phase_s,
        "quiet, % of a core": 100 * quiet_s / phase_s,
        "loss, kB/s": loss_kb / phase_s,
        "loss, % of a core": 100 * loss_s / phase_s,
        **_outcome(scenario, seen, survivors),
        "the whole simulation, CPU s": time.process_time() - began_s,
    }


def _outcome(scenario: MeshScenario, seen: Observations, survivors: set[str]) -> dict[str, float]:
    fault = scenario.faults[0]
    dead_s = {(change.observer, change.site): change.at_s for change in seen.members if change.state == "dead"}
    known_s = max(dead_s.get(pair, math.inf) for pair in product(survivors, fault.sites))
    tokens_s = [0.0, *(at_s for request in seen.requests for at_s in request.tokens_s), seen.ended_s]
    return {
        "all know of every lost site, s": known_s - fault.at_s,
        "survivors declared dead": len({site for _, site in dead_s} & survivors),
        "longest pause, s": max(later - earlier for earlier, later in pairwise(tokens_s)),
        "failed requests": sum(bool(request.error) for request in seen.requests),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark for each size, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[10, 40], metavar="N", help="default: 10 40")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(arguments)
    if min(options.sites) < len(REGIONS):
        parser.error(f"--sites: every region needs a site, so this is at least {len(REGIONS)}")
    quiet()
    columns = []
    with TemporaryDirectory() as folder:
        for sites in options.sites:
            path = Path(folder, f"{sites}-sites.toml")
            path.write_text(scenario_text(sites))
            columns.append(measure(read_scenario(path), options.seed))
    rows = [[title, *(f"{round(column[title], 2):g}" for column in columns)] for title in columns[0]]
    table(["simulated sites", *map(str, options.sites)], rows)


if __name__ == "__main__":
    command(main)
