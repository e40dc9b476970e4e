"""The drills that set up their own sites. `two-homes` takes a quarter of an hour, and the others minutes."""

import json
import subprocess

import pytest

from mesh.cli import main
from simulations.processes import MESH


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("name", ["two-homes", "sleep-and-wake", "lose-region"])
def test_every_answer_is_whole_through_the_faults_of_the_drill(namespaces, capsys, name):
    code = main(["drill", "run", name, "--json"])
    (run,) = json.loads(capsys.readouterr().out)["runs"]
    assert code == 0, (run["checks"], run["errors"])


@pytest.mark.long
def test_no_answer_waits_for_weights_on_slow_links(namespaces):
    """It has its own process, because it enters a site's namespace for good."""
    done = subprocess.run([*MESH, "drill", "run", "slow-links"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
