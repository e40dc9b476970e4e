"""The simulator's own users, whom a scenario's settings ask for. Unlike a load, they are unruly.

They send prompts of any length, share prefixes, poison rings, come in crowds, train, and run tasks. In a toy they
submit their own jobs. Otherwise one of them adopts each of the scenario's jobs. At the end they cancel the jobs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from simulations.peers.accounts import SiteAccount
from simulations.peers.checks import CheckedRun
from simulations.peers.identities import OPERATOR
from simulations.peers.tasks import TaskUser
from simulations.peers.training import TrainingUser
from simulations.peers.user import RemoteUser, SimulatedUser
from simulations.peers.virtual.process import chance_of
from simulations.rehearsal.virtual_mesh import first_sites
from topology.scenario import FaultAction

#: Where sites sleep: the mean of users' gaps.
GAP_S: Final = 150.0
#: The faults that may destroy every record of a job.
_FORGETFUL: Final = (FaultAction.WIPE, FaultAction.FILL_DISK)


def add_users(run: CheckedRun, seed: int, job_ids: Mapping[str, str]) -> None:
    """Start the users of a run, and its sites' accounts. `job_ids` has the id of each of the scenario's jobs."""
    settings, identities, names = run.settings, run.world.identities, first_sites(run.scenario)
    submitters = tuple(_adopters(run, seed, job_ids) if job_ids else _toy_users(run, seed))
    for user in submitters:
        user.long_prompts = settings.long_prompts
        user.submits_again = run.has(*_FORGETFUL)
    run.users += submitters
    for name, site in run.sites.items():
        run.accounts.append(SiteAccount(identities, name, chance_of(seed, "account", name), submitters, site.owns))
    for number in range(settings.visitors):
        name, chance = f"visitor{number}", chance_of(seed, "visitor", number)
        run.users.append(RemoteUser(identities, name, names[-1 - number % len(names)], chance, tokens=5))
    last = next(name for name in reversed(names) if name not in settings.sleepers)
    if settings.trains:
        run.users.append(TrainingUser(identities, "trainer", last, chance_of(seed, "trainer")))
    if settings.tasks:
        run.users.append(TaskUser(run.tasks, identities, "program", last, chance_of(seed, "program")))
    for user in run.users:
        user.gap_s = GAP_S if settings.sleepers else 0.0


def _toy_users(run: CheckedRun, seed: int) -> Iterator[SimulatedUser]:
    settings, names = run.settings, first_sites(run.scenario)
    for number in range(settings.users):
        is_account = number < len(settings.accounts)
        user = SimulatedUser(
            run.world.identities,
            f"user{number}",
            settings.accounts[number] if is_account else names[number % len(names)],
            chance_of(seed, "user", number),
            poisons=settings.poisons and number == 0,
            tokens=settings.tokens,
            is_account=is_account,
        )
        user.guests = [f"visitor{each}" for each in range(settings.visitors)]
        user.constraints = {} if number else settings.constraints
        yield user


def _adopters(run: CheckedRun, seed: int, job_ids: Mapping[str, str]) -> Iterator[SimulatedUser]:
    for number, job in enumerate(run.scenario.jobs):
        chance, poisons = chance_of(seed, "user", number), run.settings.poisons and number == 0
        user = SimulatedUser(
            run.world.identities, OPERATOR, job.owner, chance, poisons=poisons, tokens=run.settings.tokens
        )
        user.model, user.repeats, user.constraints = job.model.name, run.floor.repeats, job.constraints
        user.adopt(job_ids[job.name])
        yield user
