"""The drill `two-homes`: what happens to a model that two friends share. After each fault every site asks it."""

from __future__ import annotations

import contextlib
import json
import ssl
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.request import Request, urlopen

import mesh
from mesh.daemon.owner.planning.capacity import RECOVERY_TIMEOUT_S
from simulations.drills.asking import complete, expect, in_mid_answers, ready_job, topology
from simulations.drills.record import DrillRecord
from simulations.nat.homes import ADA, HUB, KIM, Homes
from simulations.nat.internet import Internet
from simulations.processes import DrillError, ending_on_signals
from simulations.rig.answers import Answer
from simulations.rig.prompts import COUNTING
from topology.scenario import FaultAction

#: SmolLM2-135M in four bits needs two such devices under these constraints. A recovery would shorten a longer context,
#: and go on at one home.
DEVICE, CONSTRAINTS = "cpu,threads=1,memory=600MiB", ("-c", "context=2048", "-c", "concurrency=12")
NAME: Final = "shared"
#: The tokens of an answer that a fault interrupts, and of one that only shows that the model answers.
LONG, SHORT = 160, 8
#: How long a router is off, and how soon after a fault every site has to get an answer.
OFF_S, BACK_S = 20.0, 120.0
NIGHT_S: Final = RECOVERY_TIMEOUT_S + 15.0


def run(model: Path) -> DrillRecord:
    """Run the drill on new machines. Raises DrillError if they cannot be set up."""
    with ending_on_signals(), Internet() as internet, Homes(internet) as homes:
        homes.set_up(DEVICE)
        return TwoHomes(homes, model).run()


class TwoHomes:
    """One run of the drill. Creating it submits `model` at Ada's, and raises DrillError if that fails."""

    def __init__(self, homes: Homes, model: Path) -> None:
        self._homes = homes
        homes.type(ADA, "submit", str(model.absolute()), "--name", NAME, *CONSTRAINTS)
        first = homes.call(ADA, ready_job)
        if first.plan is None or set(first.plan.sites) != {ADA, KIM}:
            raise DrillError(f"{model.name} does not need both homes: give SmolLM2-135M in four bits")
        self._record = DrillRecord(homes.call(ADA, topology), first)
        whole = self._ask(ADA, Answer(()), LONG)
        expect(not whole.error, whole.error)
        self._expected = whole.tokens

    def run(self) -> DrillRecord:
        """Apply the faults, up to the first from which the model does not return."""
        try:
            self._ask_everywhere()
            for action, target, sites, fault in self._faults():
                self._record.strike(action, target, sites)
                fault()
                self._ask_everywhere()
                self._record.saw(self._homes.call(KIM, ready_job))
            self._part()
        except (mesh.MeshError, OSError) as error:
            self._record.problems.append(str(error))
        return self._record

    def _faults(self) -> list[tuple[FaultAction, str, list[str], Callable[[], None]]]:
        return [
            (FaultAction.LOSE, f"a router for {OFF_S:g} s", [KIM], self._reboot_router),
            (FaultAction.RENUMBER, "a router", [ADA], self._readdress_router),
            (FaultAction.RENUMBER, HUB, [HUB], self._readdress_hub),
            (FaultAction.KILL, f"the hub, and restart {KIM} without it", [HUB], self._restart_without_hub),
            (FaultAction.SUSPEND, f"a home for {NIGHT_S:g} s", [KIM], lambda: self._sleep(KIM, NIGHT_S)),
            (FaultAction.SUSPEND, "the home that submitted the model", [ADA], lambda: self._sleep(ADA, 2 * OFF_S)),
            (FaultAction.JOIN, "as a guest", [HUB], self._serve_guest),
            (FaultAction.LOSE, "the power of all machines", [ADA, HUB, KIM], self._cut_power),
            (FaultAction.LOSE, "the large packets of an uplink", [KIM], self._drop_large_packets),
        ]

    def _reboot_router(self) -> None:
        with self._in_mid_answer(ADA):
            self._homes.router(KIM).restart(OFF_S)
        self._expect_owner(ADA)

    def _readdress_router(self) -> None:
        with self._in_mid_answer(KIM):
            self._homes.router(ADA).restart(new_address=True)

    def _readdress_hub(self) -> None:
        owner = self._homes.call(KIM, ready_job).owner
        self._homes.machines[HUB].change_address()
        time.sleep(OFF_S / 2)
        self._homes.publish_hub()
        if owner != HUB:
            self._expect_owner(owner)

    def _restart_without_hub(self) -> None:
        self._homes.kill(HUB)
        self._ask_everywhere(ADA, KIM)
        self._homes.type(KIM, "down")
        said = self._homes.type(KIM, "up", "-d")
        expect(f"{HUB} is the hub" in said, f"`mesh up` does not miss the hub: {said}")
        said = self._homes.type(KIM, "reach", check=False)
        expect(HUB in said and "all sites answer" not in said, f"`mesh reach` does not miss the hub: {said}")
        self._homes.type(HUB, "up", "-d")

    def _sleep(self, home: str, seconds: float) -> None:
        self._homes.pause(home)
        self._homes.router(home).namespace.ip("link set lan down")
        time.sleep(seconds)
        for site in self._homes.machines.keys() - {home}:
            with self._homes.post(site, "/v1/completions", {"model": NAME, "prompt": COUNTING}) as response:
                is_told = response.status == HTTPStatus.SERVICE_UNAVAILABLE and "Retry-After" in response.headers
                expect(is_told, f"{site} got {response.status} while the model waits: {response.read().decode()}")
        self._homes.router(home).restart()
        self._homes.resume(home)
        self._record.note(f"{home} wakes")

    def _cut_power(self) -> None:
        for site in self._homes.machines:
            self._homes.kill(site)
        for site in KIM, ADA, HUB:
            self._homes.type(site, "up", "-d")

    def _drop_large_packets(self) -> None:
        host = self._homes.machines[KIM].public_host
        for machine in self._homes.machines.values():
            machine.namespace.ip("link set eth0 gso_max_segs 1")  # packets cross one by one, as on real links
        self._homes.internet.backbone.nft(
            "table ip hole { chain forward { type filter hook forward priority filter; "
            f"ip saddr {host} meta length > 1492 drop; ip daddr {host} meta length > 1492 drop; }}; }}"
        )

    def _serve_guest(self) -> None:
        """A friend without a device asks from another home, with only what one command prints."""
        given = json.loads(self._homes.type(HUB, "guest", "add", "sam", "--json"))
        body = json.dumps({"model": NAME, "prompt": COUNTING, "max_tokens": SHORT, "temperature": 0}).encode()
        headers = {"Authorization": f"Bearer {given['key']}", "Content-Type": "application/json"}

        def ask() -> str:
            trust = ssl.create_default_context(cadata=given["certificate"])
            with urlopen(Request(f"{given['url']}/completions", body, headers), timeout=BACK_S, context=trust) as reply:
                return str(json.load(reply)["choices"][0]["text"])

        self._record.answers.append(Answer(self._expected[:SHORT], [*map(ord, self._homes.call(KIM, ask))]))

    def _part(self) -> None:
        """Kim chats and leaves for good, and Ada stops her model, whichever site owns it by now."""
        self._homes.type(KIM, "run", NAME, "Hello", "--max-tokens", "4")
        self._homes.type(ADA, "cancel", NAME)
        self._homes.type(HUB, "revoke", KIM)

    def _expect_owner(self, owner: str) -> None:
        self._ask_everywhere()
        found = {self._homes.call(site, ready_job).owner for site in self._homes.machines}
        expect(found == {owner}, f"{owner} went on with the job, and now it is at {' and '.join(sorted(found))}")

    def _in_mid_answer(self, site: str) -> contextlib.AbstractContextManager[None]:
        return in_mid_answers(self._record, partial(self._ask, site, tokens=LONG), [Answer(self._expected)])

    def _ask_everywhere(self, *sites: str) -> None:
        """Ask as the account of each of these sites, or of all, until it has an answer. Raises DrillError."""
        deadline = time.monotonic() + BACK_S
        for site in sites or self._homes.machines:
            while (answer := self._ask(site, Answer(self._expected[:SHORT]), SHORT)).error:
                is_refused = answer.error.startswith(("401", "403"))
                expect(time.monotonic() < deadline and not is_refused, f"{site} gets no answer: {answer.error}")
                time.sleep(1.0)
            self._record.answers.append(answer)
            self._record.note(f"{site} has an answer")

    def _ask(self, site: str, answer: Answer, tokens: int) -> Answer:
        return complete(self._homes, site, NAME, answer, tokens)
