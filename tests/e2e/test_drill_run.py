"""`mesh drill run` as a user types it: in namespaces where this account may make some, else on loopback."""

import json

from small import command, ended


def test_drills_start_their_own_sites_and_report_as_json_and_as_a_page(model, tmp_path):
    page, names = tmp_path / "drills.html", ["kill-mirrored", "kill-entry"]
    status, out, err = ended(command("drill", "run", *names, "--model", model, "--json", "--html", page), 600.0)
    report = json.loads(out)
    runs = {drill["name"]: [run["faults"] for run in drill["runs"]] or drill["error"] for drill in report["drills"]}
    assert runs == {name: [[]] for name in names}
    assert status == 0, err
    assert all(name in page.read_text() for name in names)
