"""A mesh of this build is restarted site by site, as for an upgrade, while it answers."""

import json

import pytest

from tests.support.e2e.small import command, ended

#: Round trips in ms. With longer ones the test waits for tokens; with shorter ones the streams take all processors.
NEAR = ",a,b,c,d\na,0,30,30,30\nb,30,0,30,30\nc,30,30,0,30\nd,30,30,30,0\n"


@pytest.mark.long
def test_a_mesh_is_upgraded_site_by_site_and_no_token_changes(tiny, tmp_path):
    (rtt := tmp_path / "near.csv").write_text(NEAR)
    status, out, err = ended(command("drill", "run", "rolling-upgrade", "--model", tiny, "--rtt", rtt, "--json"), 600.0)
    assert out, err
    (run,) = json.loads(out)["runs"]
    assert status == 0, (run["checks"], run["errors"])
    events = [event["what"] for fault in run["faults"] for event in fault["events"]]
    rings = [what.split(": ") for what in events if what.startswith("job of ")]
    # Whether the owner is of the earlier build, and how many of the three stages are.
    mixes = {("(old)" in owner, stages.count("(old)")) for owner, stages in rings}
    assert mixes >= {(True, 3), (True, 2), (True, 1), (False, 2), (False, 1), (False, 0)}
