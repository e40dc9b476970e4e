"""Prints one of each message that peers, workers and clients exchange, as a release writes it: a JSON document.

`scripts/pin_release.py` runs this file on the code of a release from 0.2 on.
"""

import json
from pathlib import Path

from mesh.daemon.host.requests import read_assignment
from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.appointments import Appointment
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.deployment.deploy import pack
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from mesh.gossip.protocol import codec, messages
from mesh.gossip.protocol.members import Claim
from mesh.protocol import serialization, worker
from mesh.protocol.assignment import Assignment, ShardSlices
from mesh.protocol.images import PromptImage
from mesh.tasks import messages as tasks
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring import frames
from mesh.worker.ring.timing import StageTimes
from tests.support.releases.surface import first_module
from topology import Device, ModelSpec, Site, Snapshot, partition
from transport.place import BindAddress

NodeInvitation = first_module("mesh.launchers.contract", "mesh.daemon.launchers.contract").NodeInvitation
EPOCH, DIGEST = (3, "ams"), bytes(range(32))


def ring():
    image = PromptImage(1, 5, 2, True)
    parts = [BatchSlice(1, 0, 8, 1, 64, 8), BatchSlice(2, 0, 6, 0, 64, 9, False, (image,))]
    setup, fork = frames.SamplingSetup(1, "r", 0, 8, b"\x80", [2], 8, [4]), frames.Fork(1, 7, 4, True)
    full = frames.StepFrame(parts, [setup], [[3], []], [fork], [0.5, 0.25], [StageTimes(0.5)], 1.5, confirmed=2)
    drafted = frames.SampledTokens(1, 2, [5], "", [], [6], [0.5])
    sampled = [frames.SampledTokens(2), drafted]
    for frame in (
        frames.StepFrame([BatchSlice(1, 0, 8, pooled=True)]),
        full,
        full._replace(draft_costs=[0.5, 0.25]),
        full._replace(takes_trees=True),
        frames.ResultFrame(sampled, 0.5),
        frames.ResultFrame(sampled, 0.5, takes_trees=True),
        frames.EndFrame(1),
        frames.FailureFrame([1], "why"),
    ):
        yield frame, frame.encode(), type(frame).decode


def gossip():
    sender, wire = messages.Sender("ams", "ams:1", 2, False, bytes(8), b"proof"), codec.GossipCodec("lab")
    sent = [
        *(messages.Ping(1, ""), messages.Ping(1, "fra", "nyc", 0), messages.Ack(1), messages.Ack(1, b"", b"proof")),
        *(messages.Nack(1), messages.PingRequest(1, "fra", "fra:1", 500), messages.Buckets(1, b"abc")),
        *(messages.Rumour(Claim("fra", "fra:1", "suspect", 2, "nyc", b"proof")), messages.Want(bytes(6))),
        *(messages.Summary(16, b"\x01", bytes(10)), messages.Digest("fra", 1, 0, {"load": 2}, True)),
        *(messages.EntryPage("fra", 1, "load", 2, 0, 1, b"\x80", b"proof", 3), messages.NameConflict("fra:1")),
    ]
    data = wire.join(codec.pack_sender(sender), list(map(codec.pack_message, sent)))
    yield (sender, sent, None), data, wire.decode


def pipe():
    neighbour = worker.Neighbour("next", 0, "fra/cpu", "tcp", b"address", DIGEST, b"hello")
    request = worker.WorkerRequest("r", (1, 2), 2, 8, images=(PromptImage(0, 1, 0, False, (0,), DIGEST, b"png"),))
    for command in (
        worker.Prepare(1, EPOCH, {"job": "j"}, ("tcp",), BindAddress()),
        worker.Connect(2, EPOCH, (neighbour,), 5.0, (worker.ResumeRequest("r", 1, (2, 2)),)),
        worker.StartGeneration(3, EPOCH, request),
    ):
        yield [command], serialization.encode(command), serialization.Decoder.commands().feed
    for event in (
        worker.CommandReply(1, body={"steps": 2}),
        worker.TokenEvent(EPOCH, "r", 0, 5, "stop", {"links": []}, [[5, -0.5]]),
        worker.AliveEvent(EPOCH, 2),
        worker.HoldsEvent(EPOCH, (worker.CachedRequest("r", 1, 2, (3,)),), (b"hello",)),
    ):
        yield [event], serialization.encode(event), serialization.Decoder.events().feed


def peers():
    shard = ShardSlices((0, 2), (0, 8), (0, 9))
    part = Assignment("j", EPOCH, "toy", "float32", "", 0, 1 << 20, 64, 0, 1, 0, 2, 0, 1, shard, protocol=2)
    yield part, pack(part), lambda data: read_assignment(data, "j", EPOCH)
    offer = WeightsOffer(DIGEST, "toy", "ams", ("fra",), "main", True, b"listing")
    yield offer, offer.packed(), WeightsOffer.read
    appointment = Appointment("ams", ("fra",), b"proof", b"certificate")
    yield appointment, appointment.packed(), Appointment.read
    invitation = NodeInvitation(b"address", DIGEST, "gang", "/folder", ("cpu",))
    yield invitation, invitation.packed().encode(), lambda data: NodeInvitation.read(data.decode())
    task = tasks.Task(1, "f", DIGEST, b"arguments", [b"value", "path", [DIGEST, "fra"]], tasks.Needs())
    batch = tasks.TaskBatch([task], {DIGEST: b"function"}, [DIGEST], [2])
    yield batch, tasks.pack(batch), tasks.read_batch


def succession():
    spec = ModelSpec("toy", 2, 64, 4, 2, 16, 128, 128, False, "float32", 256)
    device = Device("cpu0", "cpu", "amd", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9)
    plan = partition(Snapshot((Site("ams", "", (device,)),), ()), spec)
    said = {"names": ["house"], "counter": 3, "dials": {("ams", "fra"): "ams"}, "breaks": {"r": (1, 2)}}
    job = OwnedJob("j", "toy", "auto", {"context": 64}, "ams", plan=plan, **said)

    def read(data):
        found = RecordedJob.read(data, "j", "fra")
        return (
            {key: getattr(found.job, key) for key in said},
            getattr(found, "record", found).info.spec,
            found.job.plan.sites,
        )

    yield (said, spec, ("ams",)), pack_job(job, ModelInfo(spec, Path(), frozenset({2})), b"appointment"), read


def samples():
    """By name: a message, its bytes, and the function that reads them."""
    kinds = (ring, gossip, pipe, peers, succession)
    return {f"{kind.__name__} {number}": each for kind in kinds for number, each in enumerate(kind())}


if __name__ == "__main__":
    print(json.dumps({name: data.hex() for name, (_, data, _) in samples().items()}, indent=1))
