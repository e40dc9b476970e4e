"""The messages between switches keep their bytes, and tolerate those of other releases."""

import math

import msgpack
import pytest

from mesh.daemon.network.nat.messages import CandidateAddress, PunchOffer, pack_message, read_message

SENT = [
    ["seen", "192.0.2.1:7", b"process"],
    ["tunnel"],
    ["back", 2**63 - 1],
    ["echo", b"data"],
    ["open", 0, b""],
    ["relay", "ams", 7, b"cookie"],
    ["ok"],
    ["error", "why"],
    ["ping", 1.5],
    ["pong", 1.5],
    ["state", {"neighbours": {"ams": 0.1}, "entrance": ""}],
    ["namesake", "192.0.2.1", "192.0.2.2"],
    ["to", "ams", ["later", None, msgpack.ExtType(1, b"x")]],
    ["from", "ams", ["datagram", b"data"]],
    ["datagram", b"data"],
    ["offer", 1, [], []],
    ["answer", 1, [["192.0.2.1:7", True, False]], ["192.0.2.1"], False],
]


@pytest.mark.parametrize("items", SENT, ids=lambda items: items[0])
def test_a_message_keeps_its_bytes(items):
    assert pack_message(read_message(items)) == msgpack.packb(items)


def test_the_messages_of_later_releases_are_read():
    later = ["offer", 1, [["192.0.2.1:7", True, False, "more"]], [], True, "more"]
    assert read_message(later) == PunchOffer(1, [CandidateAddress("192.0.2.1:7", True, False)], (), True)


def test_an_unknown_message_and_one_out_of_bounds_are_skipped():
    endless = ["state", {"neighbours": {"ams": math.inf}, "entrance": ""}]
    for items in ([], [[]], ["later"], ["open", 1 << 16, b""], ["datagram", bytes(1401)], endless):
        assert read_message(items) is None
