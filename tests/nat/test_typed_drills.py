"""The drill `two-homes`, which takes a quarter of an hour: one home sleeps for longer than a request may wait."""

import json

import pytest

from mesh.cli import main


@pytest.mark.long
@pytest.mark.timeout(2400)
def test_a_model_that_two_homes_share_answers_every_site_after_every_fault(namespaces, capsys):
    code = main(["drill", "run", "two-homes", "--json"])
    (drill,) = json.loads(capsys.readouterr().out)["drills"]
    assert (code, drill["runs"][0]["faults"]) == (0, [])
