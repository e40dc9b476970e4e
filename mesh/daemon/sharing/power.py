"""Whether the machine runs on its battery."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil
import trio

SUPPLIES: Final = Path("/sys/class/power_supply")
LOOK_S: Final = 5.0


def on_battery(supplies: Path = SUPPLIES) -> bool:
    """Whether a battery feeds the machine, and no charger does. Blocks briefly.

    On Linux psutil goes by the names of the `supplies`, and so takes a mouse for a laptop. The kernel tells them apart.
    """
    if sys.platform != "linux":
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    states, chargers = set(), set()
    for supply in supplies.glob("*"):
        if _read(supply / "scope") == "Device" or _read(supply / "present") == "0":
            continue
        if _read(supply / "type") == "Battery":
            states.add(_read(supply / "status") or "Unknown")
        elif online := _read(supply / "online"):
            chargers.add(online != "0")
    # Some firmware knows no state, and some chargers are not listed.
    return not any(chargers) and ("Discharging" in states or (states == {"Unknown"} and bool(chargers)))


async def watch_battery(report: Callable[[bool], None], read: Callable[[], bool] = on_battery) -> None:
    """Report every `LOOK_S` whether the machine runs on its battery, until cancelled."""
    while True:
        report(await trio.to_thread.run_sync(read, abandon_on_cancel=True))
        await trio.sleep(LOOK_S)


def _read(attribute: Path) -> str:
    try:
        return attribute.read_text("ascii", "replace").strip()
    except OSError:  # drivers have only some attributes, and a container may hide all
        return ""
