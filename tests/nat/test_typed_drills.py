"""The drills whose sites are set up by commands. `two-homes` takes a quarter of an hour, and the others minutes."""

import json

import pytest

from mesh.cli import main


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("name", ["two-homes", "sleep-and-wake", "lose-region"])
def test_every_answer_is_whole_through_the_faults_of_the_drill(namespaces, capsys, name):
    code = main(["drill", "run", name, "--json"])
    (drill,) = json.loads(capsys.readouterr().out)["drills"]
    assert (code, drill["runs"][0]["faults"]) == (0, []), "\n".join(drill["runs"][0]["faults"])
