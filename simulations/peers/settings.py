"""The table `[simulator]` of a scenario file: what a seed adds to sites, jobs, loads and faults.

With this table, all faults end at the scenario's duration. The mesh then has to recover, and to end its jobs cleanly.
A scenario with this table and without jobs is a *toy*: its links are drawn, and its `users` submit the toy `model`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any, Final

import msgspec

from mesh.daemon.owner.planning.capacity import RECOVERY_TIMEOUT_S
from mesh.errors import ConfigError
from simulations.peers.power import SleepingMachine
from simulations.peers.stand_ins import MODEL
from simulations.peers.virtual.network import HOME, SYMMETRIC
from simulations.peers.weights.world import WeightsSetup
from topology import ConstraintError, Constraints
from topology.model import ModelSpec

#: Answers have fewer tokens than this, unless a scenario says more.
TOKENS: Final = 50
#: A budget that no run spends.
AMPLE_BUDGET: Final = 100.0

#: The keys that only a toy has.
TOY_KEYS: Final = {"users", "visitors", "constraints", "accounts", "sleepers", "budget_per_day", "model", "weights"}

_Count = Annotated[int, msgspec.Meta(ge=0, le=1000)]


@dataclass(frozen=True, kw_only=True)
class SimulatorSettings:
    """The keys of the table."""

    #: Added to the seed of a run.
    seed: int = field(default=0, kw_only=False)
    #: Whether one user sends poison prompts, which make workers fail.
    poisons: bool = False
    #: Whether a further user submits trainings.
    trains: bool = False
    #: Whether a further user runs tasks.
    tasks: bool = False
    #: An answer to one of the simulator's own users has fewer tokens than this.
    tokens: Annotated[int, msgspec.Meta(ge=4)] = TOKENS
    #: Some of their prompts have up to so many tokens. With 0 all are short.
    long_prompts: Annotated[int, msgspec.Meta(ge=0)] = 0
    #: The sites that can only dial out, each with its kind of router: "home" or "symmetric".
    routers: Mapping[str, str] = field(default_factory=dict)
    #: Whether the models have recurrent layers, so that stages go back by snapshots and replay.
    recurrent: bool = False
    #: Whether first stages run a draft model, so that a request which is alone in a ring gets draft trees.
    draft_model: bool = False
    #: Whether each site's account asks after every fault, or only after the last. Some races need an idle ring.
    asks_between: bool = True
    #: How long requests wait for capacity. A short time lets a sleep of seconds stand for a night.
    recovery_timeout_s: float = RECOVERY_TIMEOUT_S

    # `TOY_KEYS`

    #: How many users submit a job each, and how many further users send requests to those jobs.
    users: _Count = 0
    visitors: _Count = 0
    #: The constraints of the first user's job. The user submits without them if no plan meets them.
    constraints: Mapping[str, Any] = field(default_factory=dict)
    #: The sites whose accounts are the first users. The other users have tokens.
    accounts: Sequence[str] = ()
    #: The sites that sleep when idle, and that the hub wakes. Users then leave long gaps between their requests.
    sleepers: Mapping[str, SleepingMachine] = field(default_factory=dict)
    budget_per_day: float | None = None
    #: The model's shape. A file gives the fields that differ from the default.
    model: ModelSpec = MODEL
    #: None if every site has the model's file.
    weights: WeightsSetup | None = None

    @property
    def sites(self) -> set[str]:
        """All sites that the settings name."""
        return {*self.routers, *self.accounts, *self.sleepers, *(self.weights.sites if self.weights else ())}


def read_settings(table: Mapping[str, Any]) -> SimulatorSettings:
    """Convert the table of a file. Raises ConfigError."""
    if unknown := table.keys() - {each.name for each in fields(SimulatorSettings)}:
        raise ConfigError(f"{', '.join(sorted(unknown))}: no such key")
    try:
        settings = msgspec.convert({key: table[key] for key in table if key != "model"}, SimulatorSettings)
        Constraints.parse(settings.constraints)
        # msgspec skips the unknown keys of a dataclass, which its constructor refuses.
        WeightsSetup(**table.get("weights") or {})
        for machine in table.get("sleepers", {}).values():
            SleepingMachine(**machine)
        model = replace(MODEL, **{**table.get("model", {}), "name": MODEL.name})
    except (msgspec.ValidationError, ConstraintError, TypeError) as error:
        raise ConfigError(str(error)) from None
    if set(settings.routers.values()) - {HOME, SYMMETRIC}:
        raise ConfigError(f'routers: give each site "{HOME}" or "{SYMMETRIC}"')
    return replace(settings, model=model)


def settings_table(settings: SimulatorSettings) -> dict[str, Any]:
    """The inverse of `read_settings`. Of the defaults, the table has only the seed."""
    table = {"seed": settings.seed, **_changed(settings, SimulatorSettings())}
    if "model" in table:
        table["model"] = _changed(settings.model, MODEL)
    return dict(msgspec.to_builtins(table))


def _changed(value: Any, default: Any) -> dict[str, Any]:
    names = (each.name for each in fields(default))
    return {name: getattr(value, name) for name in names if getattr(value, name) != getattr(default, name)}
