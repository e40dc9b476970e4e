"""The drill `sleep-and-wake`, set up as in docs/guide/save-power-and-money.md.

A laptop and a PC share a home network, and a priced machine is public. The PC's sleep is a SIGSTOP of its peer, which a
magic packet on its network card ends. The priced machine's commands go to a stand-in for its provider.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

import mesh
from mesh.cli.toml import dumps
from mesh.common.address import PORT
from mesh.names.forms import listed_name
from simulations.drills.asking import complete, expect, in_mid_answers, ready_job, topology, until
from simulations.drills.record import DrillRecord
from simulations.nat.internet import Internet
from simulations.nat.typed import TypedFleet
from simulations.processes import POLL_S, ending_on_signals
from simulations.rig.answers import Answer
from topology.scenario import FaultAction

LAPTOP, PC, CLOUD = "laptop", "pc", "cloud"
MAC: Final = "02:00:00:00:0a:01"
#: SmolLM2-135M in four bits fits one such device, and needs two as the model `LARGE`. A recovery would shorten a
#: longer context, and wake no second machine.
DEVICE, LARGE = "cpu,threads=1,memory=600MiB", ("large", "-c", "context=2048", "-c", "concurrency=12")
IDLE_S, NOTICE_S = 20.0, 6.0
PRICE_PER_HOUR, BUDGET_PER_DAY = 36.0, 20.0
#: `mesh usage` cannot count the seconds in which a machine stops, and may count those in which its peer joins twice.
MISCOUNTED_S: Final = 8.0
LONG, SHORT = 900, 8


def run(model: Path) -> DrillRecord:
    """Run the drill on new machines. Raises DrillError if they cannot be set up."""
    with ending_on_signals(), Internet() as internet:
        router = internet.router()
        machines = {LAPTOP: router.machine(), PC: router.machine(), CLOUD: internet.machine()}
        for protocol in "tcp", "udp":
            router.forward(protocol, PORT, machines[LAPTOP].host)
        with TypedFleet(internet, machines) as fleet:
            return SleepAndWake(fleet, model).run()


class Provider:
    """The stand-in for a cloud. A command starts the machine by making a file, and the notice is a file too."""

    def __init__(self, fleet: TypedFleet) -> None:
        self._fleet = fleet
        self.start_file, self.notice_file = (fleet.folder(CLOUD) / name for name in ("start", "notice"))
        #: How long the machine has run, and how often it was started.
        self.on_s, self.starts = 0.0, 0
        self._on_since: float | None = None

    @property
    def is_on(self) -> bool:
        """Whether the machine runs."""
        return self._on_since is not None

    def boot(self, *options: str) -> None:
        """Switch the machine on."""
        self._on_since, self.starts = time.monotonic(), self.starts + 1
        self._fleet.type(CLOUD, "up", "-d", "--config", "peer.toml", *options)
        self.start_file.unlink(missing_ok=True)

    def look(self) -> None:
        """Start the machine if that was asked for, and switch it off after its peer or its notice has ended."""
        if self._on_since is None:
            if self.start_file.exists():
                self.boot()
            return
        self.start_file.unlink(missing_ok=True)
        is_taken = self.notice_file.exists() and time.time() > self.notice_file.stat().st_mtime + NOTICE_S + 5
        if is_taken or _status(self._fleet.pid(CLOUD)) in ("", psutil.STATUS_ZOMBIE):
            self._fleet.kill(CLOUD)
            self.notice_file.unlink(missing_ok=True)
            self.on_s, self._on_since = self.on_s + time.monotonic() - self._on_since, None


class SleepAndWake:
    """One run of the drill."""

    def __init__(self, fleet: TypedFleet, model: Path) -> None:
        self._fleet, self._model = fleet, model
        self._provider = Provider(fleet)
        #: No waker has seen this boot begin, so `mesh usage` cannot count it.
        self._manual_boot_s = 0.0

    def run(self) -> DrillRecord:
        """Set the sites up and use them. Raises DrillError for what goes wrong before the notice."""
        fleet, provider, small = self._fleet, self._provider, listed_name(self._model.name)
        self._set_up()
        with _repeating(provider.look), self._network_card():
            self._all_asleep()
            first = complete(fleet, LAPTOP, small, Answer(()), SHORT)
            expect(first.tokens and not first.error, f"the request that should wake {PC} failed: {first.error}")
            self._expect_states({PC: "online", CLOUD: "asleep"})
            fleet.type(LAPTOP, "stop", small)
            self._all_asleep()
            fleet.type(LAPTOP, "submit", small, "--name", *LARGE)
            job = fleet.call(LAPTOP, partial(ready_job, LARGE[0]))
            expect(job.plan and set(job.plan.sites) == {PC, CLOUD}, "the larger model does not need both machines")
            record = DrillRecord(fleet.call(LAPTOP, topology), job)
            try:
                self._preempt(record)
                self._all_asleep()
                self._ask_after_restart(record)
                self._all_asleep()
                self._check_bill(record)
            except (mesh.MeshError, OSError) as error:
                record.problems.append(str(error))
        return record

    def _set_up(self) -> None:
        fleet, provider = self._fleet, self._provider
        (models := fleet.folder(PC) / "models").mkdir()
        shutil.copy(self._model, models)
        sleeps = {"sleep_after_s": IDLE_S, "in_use_command": "false"}  # whoever runs the drill uses this machine
        settings: dict[str, dict[str, Any]] = {
            LAPTOP: {
                "budget_per_day": BUDGET_PER_DAY,
                "wake": {PC: {"mac": MAC}, CLOUD: {"command": ["touch", str(provider.start_file)]}},
            },
            PC: {**sleeps, "sleep_command": ["sh", "-c", "kill -STOP $PPID"], "models": str(models)},
            CLOUD: {
                **sleeps,
                "sleep_command": ["sh", "-c", "kill -TERM $PPID"],
                "notice_command": ["cat", str(provider.notice_file)],
                "price_per_hour": PRICE_PER_HOUR,
            },
        }
        for site, own in settings.items():
            (fleet.folder(site) / "peer.toml").write_text(dumps(own))
        fleet.create_cluster("--config", "peer.toml", "--device", "none")
        joining = {
            site: ("--site", site, "--listen", "0.0.0.0:7700", "--device", DEVICE, "--invite", fleet.invite(site))
            for site in (PC, CLOUD)
        }
        fleet.type(PC, "up", "-d", "--config", "peer.toml", *joining[PC])
        began_s = time.monotonic()
        provider.boot(*joining[CLOUD])
        self._manual_boot_s = time.monotonic() - began_s

    def _preempt(self, record: DrillRecord) -> None:
        ask = partial(complete, self._fleet, LAPTOP, LARGE[0], tokens=LONG)
        whole = ask(Answer(()))
        expect(not whole.error, whole.error)
        record.strike(FaultAction.STOP, f"after a notice of {NOTICE_S:g} s", [CLOUD])
        with in_mid_answers(record, ask, [Answer(whole.tokens)]):
            self._provider.notice_file.write_text(f"{NOTICE_S}\n")
        record.saw(last := self._fleet.call(LAPTOP, partial(ready_job, LARGE[0])))
        expect(last.epoch > record.first.epoch, "the answer had ended before the machine was taken away")

    def _ask_after_restart(self, record: DrillRecord) -> None:
        self._fleet.type(LAPTOP, "down")
        self._fleet.type(LAPTOP, "up", "-d", "--config", "peer.toml")
        record.note(f"all machines sleep; {LAPTOP} has restarted, and asks")
        answer = complete(self._fleet, LAPTOP, LARGE[0], Answer(()), SHORT)
        answer.expected = record.answers[0].expected[: max(len(answer.tokens), SHORT)]
        record.answers.append(answer)
        record.note(f"{LAPTOP} has an answer")

    def _check_bill(self, record: DrillRecord) -> None:
        provider = self._provider
        billed = sum(day["cost"] for day in json.loads(self._fleet.type(LAPTOP, "usage", "--json"))["costs"])
        on_s = provider.on_s - self._manual_boot_s
        real, error = (seconds * PRICE_PER_HOUR / 3600 for seconds in (on_s, provider.starts * MISCOUNTED_S))
        spent = self._sites()[LAPTOP]["power"]["spent"]
        told = f"{CLOUD} has cost {real:.2f} in {provider.starts} runs; `mesh usage` says {billed:.2f}"
        record.note(f"{told}, and the budget has paid {spent:.2f} for the woken ones")
        expect(abs(billed - real) <= error and 0 < spent <= BUDGET_PER_DAY, told)

    def _all_asleep(self) -> None:
        def are_off() -> bool:
            return not self._provider.is_on and _status(self._fleet.pid(PC)) == psutil.STATUS_STOPPED

        until(are_off, "all machines sleep")
        time.sleep(5.0)
        self._expect_states({PC: "asleep", CLOUD: "asleep"})

    def _expect_states(self, wanted: dict[str, str]) -> None:
        found = {site: row["state"] for site, row in self._sites().items() if site in wanted}
        expect(found == wanted, f"`mesh status` shows {found}, not {wanted}")

    def _sites(self) -> dict[str, Any]:
        status = json.loads(self._fleet.type(LAPTOP, "status", "--json"))
        expect(not status["problems"], f"`mesh status` has problems: {status['problems']}")
        return {row["site"]: row for row in status["sites"]}

    @contextlib.contextmanager
    def _network_card(self) -> Iterator[None]:
        """Let the PC's peer go on whenever a magic packet with its address arrives."""

        def listen() -> None:
            with contextlib.suppress(TimeoutError):
                if card.recv(1500) == bytes.fromhex("ff" * 6 + MAC.replace(":", "") * 16):
                    os.kill(self._fleet.pid(PC), signal.SIGCONT)

        with self._fleet.machines[PC].namespace.call(partial(socket.socket, type=socket.SOCK_DGRAM)) as card:
            card.bind(("0.0.0.0", 9))
            card.settimeout(POLL_S)
            with _repeating(listen):
                yield


@contextlib.contextmanager
def _repeating(work: Callable[[], None]) -> Iterator[None]:
    """Call `work` again and again in a thread, for as long as the block runs."""
    over = threading.Event()

    def repeat() -> None:
        while not over.wait(POLL_S):
            work()

    (thread := threading.Thread(target=repeat)).start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def _status(pid: int) -> str:
    try:
        return str(psutil.Process(pid).status())
    except psutil.NoSuchProcess:
        return ""
