"""Measures what each peer of an idle mesh of three sends, at its network interface and with all headers.

python -m benchmarks.jobs.idle [--access KIND] [--seconds N]     # as root: it needs network namespaces
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from simulations.nat.fleet import NatFleet
from simulations.nat.internet import Internet, InternetAccess

#: The first measurements of the links have ended by then, and gossip rests.
SETTLE_S = 90.0


def main() -> None:
    """Print megabytes a day for a public hub and two homes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--access", type=InternetAccess, choices=list(InternetAccess), default=InternetAccess.PUBLIC)
    parser.add_argument("--seconds", type=float, default=300.0)
    options = parser.parse_args()
    with Internet() as internet, NatFleet() as fleet:
        fleet.add("hub", internet.machine())
        for site in ("ada", "kim"):
            fleet.add(site, internet.machine(options.access))
        fleet.wait_connected()
        time.sleep(SETTLE_S)
        before = {site: _sent_bytes(fleet.pid(site)) for site in fleet.sites}
        time.sleep(options.seconds)
        for site, start_bytes in before.items():
            daily_bytes = (_sent_bytes(fleet.pid(site)) - start_bytes) * 86400 / options.seconds
            print(f"{site}: {daily_bytes / 1e6:.1f} MB a day, after {start_bytes / 1e6:.1f} MB at its start")


def _sent_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/net/dev").read_text().partition("eth0:")[2].split()[8])


if __name__ == "__main__":
    main()
