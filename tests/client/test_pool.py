"""Forwarded calls share connections, each with its own credential."""

import grpc
import pytest

from mesh.errors import PeerUnreachable
from mesh.rpc.credentials import AUTHORIZATION, Credentials
from mesh.rpc.errors import RpcFailure
from mesh.rpc.patience import STEADY
from mesh.rpc.pool import IDLE_S, LARGE_BYTES, MAX_CALLS, ConnectionPool
from mesh.wire.v1 import mesh_pb2


class Pool(ConnectionPool):
    now_s = 0.0

    def __init__(self):
        super().__init__(lambda: self.now_s)

    def take(self, user="ada", address="127.0.0.1:1", size=0):
        return self.connect(address, Credentials(None, lambda: user), STEADY, rtt_s=0.0, request_bytes=size)


@pytest.fixture
def pool():
    yield (made := Pool())
    made.close()


def test_two_users_share_a_channel_and_each_call_has_its_own_credential(pool):
    ada, bob = pool.take("ada"), pool.take("bob")
    assert ada.transport is bob.transport is not pool.take(address="127.0.0.1:2").transport
    shown = [each.begin(lambda request, timeout, metadata: dict(metadata), mesh_pb2.JobRef()) for each in (ada, bob)]
    assert [each[AUTHORIZATION] for each in shown] == ["ada", "bob"]


def test_a_full_connection_and_one_with_a_large_request_take_no_further_call(pool):
    assert len({pool.take().transport for _ in range(MAX_CALLS + 1)}) == 2
    large = pool.take(size=LARGE_BYTES + 1)
    assert large.transport not in {pool.take().transport for _ in range(MAX_CALLS)}
    large.close()
    assert pool.take(size=LARGE_BYTES + 1).transport is large.transport


def test_a_connection_is_not_used_again_after_a_failure_or_a_long_rest(pool):
    failed = pool.take()
    assert isinstance(failed.error(RpcFailure(grpc.StatusCode.UNAVAILABLE, "refused"), "a call", 1), PeerUnreachable)
    rested = pool.take()
    assert rested.transport is not failed.transport
    rested.close()
    pool.now_s += IDLE_S + 1
    assert pool.take().transport is not rested.transport
