"""What another site asks is held to bounds, and never concerns a job that is not its own."""

import math
from dataclasses import replace

import msgpack
import pytest
import trio
import trio.testing
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.host.requests import CALLER_FIELDS, FIELDS, check, read_assignment
from mesh.errors import MeshError, NotAllowed, RequestError
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import MEMORY, epoch, nothing, prepare, serving
from tests.support.tiers import examples

PEER = peer_pb2.DESCRIPTOR.services_by_name["Peer"]
REQUESTS = sorted({method.input_type for method in PEER.methods}, key=lambda each: each.name)
#: What a member would try beside nonsense: names and numbers of the victim, of its own, and the ends of all ranges.
WORDS = ("owner", "evil", "j", "k", "here", "cpu0", "cpu1", "cpu0#1", "far/cpu0", "owner/j", "next", "tcp", "r", "")
NUMBERS = (0, 1, 2, 3, 64, MEMORY, 2**31 - 1, 2**32 - 1, 2**62, 2**63 - 1, 2**64 - 1, -1, -(10**12), -(2**31))
BROKEN = (math.nan, math.inf, -math.inf, -1.0, 0.5, 1e300)
#: What lets a message through to where it could do harm. The epoch is the member's own: `check` sees to that.
PLAUSIBLE = {
    "job": "j", "device": "cpu0", "owner": "evil", "request": "r", "keep": [], "counter": 7, "weights": b"",
    "name": "far/cpu0", "role": "next",
    "backend": "tcp", "key": bytes(32), "rank": 0, "delay_s": 0.0, "via": "", "hello": b"", "address": b"",
}  # fmt: skip


async def listen(service, request):
    async with service.events(request):
        pass


#: Calls of `PeerService` about jobs.
ASKED = {
    peer_pb2.PrepareRequest: lambda service, request: service.prepare(request, nothing),
    peer_pb2.ConnectRequest: lambda service, request: service.connect(request),
    peer_pb2.StopRequest: lambda service, request: service.stop_request(request),
    peer_pb2.ReleaseRequest: lambda service, request: service.release(request),
    peer_pb2.EventsRequest: listen,
    peer_pb2.PreVoteRequest: lambda service, request: service.pre_vote(request),
}


def fields_below(message):
    for field in message.fields:
        yield message, field
        if field.type == FieldDescriptor.TYPE_MESSAGE and not field.message_type.GetOptions().map_entry:
            yield from fields_below(field.message_type)


def test_every_field_of_every_request_has_bounds_and_no_other():
    found = {field.name for request in REQUESTS for _, field in fields_below(request)}
    assert found == FIELDS.keys()
    named = {f"{message.name}.{field.name}" for request in REQUESTS for message, field in fields_below(request)}
    assert named >= CALLER_FIELDS


def stop(**changes):
    return peer_pb2.StopRequest(**{"job": "j", "epoch": epoch(1), "device": "cpu0", "request": "r", **changes})


def test_what_an_honest_owner_asks_is_within_bounds():
    for request in (stop(), prepare(), peer_pb2.ReleaseRequest(job="j", epoch=epoch(2), keep=["cpu1"])):
        check(request, "owner")


@pytest.mark.parametrize(
    "changes",
    [
        {"job": ""}, {"job": "x" * 65}, {"job": "owner/j"}, {"job": "a\0b"}, {"device": "--help"}, {"request": "a\nb"},
        {"epoch": peer_pb2.Epoch(counter=2**63, owner="owner")}, {"epoch": peer_pb2.Epoch(counter=1)},
        {"epoch": peer_pb2.Epoch(owner="owner", appointments=[b"x"] * 2000)},
    ],
)  # fmt: skip
def test_a_field_out_of_bounds_is_refused_in_one_line(changes):
    with pytest.raises(RequestError) as refusal:
        check(stop(**changes), "owner")
    assert "\n" not in str(refusal.value)


def test_a_site_speaks_for_itself_alone():
    with pytest.raises(NotAllowed, match="evil asks in the name of owner"):
        check(stop(), "evil")


@pytest.mark.parametrize(
    "changes",
    [
        {"memory_bytes": -(10**12)}, {"memory_bytes": 0}, {"memory_bytes": 1e9}, {"memory_bytes": True},
        {"onward_bytes_per_s": math.nan}, {"kv_heads": (5, 1)}, {"columns": (0, -1)}, {"vocabulary": (0, 1, 2)},
        {"stage": 1}, {"rank": 1}, {"start": 2}, {"context": 10**12}, {"model": ""}, {"dtype": "../x"}, {"heads": 7},
        {"taps": (0, 2)}, {"taps": ("2",)}, {"taps": 7}, {"taps": tuple(range(1, 99))}, {"head_model": 7},
    ],
)  # fmt: skip
def test_an_assignment_that_cannot_be_is_refused(changes):
    good = Assignment.from_dict(msgpack.unpackb(prepare().assignment))
    packed = msgpack.packb(good.changed(**changes).to_dict())
    with pytest.raises(RequestError):
        read_assignment(packed, "owner/j", (1, "owner"))


def test_an_assignment_is_of_the_job_and_epoch_that_were_admitted_whatever_it_says():
    packed = msgpack.packb({**msgpack.unpackb(prepare().assignment), "job": "victim/j", "epoch": [2**63, "x"]})
    found = read_assignment(packed, "evil/j", (1, "evil"))
    assert (found.job, found.epoch) == ("evil/j", (1, "evil"))


def values(field):
    """Any value of a field of protobuf, more often one that could do harm."""
    match field.type:
        case FieldDescriptor.TYPE_MESSAGE:
            return messages(field.message_type)
        case FieldDescriptor.TYPE_STRING:
            return st.sampled_from(WORDS) | st.text(max_size=80)
        case FieldDescriptor.TYPE_BYTES if field.name == "assignment":
            return assignments() | st.binary(max_size=80)
        case FieldDescriptor.TYPE_BYTES:
            return st.sampled_from((b"", bytes(32))) | st.binary(max_size=80)
        case FieldDescriptor.TYPE_BOOL:
            return st.booleans()
        case FieldDescriptor.TYPE_DOUBLE:
            return st.sampled_from((*BROKEN, 0.0, 1.0)) | st.floats()
        case FieldDescriptor.TYPE_INT32:
            return st.integers(-(2**31), 2**31 - 1)
        case kind:
            most = 2 ** {FieldDescriptor.TYPE_UINT32: 32, FieldDescriptor.TYPE_UINT64: 64}[kind] - 1
            return st.sampled_from([number for number in NUMBERS if 0 <= number <= most]) | st.integers(0, most)


def messages(message):
    """Any message of a kind; most of them plausible but for a field or two."""
    fields = {field.name: field for field in message.fields}
    anything = {
        name: st.lists(values(field), max_size=3) if field.is_repeated else values(field)
        for name, field in fields.items()
        if field.type != FieldDescriptor.TYPE_MESSAGE or not field.message_type.GetOptions().map_entry
    }
    usual = {name: st.just(PLAUSIBLE[name]) if name in PLAUSIBLE else found for name, found in anything.items()}
    odd = st.just(frozenset()) | st.frozensets(st.sampled_from(sorted(anything)), max_size=2) if anything else st.none()
    return odd.flatmap(
        lambda names: st.fixed_dictionaries({name: (anything if name in names else usual)[name] for name in anything})
    ).map(lambda found: GetMessageClass(message)(**found))


def assignments():
    """A good assignment with some fields replaced by anything."""
    anything = st.sampled_from((*NUMBERS, *BROKEN, *WORDS, None, True, [0, -5], [0, 8], {}, b"x"))
    good = msgpack.unpackb(prepare().assignment)
    memory = st.sampled_from(NUMBERS).map(lambda number: {"memory_bytes": number})
    changes = memory | st.dictionaries(st.sampled_from(sorted(good)), anything, max_size=2)
    return changes.map(lambda changed: msgpack.packb({**good, **changed}))


@settings(max_examples=examples(in_ci=80, thorough=200))
@given(st.lists(st.sampled_from(sorted(ASKED, key=lambda kind: kind.__name__)).flatmap(
    lambda kind: messages(kind.DESCRIPTOR)), max_size=4))  # fmt: skip
def test_nothing_that_a_member_asks_touches_the_job_of_another_or_makes_memory_up(requests):
    async def attack():
        async with serving() as (service, pool), service.events(peer_pb2.EventsRequest(job="j", epoch=epoch(1))):
            await service.prepare(prepare(memory=600), nothing)
            victim = service.load.jobs.by_name["owner/j"]
            before = replace(victim, reserved_bytes=dict(victim.reserved_bytes), shards=dict(victim.shards))
            for request in requests:
                with trio.move_on_after(60):
                    try:
                        check(request, "evil")
                        await ASKED[type(request)](service, request)
                    except MeshError:
                        pass
                free = service.load.free_bytes()
                assert 0 <= free["cpu0"] <= MEMORY - 600 and 0 <= free["cpu1"] <= MEMORY
            assert victim == before and service.load.jobs.by_name["owner/j"] is victim
            prepared = [assignment.job for _, assignment in pool.prepared[1:]]
            assert "owner/j" not in [*prepared, *pool.asked, *(name for name, _ in pool.released)]

    trio.run(attack, clock=trio.testing.MockClock(autojump_threshold=0))


@given(st.sampled_from(REQUESTS).flatmap(messages))
def test_checking_any_message_raises_nothing_but_errors_of_ours(request):
    try:
        check(request, "evil")
    except MeshError as error:
        assert "\n" not in str(error)
