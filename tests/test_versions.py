"""Releases that meet: what they agree on, and what they say where they cannot."""

import pytest

from mesh.version import Release, mismatch

NEXT, FAR = Release("0.3.0", 2, 3), Release("0.9.0", 7, 8)


def test_a_release_is_read_as_it_was_written_and_beside_unknown_fields():
    assert Release.read(NEXT.to_dict()) == NEXT
    assert Release.read({"version": "0.3.0", "protocols": [2, 3, 9], "build": "x"}) == NEXT


@pytest.mark.parametrize(
    "document",
    [None, {}, [], {"version": "1\x1b[2J", "protocols": [1, 2]}, {"version": "1", "protocols": [3, 2]}, {"version": 1}],
)
def test_an_invalid_release_is_read_as_none(document):
    assert Release.read(document) is None


def test_a_mismatch_names_both_versions_and_what_to_do():
    assert mismatch({"fra": FAR, "lon": NEXT, "ams": Release("0.1.0", 1, 1)}) == (
        "ams runs Isthmus 0.1.0 (protocol 1) and fra runs Isthmus 0.9.0 (protocols 7 to 8), "
        "which share no protocol: upgrade ams. "
        "To upgrade a mesh, stop all peers, install, and start them; jobs then come back"
    )
