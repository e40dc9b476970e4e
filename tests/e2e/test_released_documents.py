"""Commands and routes answer with every key that the last release answered with, of the same type."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.releases import surface

(PIN,) = (ROOT / "tests" / "releases").glob("*/documents.txt")

pytestmark = pytest.mark.e2e


def test_the_json_and_the_routes_of_the_last_release_are_kept(tiny):
    command = [sys.executable, "-m", "tests.support.releases.documents", str(tiny)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr
    found = surface.document_breaks(surface.loads(PIN.read_text()), surface.loads(done.stdout))
    assert [line for line in found if line not in surface.exceptions(PIN.parent)] == [], done.stderr
