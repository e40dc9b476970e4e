"""A ring's subflows pass punched and relayed paths, and no leg of them is paced."""

import subprocess

import pytest

from simulations.nat.internet import InternetAccess
from tests.support.nat.two_stages import generate, new_model, submit, wait_for_path
from transport.tcp.subflows import SUBFLOWS

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def unpaced_connections(fleet, site, process):
    """How many established connections of the site's processes with this id, or of all, run Reno."""
    command = [*fleet.machines[site].namespace.prefix, "ss", "-tinpOH", "state", "established"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return sum(" reno " in line and (process is None or f"pid={process}," in line) for line in lines)


def test_both_channels_of_a_ring_get_all_their_subflows(internet, fleet, tmp_path):
    # These links have no delay, so every process is told that all links are wide.
    (tmp_path / "sitecustomize.py").write_text(
        "import transport.tcp.bulk_streams\ntransport.tcp.bulk_streams.WIDE_RTT_S = 0.0\n"
    )
    kinds = {
        "hub": InternetAccess.PUBLIC,
        "home": InternetAccess.PORT_RESTRICTED,
        "punched": InternetAccess.PORT_RESTRICTED,
        "relayed": InternetAccess.SYMMETRIC,
    }
    for site, access in kinds.items():
        fleet.add(site, internet.machine(access), variables={"PYTHONPATH": str(tmp_path)})
    model, expected = new_model(fleet, "home")
    for other in ("punched", "relayed"):
        fleet.wait_connected("home", other)
        wait_for_path(fleet, "home", other, other)
        job = submit(fleet, "home", model, ("home", other))

        def has_all(site=other):
            return any(unpaced_connections(fleet, site, each.pid) == 2 * SUBFLOWS for each in fleet.workers(site))

        fleet.wait(has_all, f"the worker at {other} has its subflows")
        assert generate(fleet, "home", job, len(expected)) == expected
        assert (unpaced_connections(fleet, "hub", None) >= 4 * SUBFLOWS) == (other == "relayed")
        fleet.call("home", lambda client, job=job: client.job(job).cancel())
        fleet.wait(lambda: not fleet.workers("home"), "the workers have ended")
