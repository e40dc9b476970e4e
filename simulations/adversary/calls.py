"""A member with a valid key against the control planes of real peers: every method, with hostile arguments.

Two sites serve a user's job. A third has joined the cluster and runs no peer: whoever has its key calls the others,
with the ids of that job, epochs of the future, sizes below zero, and addresses of other machines. Meanwhile the user's
stream must go on with the same tokens.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Self

import grpc
import psutil
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

import mesh
from mesh.daemon.trust.cluster import Cluster
from mesh.errors import MeshError
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.rpc.channel import Connection
from mesh.wire.v1 import identity_pb2, mesh_pb2, peer_pb2
from simulations.processes import POLL_S, DrillError, Fleet, SiteSpec, wait_converged

HONEST, LIAR = ("ams", "fra"), "liar"
DEVICE = "cpu,threads=1,memory=700MiB,flops=50e9,bandwidth=10e9"
#: Calls per seed, and the timeout of each: a peer that refuses a call does so at once.
CALLS, CALL_S = 80, 2.0
CONVERGED_S, READY_S = 180.0, 180.0
PROMPT, OPTIONS = "The sea is", {"max_tokens": 100, "temperature": 1.0, "seed": 5, "ignore_eos": True}
#: How much a daemon's memory and open descriptors may grow during a seed: caches fill, connections come and go.
MORE_BYTES, MORE_DESCRIPTORS = 64 << 20, 32
SERVICES = (
    mesh_pb2.DESCRIPTOR.services_by_name["Mesh"],
    peer_pb2.DESCRIPTOR.services_by_name["Peer"],
    identity_pb2.DESCRIPTOR.services_by_name["Identity"],
)
#: The key, among the known values, of an address that a call may make a peer dial. It is one of the fleet's own.
_TARGET = "@target"
METHODS: tuple[MethodDescriptor, ...] = tuple(method for service in SERVICES for method in service.methods)
#: Boundary values of the integer types, and a few plausible values.
NUMBERS = (0, 1, 2, 7, 100, -1, -(10**12), 2**31 - 1, 2**32 - 1, 2**62, 2**63 - 1, 2**63, 2**64 - 1)
REALS = (0.0, 1.0, -1.0, 0.5, 1e300, float("inf"), float("nan"))


class ClusterFleet(Fleet):
    """A fleet of real peers that form one cluster, plus a valid member identity for the attacker, who runs no peer."""

    def start(self, site: str) -> None:
        """Start a site. The first call creates the cluster."""
        if not self.data_dir(HONEST[0]).exists():
            self.liar = self._found()
        super().start(site)

    def wait_up(self, within_s: float) -> None:
        """Wait until every peer runs and has written its token for this OS account. Raises DrillError."""
        deadline = time.monotonic() + within_s
        while not all(" is up at " in self.log(site) for site in self.sites):
            self.check()
            if time.monotonic() > deadline:
                raise DrillError(f"the peers were not up within {within_s:g} s")
            time.sleep(POLL_S)

    def _found(self) -> Cluster:
        now = time.time()
        first, *others = self.sites
        identities = [Authority.create_cluster(self.data_dir(first), "besieged", first, now)]
        authority = Authority.load(self.data_dir(first))
        for site in (*others, LIAR):
            joining = Joiner(self.data_dir(site), Invitation.parse(authority.invite(now, [self.address(first)])), site)
            identities.append(joining.finish(authority.redeem(joining.request, now), now))
        for identity in identities:
            identities[-1].directory.learn(identity.certificate.der, now)
        return Cluster(identities[-1], None)


class Siege:
    """A test bed of two honest sites that run a job, and the attacker's identity. A context manager, reusable for many
    seeds.
    """

    def __init__(self, model: Path) -> None:
        self._model = model
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with self._stack:
            self._fleet = ClusterFleet([SiteSpec(site, (DEVICE,)) for site in HONEST])
            self._stack.enter_context(self._fleet)
            self._fleet.wait_up(CONVERGED_S)
            wait_converged(self._fleet, HONEST[0], CONVERGED_S)
            self._client = self._stack.enter_context(mesh.Mesh(self._fleet.address(HONEST[0])))
            constraints = {"stages": 2, "context": 256, "dtype": "float32"}
            self._job = self._client.submit(self._model, constraints=constraints)
            self._job.wait(READY_S)
            self._expected = self._job.generate(PROMPT, **OPTIONS).token_ids  # type: ignore[arg-type]
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *ended: object) -> None:
        self._stack.close()

    def attack(self, seed: int) -> tuple[tuple[str, ...], list[str]]:
        """Make the hostile gRPC calls that a seed draws. Returns the methods that answered, and the violations
        found.
        """
        chance, served, wrongs = random.Random(f"{seed}/calls"), set[str](), list[str]()
        epoch, free, held = self._job.refresh().epoch, self._free_bytes(), self._held()
        calls, made = iter(range(CALLS)), list[int]()
        try:
            for chunk in self._job.stream(PROMPT, **OPTIONS):  # type: ignore[arg-type]
                made += chunk.token_ids
                for _ in itertools.islice(calls, 2):
                    served |= self._call(chance)
            if made != list(self._expected):
                wrongs.append("the user's tokens are others")
            if self._job.refresh().epoch != epoch:
                wrongs.append("the job had to recover")
            self._fleet.check()
        except MeshError as error:
            wrongs.append(f"the user's stream ended: {error}")
        if (after := self._free_bytes()) != free:
            wrongs.append(f"free memory was {free} and is {after}")
        for site, (size, descriptors) in self._held().items():
            if size > held[site][0] + MORE_BYTES or descriptors > held[site][1] + MORE_DESCRIPTORS:
                wrongs.append(f"{site} held {held[site]} and holds {size, descriptors} (bytes, descriptors)")
        return tuple(sorted(served)), wrongs

    def _call(self, chance: random.Random) -> set[str]:
        """Make one random gRPC call to an honest site. Returns a set of the method's name, empty if no answer came."""
        method, site = chance.choice(METHODS), chance.choice(HONEST)
        known = {"job": self._job.id, "request": f"{self._job.id}.1", _TARGET: self._fleet.address(HONEST[0])}
        request = hostile(method.input_type, chance, known)
        connection = Connection(self._fleet.address(site), self._fleet.liar.credentials(site))
        call = connection.transport.unary_stream(
            f"/{method.containing_service.full_name}/{method.name}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )
        try:
            answers: Iterator[Any] = connection.begin(call, request, timeout=CALL_S)
            return {method.name} if next(answers, None) is not None else set()
        except grpc.RpcError, MeshError:
            return set()
        finally:
            connection.close()

    def _free_bytes(self) -> list[int]:
        found = []
        for site in HONEST:
            with mesh.Mesh(self._fleet.address(site)) as client:
                found += [device["free_bytes"] for device in client.status()["devices"]]
        return found

    def _held(self) -> dict[str, tuple[int, int]]:
        """The resident memory in bytes and the number of open descriptors of each site's daemon, without its
        workers.
        """
        processes = {site: psutil.Process(self._fleet.pid(site)) for site in HONEST}
        return {site: (each.memory_info().rss, each.num_fds()) for site, each in processes.items()}


def hostile(kind: Any, chance: random.Random, known: Mapping[str, str]) -> Message:
    """Build a fuzzed protobuf message of type `kind`, whose fields are plausible, odd or absent.

    `known` has valid values by field name.
    """
    message = GetMessageClass(kind)()
    for field in kind.fields:
        if chance.random() < 0.1:
            continue
        count = chance.choice((1, 1, 3)) if field.is_repeated else 1
        values = [_value(field, chance, known) for _ in range(count)]
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            for key in ("tcp", "ucx"):
                getattr(message, field.name)[key] = chance.randbytes(20)
        elif field.is_repeated:
            getattr(message, field.name).extend(values)
        elif field.message_type is not None:
            getattr(message, field.name).CopyFrom(values[0])
        else:
            setattr(message, field.name, values[0])
    return message


def _value(field: FieldDescriptor, chance: random.Random, known: Mapping[str, str]) -> Any:
    if field.message_type is not None:
        return None if field.message_type.GetOptions().map_entry else hostile(field.message_type, chance, known)
    if field.type == FieldDescriptor.TYPE_STRING:
        others = (*HONEST, LIAR, "cpu0", known[_TARGET], "127.0.0.1:0", "../..", "\x1b[2J\n", "x" * 5000, "")
        return known[field.name] if field.name in known and chance.random() < 0.7 else chance.choice(others)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return chance.choice(
            (b"", chance.randbytes(32), chance.randbytes(2000), f"tcp://{known[_TARGET]}".encode(), b"\x81\xa3job")
        )
    if field.type in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT):
        return chance.choice(REALS)
    if field.type == FieldDescriptor.TYPE_BOOL:
        return chance.random() < 0.5
    signed = field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_INT64)
    bits = 32 if field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_UINT32) else 64
    low, high = (-(2 ** (bits - 1)), 2 ** (bits - 1)) if signed else (0, 2**bits)
    return chance.choice([number for number in NUMBERS if low <= number < high])
