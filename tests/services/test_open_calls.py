"""A call that was let in ends when the cluster revokes the key or token that proved its caller."""

import grpc
import pytest
import trio

from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.trust.guard import Guard
from mesh.identity.users.tokens import Principal
from mesh.rpc.credentials import AUTHORIZATION
from mesh.wire.v1 import mesh_pb2, mesh_pb2_grpc
from tests.support.serving import serving

CALLERS = {
    "ann": Principal("user", "ann", "observe", b"ann", 0),
    "bob": Principal("user", "bob", "observe", b"bob", 0, lineage=(b"eve",)),
}


class Watched(mesh_pb2_grpc.MeshServicer):
    """`Watch` says one thing and goes on until it is cancelled."""

    def __init__(self):
        self.ended = []

    async def Watch(self, request, context):
        self.token = trio.lowlevel.current_trio_token()
        try:
            await context.send(mesh_pb2.JobStatus(job=request.job))
            await trio.sleep_forever()
        finally:
            self.ended.append(request.job)


def test_the_calls_of_a_key_or_token_end_with_it_and_with_what_it_came_from():
    watched, calls = Watched(), OpenCalls()
    service = (mesh_pb2_grpc.add_MeshServicer_to_server, watched)
    with (
        serving(service, guard=Guard(CALLERS.__getitem__), open_calls=calls) as address,
        grpc.insecure_channel(address) as channel,
    ):
        stub, streams = mesh_pb2_grpc.MeshStub(channel), {}
        for name in CALLERS:
            streams[name] = stub.Watch(mesh_pb2.JobRef(job=name), metadata=((AUTHORIZATION, name),), timeout=30)
            assert next(streams[name]).job == name
        trio.from_thread.run_sync(calls.end, [b"eve", b"nobody"], trio_token=watched.token)
        with pytest.raises(grpc.RpcError, match="the key or token of bob was revoked"):
            next(streams["bob"])
        assert watched.ended == ["bob"]
        trio.from_thread.run_sync(calls.end, [b"ann"], trio_token=watched.token)
        with pytest.raises(grpc.RpcError, match="of ann was revoked"):
            next(streams["ann"])
        late = stub.Watch(mesh_pb2.JobRef(job="late"), metadata=((AUTHORIZATION, "bob"),), timeout=30)
        with pytest.raises(grpc.RpcError, match="of bob was revoked"):  # as a request that took its time to arrive
            list(late)
