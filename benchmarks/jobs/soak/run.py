"""Plays a soak's faults, one at a time, while its clients ask."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct

import mesh
from benchmarks.jobs.soak.clients import PATIENCE_S, ClientProcess, Orders
from benchmarks.jobs.soak.cluster import NAME, REGIONS, Census, Cluster
from benchmarks.jobs.soak.faults import Fault
from benchmarks.jobs.soak.figures import BASELINE_S, Client, Figures, Strike, figures
from benchmarks.jobs.soak.questions import references
from mesh.cli.tables import say
from simulations.processes import DrillError

CLIENTS: Final = (Client("python", "eu1"), Client("http", "eu2"), Client("python", "us1"), Client("http", "us2"))
#: How long surplus owners and workers get to end, after the last fault. An idle worker is not surplus.
TIDYING_S: Final = 120.0


class Outcome(Struct, frozen=True):
    """The result of a soak."""

    clients: Figures
    start: Census
    #: None if the soak broke off, for the reason in `broke_off`.
    end: Census | None
    broke_off: str


def soak(cluster: Cluster, faults: Iterator[Fault], seconds: float) -> Outcome:
    """Begin `faults` for so many seconds, and at least one. Raises MeshError if the clients get no first answers."""
    with cluster.connect() as client:
        questions = references(client.job(NAME))
    fleet, strikes, end, broke_off = cluster.fleet, list[Strike](), None, ""
    with contextlib.ExitStack() as stack:
        clients = []
        for number, each in enumerate(CLIENTS):
            address = fleet.http_address(each.site) if each.protocol == "http" else fleet.address(each.site)
            orders = Orders(each, address, fleet.token, NAME, questions[number :: len(CLIENTS)])
            clients.append(stack.enter_context(contextlib.closing(ClientProcess(cluster.spaces[each.site], orders))))
        for _ in range(len(questions) // len(CLIENTS)):  # until the prefix cache has each client's prompts
            _wait_for_answers(cluster, clients)
        time.sleep(BASELINE_S)
        start, deadline = cluster.census(), time.monotonic() + seconds
        try:
            while not strikes or time.monotonic() < deadline:
                _play(cluster, fault := next(faults), strikes)
                _wait_for_answers(cluster, clients)
                time.sleep(fault.calm_s)
            cluster.within(TIDYING_S, lambda: cluster.census().is_tidy)
            end = cluster.census()
        except mesh.MeshError as error:
            broke_off = str(error)
        for process in clients:
            process.finish()
    return Outcome(figures([each for process in clients for each in process.attempts], strikes), start, end, broke_off)


def _play(cluster: Cluster, fault: Fault, strikes: list[Strike]) -> None:
    """Strike, and undo that when the fault's time is over. It joins the `strikes` at once, in case that fails."""
    status = cluster.status()
    rings = [status.plan.stages, *(replica.stages for replica in status.plan.replicas)] if status.plan else []
    stages = {shard.site for ring in rings for stage in ring for shard in stage.shards}
    stages = set(filter(cluster.workers, stages))  # a further ring may still fetch its weights
    site = fault.site(owner=status.owner, stages=stages, sites=REGIONS)
    roles = [role for role, sites in (("owner", {status.owner}), ("stage", stages)) if site in sites]
    promised_s, line = status.survival.get("pause_s"), status.survival.get("line", "")
    say(f"{time.strftime('%X')} fault {len(strikes) + 1}: {fault.kind} at {site}; {line}", stderr=True)
    strike = Strike(fault.kind, site, roles, promised_s, line, sorted(stages), status.standing_by, time.monotonic())
    strikes.append(strike)
    undo = cluster.strike(fault.kind, site)
    time.sleep(fault.lasts_s)
    undo()
    strike.undone_s = time.monotonic()


def _wait_for_answers(cluster: Cluster, clients: Sequence[ClientProcess]) -> None:
    """Wait until each client has an answer to a new request. Raises DrillError."""
    since_s = time.monotonic()

    def waiting() -> list[str]:
        errors = {each.client: [last.error for last in each.attempts[-1:] if last.error] for each in clients}
        unanswered = (each.client for each in clients if not each.is_answered_since(since_s))
        return [": ".join([str(client), *errors[client]]) for client in unanswered]

    if not cluster.within(PATIENCE_S, lambda: not waiting()):
        raise DrillError(f"no answer for {PATIENCE_S:g} s while no fault lasted: {'; '.join(waiting())}")
