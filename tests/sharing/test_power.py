"""Whether a machine runs on battery, by made-up folders of Linux's power supplies."""

import sys

import pytest

from mesh.daemon.sharing.power import on_battery

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems are asked through psutil")
DRAINING, MAINS = {"type": "Battery", "status": "Discharging"}, {"type": "Mains"}


@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        ({}, False),
        ({"hidpp_battery_0": {**DRAINING, "scope": "Device"}}, False),
        ({"BAT0": DRAINING, "ADP1": {**MAINS, "online": "1"}}, False),
        ({"BAT0": DRAINING, "AC": {**MAINS, "online": "0"}, "ucsi": {"type": "USB", "online": "1"}}, False),
        ({"BAT0": {"type": "Battery", "status": "Charging"}, "ucsi": {"type": "USB", "online": "0"}}, False),
        ({"BAT0": {"type": "Battery", "present": "0"}, "AC": {**MAINS, "online": "0"}}, False),
        ({"CMB0": DRAINING}, True),
        ({"CMB0": {"type": "Battery", "status": "Unknown"}, "ADP1": {**MAINS, "online": "0"}}, True),
        ({"BAT0": {"type": "Battery", "status": "Full"}, "BAT1": DRAINING, "AC": {**MAINS, "online": "0"}}, True),
    ],
)
def test_only_the_machines_own_battery_without_a_charger_counts(tmp_path, supplies, expected):
    for name, attributes in supplies.items():
        (tmp_path / name).mkdir()
        for attribute, value in attributes.items():
            (tmp_path / name / attribute).write_text(f"{value}\n")
    assert on_battery(tmp_path) is expected
