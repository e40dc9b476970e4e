"""The checks of `mesh doctor` for sleep and wake. None runs a command of the configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

import trio

from mesh.cli.site.findings import FAULT, NOTICE, OK, Finding
from mesh.config import PeerConfig
from mesh.daemon.power.logind import needs_setuid
from mesh.daemon.power.machine import LocalMachine
from mesh.daemon.power.recipes import commands_of, flaw_of

#: The problems of `mesh status` that are faults here.
CAUSES: Final = ("recipe", "stop")
_SOUND: Final = "nothing says that it would fail; it was not run"


def recipes(config: PeerConfig, status: Mapping[str, Any] | None) -> Iterator[Finding]:
    """Yield a finding for each command, and for each site in `wake` that lacks something.

    A peer that runs has tried its commands itself, with its service's rights and PATH. Its `status` has the results.
    """
    rows = () if status is None else status.get("sites", ())
    power: Mapping[str, Any] = next((row.get("power", {}) for row in rows if row["site"] == config.site), {})
    findings = {key: Finding(key, OK, _SOUND) for key in power.get("sound", ())}
    findings |= {key: _tried(config, key, command) for key, command in commands_of(config)}
    yield from (finding for key, finding in findings.items() if key not in power.get("flaws", ()))
    for problem in () if status is None else status.get("problems", ()):
        if problem["cause"] in CAUSES:
            yield Finding(problem["where"], FAULT, problem["found"], problem["advice"])
    by_command = [site for site, method in config.wake.items() if method.command and not method.stop_command]
    for site in power.get("unstoppable", by_command):
        advice = "add a stop_command: without one, the budget cannot end a machine that hangs"
        yield Finding(f"wake.{site}", NOTICE, "only the machine can stop itself", advice)
    for site in power.get("unpaid", ()):
        yield Finding(f"wake.{site}", FAULT, "it has a price, and there is no budget", "set `budget_per_day`")


def _tried(config: PeerConfig, key: str, command: tuple[str, ...]) -> Finding:
    is_sleep = key == "sleep_command"
    if flaw := trio.run(partial(flaw_of, command, LocalMachine(config.data_dir), stops_this_machine=is_sleep)):
        return Finding(key, FAULT, *flaw)
    if is_sleep and needs_setuid(command):
        return Finding(
            key, NOTICE, "sudo does not work in a service of systemd", "write `systemctl poweroff` or the like"
        )
    return Finding(key, OK, _SOUND)
