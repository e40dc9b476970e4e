"""The named drills: a file in `scenarios/` for each that is only a timeline, and a module for each other."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from topology.scenario import MeshScenario

_FOLDER: Final = Path(__file__).with_name("scenarios")
ROLLING_UPGRADE, TWO_HOMES = "rolling-upgrade", "two-homes"
SLEEP_AND_WAKE, LOSE_REGION, SLOW_LINKS = "sleep-and-wake", "lose-region", "slow-links"
#: The descriptions of the drills that have no file.
CODED: Final = {
    ROLLING_UPGRADE: "sites of an earlier build are upgraded one after the other, under load",
    TWO_HOMES: "two homes and a hub share a model through reboots, new addresses and a night",
    SLEEP_AND_WAKE: "a PC and a priced machine sleep, wake for requests, and one is preempted",
    LOSE_REGION: "kill -9 of the region with the job's owner and the authority, under load",
}


class Drill(NamedTuple):
    """A drill's file: a scenario with one job and one load, whose sites are roles, and the names of its `checks`."""

    name: str
    scenario: MeshScenario
    checks: tuple[str, ...]

    def with_job(self, model: str, constraints: Mapping[str, Any], text: int | None = None) -> Drill:
        """The drill on a `model`, with further constraints, and with a prompt of `text` tokens."""
        (job,), (load,) = self.scenario.jobs, self.scenario.loads
        job = replace(job, source=model, constraints={**constraints, **job.constraints})
        load = replace(load, prompt_tokens=text or load.prompt_tokens)
        return self._replace(scenario=replace(self.scenario, jobs=(job,), loads=(load,)))


def descriptions() -> dict[str, str]:
    """What each drill does, by its name."""
    return {file.stem: _read(file.stem)["name"] for file in sorted(_FOLDER.glob("[!_]*.toml"))} | CODED


def read_drill(name: str) -> Drill:
    """Read the file of a drill."""
    from mesh.scenarios import build_scenario  # `mesh drill list` should not wait for this import

    document = _merged(_read("_common"), _read(name))
    checks = tuple(document.pop("checks", ()))
    return Drill(name, build_scenario(document), checks)


def _read(name: str) -> dict[str, Any]:
    return tomllib.loads((_FOLDER / f"{name}.toml").read_text(encoding="utf-8"))


def _merged(common: Any, own: Any) -> Any:
    if isinstance(common, dict):
        return common | {key: _merged(common.get(key), value) for key, value in own.items()}
    return list(map(_merged, common, own, strict=True)) if isinstance(common, list) else own
