"""A working day in virtual time, on two priced machines that sleep, beside the same machines always on.

    python -m benchmarks.jobs.working_day [--seed N] [--idle SECONDS]

The real control plane runs in the simulator. The model needs both machines. The day is drawn, not recorded: from 9:00
to 17:30 somebody works in sessions of 25 minutes on average, with breaks of 20 and an hour for lunch, and sends a
request a minute in a session. The night is not run: sleeping machines are checked to be off, and the others cost their
price for 24 hours.
"""

from __future__ import annotations

import argparse
import random
import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from benchmarks.command import command
from mesh.cli.tables import table
from mesh.config.power import SLEEP_AFTER_S
from mesh.errors import MeshError
from simulations.peers.power import SleepingMachine
from simulations.peers.tokens import FIRST_TOKEN, VOCABULARY, tokens_of
from simulations.peers.user import MODEL_NAME, Client
from simulations.peers.virtual.process import VirtualProcess, chance_of, deterministic, quiet
from simulations.seeds.toy import Scenario

HOUR_S: Final = 3600.0
#: In hours after 9:00.
LUNCH, EVENING = 3.5, 8.5
SESSION_S, BREAK_S, REQUEST_S = 25 * 60.0, 20 * 60.0, 60.0
PROMPT_TOKENS, ANSWER_TOKENS = 200, 10
#: A PC that resumes from suspend, at the price of its electricity, and a cloud machine that boots.
MACHINES: Final = {"pc": SleepingMachine(0.05, boot_s=10.0), "cloud": SleepingMachine(1.10, boot_s=60.0)}
MEMORY_GIB: Final = {"laptop": 0.01, "pc": 6.0, "cloud": 6.0}


class Day(NamedTuple):
    """What a day has cost, the time to each first token, and how many requests failed or got wrong tokens."""

    cost: float
    first_tokens_s: list[float]
    lost: int
    wakes: int


def arrivals(chance: random.Random, hours: float = EVENING) -> list[float]:
    """The times of a day's requests, in seconds after 9:00."""
    times_s, now_s = [], 0.0
    while now_s < hours * HOUR_S:
        ends_s = now_s + chance.expovariate(1 / SESSION_S)
        while now_s < min(ends_s, hours * HOUR_S):
            if not LUNCH <= now_s / HOUR_S < LUNCH + 1:
                times_s.append(now_s)
            now_s += chance.expovariate(1 / REQUEST_S)
        now_s += chance.expovariate(1 / BREAK_S)
    return times_s


def replay(times_s: Sequence[float], idle_s: float, seed: int) -> Day:
    """Send requests at these times to machines that sleep after `idle_s`, or with 0 never do."""
    machines = {name: replace(each, idle_s=idle_s) for name, each in MACHINES.items() if idle_s}
    first_tokens_s, done, chance = [], [], chance_of(seed, "prompts")
    with deterministic(seed):
        world = Scenario(seed, MEMORY_GIB, users=0, sleepers=machines, budget_per_day=100.0).simulation()
        clock, morning_s = world.clock, idle_s + 120.0

        async def ask(client: Client, job: str) -> None:
            prompt = [chance.randrange(FIRST_TOKEN, VOCABULARY) for _ in range(PROMPT_TOKENS)]
            began_s, tokens = clock.now_s, list[int]()
            try:
                async with (await client.job(job)).stream(prompt, max_tokens=ANSWER_TOKENS, ignore_eos=True) as chunks:
                    async for chunk in chunks:
                        first_tokens_s.extend([clock.now_s - began_s] if chunk.token_ids and not tokens else [])
                        tokens += chunk.token_ids
            except MeshError:
                pass
            done.append(tokens == tokens_of(MODEL_NAME, prompt, ANSWER_TOKENS))

        async def work() -> None:
            await trio.sleep(10.0)
            client = Client(world.identities, user, chance)
            job = await client.submit(MODEL_NAME)
            async with trio.open_nursery() as nursery:
                for at_s in times_s:
                    await trio.sleep(max(0.0, morning_s + at_s - clock.now_s))
                    nursery.start_soon(ask, client, job.id)

        try:
            world.restart(list(MEMORY_GIB))
            user = VirtualProcess(clock, "user", "laptop", work)
            clock.run(morning_s - 1.0)
            assert not world.switches.on_since, "a machine is on before the day begins"
            clock.run(morning_s + times_s[-1] + idle_s + 300.0)
            assert not world.switches.on_since, "a machine stays on for the night"
        finally:
            world.close()
    always_on = 24 * sum(each.price_per_hour for each in MACHINES.values())
    cost = world.switches.cost(woken=True) if idle_s else always_on
    return Day(cost, first_tokens_s, len(times_s) - sum(done), max(world.switches.wakes.values(), default=0))


def main(arguments: Sequence[str] | None = None) -> None:
    """Replay one day on both kinds of machines, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="draws the day")
    parser.add_argument("--idle", type=float, default=SLEEP_AFTER_S, metavar="SECONDS", help="`sleep_after_s`")
    options = parser.parse_args(arguments)
    quiet()
    times_s, rows = arrivals(chance_of(options.seed, "day")), []
    for name, idle_s in ("always on", 0.0), ("sleeping", options.idle):
        day = replay(times_s, idle_s, options.seed)
        cuts = statistics.quantiles(day.first_tokens_s, n=100, method="inclusive")
        figures = (cuts[49], cuts[89], cuts[98], max(day.first_tokens_s))
        rows.append([name, f"{day.cost:.2f}", str(day.wakes), f"{day.lost} of {len(times_s)}"])
        rows[-1] += [f"{each:.2f}" for each in figures]
    table(["machines", "cost", "wakes", "lost", "first token, median s", "90 %", "99 %", "longest"], rows)


if __name__ == "__main__":
    command(main)
