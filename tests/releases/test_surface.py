"""No public name of the last release goes or changes by accident, and the changelog names each one that goes."""

import re

import pytest

from tests.support.paths import ROOT
from tests.support.releases import surface

(PIN,) = (ROOT / "tests" / "releases").glob("*/surface.txt")
LISTED = surface.exceptions(PIN.parent)


def test_the_surface_differs_from_the_last_release_only_as_listed():
    found = surface.breaks(surface.loads(PIN.read_text()), surface.read())
    assert set(found) == {line for line in LISTED if not line.startswith(("json ", "route "))}


def test_the_changelog_names_each_removed_name_beside_the_one_to_use():
    newest = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    table = newest.partition("\n### Removed\n")[2].partition("\n### ")[0]
    first_cells = " ".join(re.findall(r"^\| (.+) \| \S.* \|$", table, re.MULTILINE))
    named = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`(.+?)`", first_cells))))
    assert [line for line in LISTED if surface.removed_name(line) not in (None, *named)] == []


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("python topology.Stage: lead is gone", "lead"),
        ("python topology.Stage.lead(): gone", "lead"),
        ("command mesh jobs: gone", "jobs"),
        ("command mesh run: --keep is gone", "--keep"),
        ("command mesh run: --timeout.default is gone", None),
        ("configuration keys: clip=1.0 is clip=0.0", None),
    ],
)
def test_a_removal_has_a_name_and_a_change_has_none(line, name):
    assert surface.removed_name(line) == name


def test_the_parts_of_what_is_gone_get_no_lines():
    pinned = surface.loads("a\na.B\na.B()\nab\nc\nc d")
    assert surface.breaks(pinned, surface.loads("c")) == ["a: gone", "ab: gone", "c d: gone"]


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
