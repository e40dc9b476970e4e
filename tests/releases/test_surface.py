"""A program written against a release keeps working: nothing of its public surface is removed or changed."""

from pathlib import Path

import pytest

from tests.support.releases import surface

PINS = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in PINS.glob("*/surface.txt"))


@pytest.fixture(scope="module")
def today():
    return surface.read()


@pytest.mark.parametrize("release", RELEASES)
def test_the_surface_of_a_release_is_kept(release, today):
    pinned = surface.loads((PINS / release / "surface.txt").read_text())
    assert [line for line in surface.breaks(pinned, today) if line not in surface.exceptions(PINS / release)] == []


@pytest.mark.parametrize(
    ("now", "found"),
    [
        ("f()\t0:a! 1:b=1 2:c=2 d=3\ng()", []),
        ("f()\t0:a=0 1:b=1", []),
        ("g()", ["f(): gone"]),
        ("f()\t0:a!", ["f(): b is gone"]),
        ("f()\t0:a! 1:c=2 2:b=1", ["f(): 1:b=1 is 2:b=1"]),
        ("f()\t0:a! 1:b=2", ["f(): 1:b=1 is 1:b=2"]),
        ("f()\t0:a! 1:b=1 c!", ["f(): c is required"]),
    ],
)
def test_additions_pass_and_removals_and_changes_do_not(now, found):
    assert surface.breaks(surface.loads("f()\t0:a! 1:b=1"), surface.loads(now)) == found


@pytest.mark.parametrize(
    ("now", "found"),
    [
        ("json ps\tjobs=list rate=number more=text\njson ps.jobs[]\tid=text", []),
        ("json ps\tjobs=list rate", []),
        ("json ps\tjobs=list rate=text", ["json ps: rate=number is rate=text"]),
        ("json ps\tjobs=list rate=number\njson ps.jobs[]\tjob=text", ["json ps.jobs[]: id is gone"]),
        ("json top", ["json ps: gone"]),
    ],
)
def test_a_key_that_is_gone_or_has_another_type_is_a_break_and_a_null_is_none(now, found):
    pinned = surface.loads("json ps\tjobs=list rate=number\njson ps.jobs[]\tid=text")
    assert surface.document_breaks(pinned, surface.loads(now)) == found
