"""Commands and routes answer with every key that a release answered with, of the same type."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.releases import surface

PINS = Path(__file__).parent.parent / "releases"

pytestmark = pytest.mark.e2e


def test_the_json_and_the_routes_of_every_release_are_kept(tiny):
    command = [sys.executable, "-m", "tests.support.releases.documents", str(tiny)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr
    today = surface.loads(done.stdout)
    for pin in PINS.glob("*/documents.txt"):
        found = surface.document_breaks(surface.loads(pin.read_text()), today)
        assert [line for line in found if line not in surface.exceptions(pin.parent)] == [], (pin, done.stderr)
