"""What a later release may add is skipped, and a release that shares no protocol is named."""

import json
import random
from dataclasses import asdict

import grpc
import msgpack
import pytest

from mesh.cli.tables import show_members
from mesh.client.failover import PeerCandidates
from mesh.common.codec import convert
from mesh.daemon.host.requests import read_assignment
from mesh.daemon.network.releases import incompatible_sites
from mesh.daemon.network.seeds import complain_while_alone
from mesh.devices.device import LocalDevice
from mesh.errors import JobNotFound, RequestError
from mesh.gossip import GossipConfig, GossipCore, incompatible, links
from mesh.gossip.protocol import codec, messages
from mesh.gossip.protocol.members import ALIVE, Claim
from mesh.gossip.protocol.notice import Notice
from mesh.launchers.contract import NodeInvitation
from mesh.protocol import serialization
from mesh.protocol.assignment import assignments
from mesh.protocol.values import plan_from, snapshot_from
from mesh.protocol.worker import TokenEvent
from mesh.rpc.errors import RpcFailure, from_rpc
from mesh.tasks import messages as tasks
from mesh.training import part as training
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.options import TrainingOptions
from mesh.version import PROTOCOL, THIS_RELEASE, VERSION, Release
from mesh.weights.transfer.messages import numbers, read_numbers
from mesh.wire.errors import METADATA_KEY, ending
from mesh.wire.release import RELEASE_HEADER, admit
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring import frames
from mesh.worker.ring.timing import StageTimes
from topology import Constraints, Device, Held, Link, ModelSpec, Site, Snapshot, partition
from topology.errors import ConstraintError
from topology.snapshot import Decoding

NEW = {"a": [1, "later"]}
EARLIER, NEXT, FAR = Release("0.6.0", 3, 5), Release("8.0.0", PROTOCOL, PROTOCOL + 1), Release("9.0.0", 90, 91)
STEP_TO_TAKE = "To upgrade a mesh, stop all peers, install, and start them; jobs then come back"
DEVICE = Device(
    "cpu0", "cpu", "amd", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9,
    held=(Held("toy", "", 0, 2, (0, 2), (0, 8)),), decoding={"float32": Decoding(1e-5, 1e-9, 1e9)},
)  # fmt: skip
SNAPSHOT = Snapshot((Site("a", "", (DEVICE,)), Site("b", "", (DEVICE,))), (Link("a", "b", 0.01), Link("b", "a", 0.01)))
MODEL = ModelSpec("toy", 6, 64, 4, 2, 16, 128, 128, False, "float32", 256)
STEP = frames.StepFrame(
    [BatchSlice(1, 0, 2, 1)],
    [frames.SamplingSetup(1, "r", 0, 8, b"", [])],
    forks=[frames.Fork(1, 0, 0, False)],
    spent=[StageTimes()],
)
RESULT = frames.ResultFrame([frames.SampledTokens(1, 0, [5])], 0.1)
FRAMES = [STEP, RESULT, frames.EndFrame(1), frames.FailureFrame([1], "why")]


def longer(value):
    """As a later release may send it: every named tuple has one more field."""
    if isinstance(value, list | tuple):
        return [*map(longer, value), *([NEW] if hasattr(value, "_fields") else [])]
    return value


def wider(value, key=""):
    """As a later release may send it: every object has one more field. Maps by dtype are no objects."""
    if isinstance(value, dict):
        return {name: wider(each, name) for name, each in value.items()} | (
            {} if key in ("flops", "decoding") else {"later": NEW}
        )
    return [*map(wider, value)] if isinstance(value, list | tuple) else value


@pytest.fixture(scope="module")
def plan():
    return partition(SNAPSHOT, MODEL, {"stages": 2, "context": 128})


@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: type(frame).__name__)
def test_ring_frames_are_read_without_later_fields(frame):
    assert type(frame).decode(msgpack.packb(longer(frame))) == frame


def test_ring_frames_leave_out_the_fields_that_few_steps_set():
    step, result, about, failed = (msgpack.unpackb(frame.encode()) for frame in FRAMES)
    lists = [step, step[0][0], step[1][0], step[3][0], step[5][0], result, result[0][0], about, failed]
    assert [*map(len, lists)] == [11, 6, 8, 4, 4, 4, 5, 2, 2]


def test_plans_snapshots_and_devices_are_read_without_later_fields(plan):
    assert plan_from(wider(json.loads(json.dumps(plan.to_dict())))) == plan
    assert snapshot_from(wider(SNAPSHOT.to_dict())) == SNAPSHOT
    local = LocalDevice(DEVICE, "cpu", 1)
    assert convert(wider(asdict(local)), LocalDevice) == local


def test_what_users_write_stays_strict():
    with pytest.raises(ConstraintError, match="contxt"):
        Constraints.parse({"contxt": 128})
    with pytest.raises(RequestError, match="stpes"):
        TrainingOptions.parse({"rounds": 1, "stpes": 2})


def test_an_assignment_has_the_protocol_of_its_ring_and_a_site_refuses_any_other(plan):
    sent = assignments(plan, job="j", epoch=(1, "a"), model="toy")["a/cpu0"].to_dict()
    del sent["protocol"]

    def read(**more):
        return read_assignment(msgpack.packb(wider(sent) | more), "j", (1, "a"))

    assert read(protocol=PROTOCOL).protocol == PROTOCOL
    with pytest.raises(RequestError, match="ring speaks protocol None,"):
        read()
    with pytest.raises(RequestError, match="ring speaks protocol 1,"):
        read(protocol=1)
    with pytest.raises(RequestError, match=f"ring speaks protocol 90, and this site runs Isthmus {VERSION}"):
        read(protocol=90)


def test_messages_of_workers_nodes_and_weights_are_read_without_later_fields():
    event = TokenEvent((1, "a"), "r", 0, 5, "", {})
    body = msgpack.packb(msgpack.unpackb(serialization.encode(event)[4:]) | {"later": NEW})
    assert serialization.Decoder.events().feed(len(body).to_bytes(4) + body) == [event]
    entry = NodeInvitation(b"address", b"key", "gang", "folder")
    assert NodeInvitation.read(NodeInvitation.packed(longer(entry))) == entry
    assert read_numbers(numbers(3, 4) + b"later") == (3, 4)


def test_tasks_and_trainings_are_read_without_later_fields():
    batch = tasks.TaskBatch([tasks.Task(1, "f", bytes(32), b"x", [], tasks.Needs())], {}, [], [])
    assert tasks.read_batch(tasks.pack(longer(batch))) == batch
    outcome, failure = tasks.TaskOutcome(1, "value"), tasks.TaskFailure(b"", "line", "trace")
    assert tasks.read_outcomes(longer([outcome])) == [outcome]
    assert tasks.read_failure(tasks.pack(longer(failure))) == failure
    asked = TrainingSpec("", "train.py", "f", "data", TrainingOptions(rounds=1))
    assert TrainingSpec.read(msgpack.packb(wider(msgpack.unpackb(asked.packed())))) == asked
    part = training.TrainingAssignment("j", (1, "a"), "a", "t", "train.py", "f", "data", asked.options.to_dict(), 1)
    assert training.TrainingAssignment.from_dict(wider(part.to_dict())) == part


CODEC = codec.GossipCodec("test")
SENDER = messages.Sender("b", "b:1", 1, False, bytes(8))
GOSSIP = [
    messages.Ping(1, "a", "c", 2), messages.Ack(1, b"", b"proof"), messages.Nack(1), messages.NameConflict("a:1"),
    messages.PingRequest(1, "a", "a:1", 5), messages.Rumour(Claim("a", "a:1", ALIVE, 1)), messages.Want(bytes(6)),
    messages.Buckets(1, bytes(3)), messages.Summary(1, b"\0", b""), messages.Digest("a", 1, 1, {"k": 1}, False),
    messages.EntryPage("a", 1, "k", 1, 0, 1, b"x"),
]  # fmt: skip


def test_gossip_is_read_without_later_fields_and_kinds():
    sent = [msgpack.packb([*msgpack.unpackb(codec.pack_message(message)), NEW]) for message in GOSSIP]
    more = [msgpack.packb([99, NEW]), msgpack.packb([0, 7, "", "", 0, NEW])]
    read = CODEC.decode(CODEC.join(msgpack.packb(longer(SENDER)), [*more, *sent]))
    assert (read.sender, read.messages) == (SENDER, [messages.Ping(7, ""), *GOSSIP])
    row = [1000, 1000, 0, 0, True, True, None, 1, None]
    assert links.read({"b": [*row, NEW]}) == links.read({"b": row}) != {}


def core():
    made = GossipCore(GossipConfig("me", "me:1", cluster="test", rng=random.Random(0)))
    made.start(0.0)
    return made


def ping(version):
    data = CODEC.join(codec.pack_sender(SENDER), [codec.pack_message(messages.Ping(1, ""))])
    return data[:4] + bytes([version]) + data[5:]


def answers(peer, data, now=1.0, source="b:1"):
    peer.receive(data, source, now)
    return [data for _, data in peer.datagrams(now)]


def test_a_peer_of_an_earlier_gossip_version_is_named_once_and_forgotten_when_it_is_upgraded():
    peer = core()
    assert answers(peer, ping(3)) == answers(peer, ping(3)) == []
    (reason,) = peer.incompatible.news()
    assert reason.startswith(f"the peer at b:1 runs an earlier release (gossip version 3) and me runs {THIS_RELEASE}")
    assert reason.endswith("upgrade the peer at b:1")
    assert (peer.incompatible.reasons(1.0), peer.counters["foreign"]) == ({"b:1": reason}, 2)
    answers(peer, ping(codec.VERSION))
    assert peer.incompatible.reasons(1.0) == {}


def test_peers_of_different_gossip_versions_tell_each_other_their_releases():
    peer, later = core(), ping(codec.VERSION + 1)
    (notice,) = answers(peer, later)
    assert notice == b"ISTM\0" + later[5:13] + msgpack.packb([True, VERSION, PROTOCOL, PROTOCOL])
    assert len(notice) < len(later)
    assert answers(peer, later, 2.0) == [], "notices are rare"
    assert answers(peer, CODEC.join_notice(Notice(False, FAR)), 60.0) == [], "an answer is not answered"
    first, second = peer.incompatible.news()
    assert f"a later release (gossip version {codec.VERSION + 1})" in first
    assert f"me runs {THIS_RELEASE} and the peer at b:1 runs {FAR}, which share no protocol: upgrade me." in second
    assert answers(core(), CODEC.join_notice(Notice(True, FAR))) == [CODEC.join_notice(Notice(False, THIS_RELEASE))]


def test_a_damaged_datagram_of_the_same_release_leaves_no_advice_to_upgrade():
    peer = core()
    answers(peer, ping(codec.VERSION + 1))
    answers(peer, CODEC.join_notice(Notice(False, THIS_RELEASE)))
    assert not peer.incompatible.reasons(2.0)
    assert not any("share no protocol" in line for line in peer.incompatible.news())


def test_notices_change_no_membership_and_take_bounded_memory():
    peer = core()
    for port in range(1, 200):
        answers(peer, CODEC.join_notice(Notice(True, FAR)), source=f"b:{port}")
    assert len(peer.incompatible.reasons(1.0)) == incompatible.MAX_ADDRESSES
    assert peer.incompatible.reasons(1.0 + incompatible.FORGET_S) == {}
    assert [member.site for member in peer.members()] == ["me"]
    assert answers(core(), CODEC.join_notice(Notice(True, FAR))[:-3]) == []


def test_only_the_sites_that_share_no_protocol_are_left_out():
    releases = {"me": THIS_RELEASE, "a": EARLIER, "b": NEXT, "c": FAR}
    assert incompatible_sites("me", {site: each.to_dict() for site, each in releases.items()} | {"d": "junk"}) == {
        "a": f"a runs {EARLIER} and me runs {THIS_RELEASE}, which share no protocol: upgrade a. {STEP_TO_TAKE}",
        "c": f"me runs {THIS_RELEASE} and c runs {FAR}, which share no protocol: upgrade me. {STEP_TO_TAKE}",
    }


def header(release, *more):
    return "mesh-release", " ".join(map(str, (*release, *more)))


def test_a_caller_that_shares_a_protocol_or_names_no_release_is_admitted():
    for metadata in (None, [RELEASE_HEADER], [header(NEXT, "later")], [("mesh-release", "junk")]):
        admit(metadata)


@pytest.mark.parametrize(("release", "older"), [(EARLIER, "the caller"), (FAR, "the peer")])
def test_a_caller_without_a_common_protocol_is_refused_with_both_versions(release, older):
    with pytest.raises(RequestError, match=rf"upgrade {older}\. {STEP_TO_TAKE}$") as refusal:
        admit([header(release)])
    assert f"the caller runs {release}" in str(refusal.value) and f"the peer runs {THIS_RELEASE}" in str(refusal.value)


def test_a_refusal_by_a_peer_of_another_release_names_both_versions():
    def shown(*metadata):
        refusal = RpcFailure(grpc.StatusCode.INVALID_ARGUMENT, "no", [(METADATA_KEY, RequestError.code), *metadata])
        return str(from_rpc(refusal, "a:1", "submit", 1.0))

    assert str(from_rpc(RpcFailure(*ending(RequestError("no"))), "a:1", "submit", 1.0)) == shown() == "no"
    assert shown(header(NEXT)) == f"no (the peer runs Isthmus 8.0.0, the caller {VERSION})"
    assert shown(header(EARLIER)) == (
        f"the peer runs {EARLIER} and the caller runs {THIS_RELEASE}, which share no protocol: upgrade the peer. "
        f"{STEP_TO_TAKE}"
    )


def test_members_are_shown_with_their_versions_and_who_is_incompatible(capsys):
    members = [{"site": "a", **THIS_RELEASE.to_dict()}, {"site": "b", **EARLIER.to_dict()}, {"site": "c"}]
    show_members({"members": members, "incompatible": [{"address": "d:1", "reason": "both versions"}]})
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["a", VERSION, str(PROTOCOL)] in rows
    assert ["b", "0.6.0", "3-5"] in rows
    assert ["incompatible:", "both", "versions"] in rows


async def test_a_seed_of_another_gossip_version_is_not_taken_for_a_closed_port(caplog):
    contacts = iter([False, True])

    async def joined(timeout_s):
        return next(contacts)

    await complain_while_alone(joined, ["127.0.0.1:1"], None, lambda: {"127.0.0.1:1": "both versions"})
    assert caplog.messages == ["both versions; still trying"]


def test_a_job_that_one_peer_does_not_know_is_looked_for_once_at_each_other_peer():
    places, unknown, asked = PeerCandidates("a:1", ["b:1", "c:1"]), JobNotFound("no such job"), []
    while places.should_retry(unknown, 0.0):
        asked.append(places.next_peer())
    assert (asked, places.final_error(JobNotFound("nor here"))) == ([("b:1", 0.0), ("c:1", 0.0)], unknown)
    assert not PeerCandidates("a:1", ["b:1"], follows_job=False).should_retry(unknown, 0.0)
