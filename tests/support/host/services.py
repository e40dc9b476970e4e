"""A site's service for the owners of jobs, and their calls to it."""

import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgpack
import trio
import trio.lowlevel

from mesh.daemon.host.fencing import Fencing
from mesh.daemon.host.links import WorkerLinks
from mesh.daemon.host.loading import Loader
from mesh.daemon.host.service import PeerService
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.supervisor import WorkerSupervisor
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.peers import LoadedShard
from mesh.devices.local import LocalDevice
from mesh.errors import (
    RequestError,
)
from mesh.protocol.assignment import Assignment
from mesh.protocol.work import ShardWork
from mesh.wire.v1 import peer_pb2
from topology.snapshot import Decoding, Device
from transport.place import LOOPBACK

MEMORY = 1000
#: A step of one layer and nothing else takes ten milliseconds.
DECODING = Decoding(0.01, 0.0, 1e9)


class FakePool:
    def __init__(self):
        self.prepared, self.released, self.connected, self.aborted, self.asked = [], [], [], [], []
        self.started, self.inspected, self.forgotten, self.suspended = [], [], [], []
        self.error = None
        self.send, self.events = trio.open_memory_channel(math.inf)

    async def prepare(self, assignment, progress, *, name, grows=False):
        await trio.lowlevel.checkpoint()
        if self.error:
            raise self.error
        self.prepared.append((name, assignment))
        return LoadedShard({"tcp": b"address"})

    async def connect(self, job, epoch, device, neighbours, resumed, *, site):
        self.asked.append(job)
        self.connected = list(neighbours)

    async def start_request(self, job, request):
        self.asked.append(job)
        self.started.append((request.request, [neighbour.name for neighbour in self.connected]))

    async def stop_request(self, job, epoch, device, request):
        self.asked.append(job)

    async def abort(self, job, epoch, device):
        self.aborted.append((job, epoch, device))

    def suspend(self, job, device, *, forgets=False):
        (self.forgotten if forgets else self.suspended).append(device)

    def runs(self, job, device):
        return self.shard(job, device) is not None

    def is_loading(self, job, device):
        return False

    def is_loaded(self, job, device):
        return self.shard(job, device) is not None

    def rename(self, job, device, new_job, new_device):
        self.prepared = [
            (new_device, each.changed(job=new_job)) if (each.job, name) == (job, device) else (name, each)
            for name, each in self.prepared
        ]

    async def release(self, job, device):
        self.released.append((job, device))

    def shard(self, job, device):
        had = [each for name, each in self.prepared if (each.job, name) == (job, device)]
        return had[-1] if had and (job, device) not in self.released else None

    def place(self, slot):
        return LOOPBACK


@asynccontextmanager
async def serving(**options):
    devices = [
        LocalDevice(
            Device(name, "cpu", "test", MEMORY, MEMORY, {"float32": 1.0}, 1.0, decoding={"float32": DECODING}), "cpu", 3
        )
        for name in ("cpu0", "cpu1")
    ]
    pool = FakePool()

    async def inspect(model):
        pool.inspected.append(model)
        return SimpleNamespace(path=f"prepared/{model}")

    loads = []

    async def displace(request):
        raise RequestError("no such job")

    async def owns(site, job):
        await trio.lowlevel.checkpoint()
        return site in owners

    owners = options.pop("owners", ())
    load = SiteLoad("here", devices, lambda: loads.append(1))
    service = PeerService(
        load,
        pool,
        supervisor=WorkerSupervisor(pool, load, options.pop("workloads", {})),
        loader=Loader(pool, inspect, None),
        links=WorkerLinks(site="here", delay_s=lambda site: 0.04, measure=None, relay=None, **options),
        fencing=Fencing("here", load.jobs, Appointments("here").leads, owns),
        displace=displace,
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service.run)
        yield service, pool
        nursery.cancel_scope.cancel()


def epoch(counter):
    return peer_pb2.Epoch(counter=counter, owner="owner")


def prepare(job="j", counter=1, device="cpu0", memory=600, model="m", **more):
    assignment = Assignment.of(
        job=job, epoch=(counter, "owner"), model=model, dtype="float32", device=device, threads=0, memory_bytes=memory,
        context=8, stage=0, stages=1, rank=0, size=1, kv_heads=(0, 1), columns=(0, 8),
        vocabulary=(0, 8), work=ShardWork("float32", layers=1, rows=1, weights=1, size_bytes=4),
        **{"start": 0, "end": 1} | more,
    )  # fmt: skip
    return peer_pb2.PrepareRequest(
        job=job, epoch=epoch(counter), device=device, assignment=msgpack.packb(assignment.to_dict())
    )


def nothing(done, total):
    pass
