"""`mesh drill run` as a user types it: in namespaces where this account may make some, else on loopback."""

import json

import pytest

from tests.support.e2e.small import command, ended


@pytest.mark.parametrize(
    "names", [["kill-mirrored"], pytest.param(["kill-mirrored", "kill-entry"], marks=pytest.mark.long)], ids="+".join
)
def test_drills_start_their_own_sites_and_report_as_json_and_as_a_page(model, tmp_path, names):
    page = tmp_path / "drills.html"
    status, out, err = ended(command("drill", "run", *names, "--model", model, "--json", "--html", page), 600.0)
    report = json.loads(out)
    runs = {drill["name"]: [run["faults"] for run in drill["runs"]] or drill["error"] for drill in report["drills"]}
    assert runs == {name: [[]] for name in names}
    assert status == 0, err
    assert all(name in page.read_text() for name in names)
