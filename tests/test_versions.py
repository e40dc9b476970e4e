"""Releases that meet: what they agree on, and what they say where they cannot."""

import pytest

from mesh.version import PROTOCOL, THIS_RELEASE, UNVERSIONED, Release, common_protocol, mismatch

NEXT, FAR = Release("0.3.0", 2, 3), Release("0.9.0", 7, 8)


def test_a_release_is_read_as_it_was_written_and_beside_unknown_fields():
    assert Release.read(NEXT.to_dict()) == NEXT
    assert Release.read({"version": "0.3.0", "protocols": [2, 3, 9], "build": "x"}) == NEXT


@pytest.mark.parametrize(
    "document",
    [None, {}, [], {"version": "1\x1b[2J", "protocols": [1, 2]}, {"version": "1", "protocols": [3, 2]}, {"version": 1}],
)
def test_a_peer_that_publishes_no_valid_release_counts_as_the_unversioned_one(document):
    assert Release.read(document) == UNVERSIONED == ("0.1.0", 1, 1)


def test_releases_agree_on_the_newest_protocol_that_all_speak():
    assert common_protocol([THIS_RELEASE]) == PROTOCOL
    assert common_protocol([Release("0.2.0", 1, 2), UNVERSIONED]) == 1
    assert common_protocol([Release("0.2.0", 1, 2), NEXT]) == 2
    assert common_protocol([Release("0.2.0", 1, 2), NEXT, UNVERSIONED]) is None


def test_a_mismatch_names_both_versions_and_the_side_to_upgrade():
    assert mismatch({"fra": FAR, "lon": NEXT, "ams": UNVERSIONED}) == (
        "ams runs Isthmus 0.1.0 (protocol 1) and fra runs Isthmus 0.9.0 (protocols 7 to 8), "
        "which share no protocol: upgrade ams by way of Isthmus 0.2 and then 0.3"
    )
