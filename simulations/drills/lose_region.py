"""The drill `lose-region`, which follows docs/guide/keep-it-running.md."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Final

import mesh
from simulations.drills.asking import complete, expect, in_mid_answers, ready_job, topology, until
from simulations.drills.record import DrillRecord
from simulations.nat.internet import Internet, InternetAccess
from simulations.nat.typed import TypedFleet
from simulations.processes import ending_on_signals
from simulations.rig.answers import Answer
from topology.scenario import FaultAction

#: The first site of each region has the model's file. The first of all has the authority.
LOST, LEFT, LAPTOP = ("eu1", "eu2", "eu3"), ("us1", "us2"), "laptop"
DEVICE, NAME = "cpu,threads=1,memory=1GiB", "shared"
CLIENTS: Final = 3
LONG, SHORT = 160, 8


def run(model: Path) -> DrillRecord:
    """Run the drill on new machines. Raises DrillError if they cannot be set up."""
    with ending_on_signals(), Internet() as internet:
        machines = {site: internet.machine() for site in (*LOST, *LEFT)}
        with TypedFleet(internet, machines | {LAPTOP: internet.machine(InternetAccess.PORT_RESTRICTED)}) as fleet:
            _set_up(fleet, model)
            record = DrillRecord(fleet.call(LAPTOP, topology), fleet.call(LAPTOP, ready_job))
            try:
                _strike(fleet, record)
            except (mesh.MeshError, OSError) as error:
                record.problems.append(str(error))
            return record


def _set_up(fleet: TypedFleet, model: Path) -> None:
    """Start the sites. The job is submitted before the second region joins, so that it loses all its stages."""

    def options(site: str) -> tuple[str, ...]:
        (models := fleet.folder(site) / "models").mkdir()
        if site in (LOST[0], LEFT[0]):
            shutil.copy(model, models)
        (fleet.folder(site) / "peer.toml").write_text(f'models = "{models}"\n')
        return "--config", "peer.toml", "--region", site[:2], "--device", DEVICE

    def join(site: str) -> None:
        own = "--site", site, "--listen", "0.0.0.0:7700", "--invite", fleet.invite(site)
        fleet.type(site, "up", "-d", *own, *options(site))

    fleet.create_cluster(*options(LOST[0]))
    for site in LOST[1:]:
        join(site)
    fleet.type(LOST[0], "submit", model.name, "--name", NAME, "-c", "stages=2")
    for site in LEFT:
        join(site)
    fleet.type(LAPTOP, "join", fleet.invite(LAPTOP), "--device", "none")

    def is_protected() -> bool:
        return not set(fleet.call(LAPTOP, ready_job).successors) <= set(LOST)

    until(is_protected, "the job has a successor outside its region")


def _strike(fleet: TypedFleet, record: DrillRecord) -> None:
    ask = partial(complete, fleet, LAPTOP, NAME)
    whole = ask(Answer(()), LONG)
    expect(not whole.error, whole.error)
    before = fleet.call(LAPTOP, ready_job)
    expect(before.plan and {before.owner, *before.plan.sites} <= set(LOST), "the job has left its region too early")
    record.strike(FaultAction.LOSE, "eu", LOST)
    answers = [Answer(whole.tokens) for _ in range(CLIENTS)]
    with in_mid_answers(record, partial(ask, tokens=LONG), answers):
        for site in LOST:
            fleet.machines[site].namespace.ip("link set eth0 down")  # so no connection is reset
        for site in LOST:
            fleet.kill(site)
        late = ask(Answer(()), SHORT)  # one that begins while nobody owns the job
        late.expected = whole.tokens[: max(len(late.tokens), SHORT)]
        record.answers.append(late)
    record.saw(fleet.call(LAPTOP, ready_job))
