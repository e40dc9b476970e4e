"""The messages by which two releases that share no protocol still learn each other's number, as 0.6 writes them."""

from mesh.gossip.protocol import codec, messages
from mesh.gossip.protocol.members import Claim
from mesh.version import PROTOCOL, RELEASE_KEY, THIS_RELEASE, VERSION, Release
from mesh.wire.release import RELEASE_HEADER, release_in

RELEASE = Release("0.6.0", 3, 5)
DATAGRAM = bytes.fromhex(
    "4953544d042545b967b8aeae13dc000e96a3616d73a5616d733a3102c2c4080000000000000000c40570726f6f66930001a0950001a36672"
    "61a36e796300930101c400940101c400c40570726f6f66920201950301a3667261a56672613a31cd01f4930501c4036162639804a3667261"
    "a56672613a310102a36e7963c40570726f6f66c39207c406000000000000940610c40101c40a000000000000000000009608a36672610100"
    "81a46c6f616402c39a09a366726101a46c6f6164020001c40180c40570726f6f6603920aa56672613a31"
)


def test_gossip_is_read_whole_and_written_as_it_was():
    sender, wire = messages.Sender("ams", "ams:1", 2, False, bytes(8), b"proof"), codec.GossipCodec("lab")
    sent = [
        *(messages.Ping(1, ""), messages.Ping(1, "fra", "nyc", 0), messages.Ack(1), messages.Ack(1, b"", b"proof")),
        *(messages.Nack(1), messages.PingRequest(1, "fra", "fra:1", 500), messages.Buckets(1, b"abc")),
        *(messages.Rumour(Claim("fra", "fra:1", "suspect", 2, "nyc", b"proof")), messages.Want(bytes(6))),
        *(messages.Summary(16, b"\x01", bytes(10)), messages.Digest("fra", 1, 0, {"load": 2}, True)),
        *(messages.EntryPage("fra", 1, "load", 2, 0, 1, b"\x80", b"proof", 3), messages.NameConflict("fra:1")),
    ]
    assert wire.decode(DATAGRAM) == (sender, sent, None)
    assert wire.join(codec.pack_sender(sender), list(map(codec.pack_message, sent))) == DATAGRAM


def test_a_release_is_published_as_it_was():
    assert Release.read({"version": "0.6.0", "protocols": [3, 5]}) == RELEASE
    assert (RELEASE_KEY, THIS_RELEASE.to_dict()) == ("release", {"version": VERSION, "protocols": [PROTOCOL, PROTOCOL]})


def test_a_release_is_named_in_a_call_as_it_was():
    assert release_in([("mesh-release", "0.6.0 3 5")]) == RELEASE
    assert ("mesh-release", f"{VERSION} {PROTOCOL} {PROTOCOL}") == RELEASE_HEADER
