"""Attacks: another user of the machine on a loopback peer without an identity. Both are real processes and accounts."""

import json
import os
import subprocess
import sys

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import device

READY_S = 180.0
ATTACK_S = 120.0

#: What another user tries. It starts as the peer's own account, to load what that user may not read, and to show that
#: the same calls are served then; it says in JSON what came of each.
_ATTACK = """
import encodings.idna, json, os, sys
import grpc, trio
import mesh
from mesh.rpc.channel import Connection
from mesh.gossip import GossipConfig, open_gossip
from mesh.daemon.trust.account import LocalPeers
from mesh.wire.v1 import peer_pb2, peer_pb2_grpc

address = sys.argv[1]

def outcome(act):
    try:
        act()
    except mesh.MeshError as error:
        return error.code
    except grpc.RpcError as error:
        return dict(error.trailing_metadata() or ()).get("mesh-error", str(error.code()))
    return "served"

def look():
    with mesh.Mesh(address) as client:
        client.status()

def submit():
    with mesh.Mesh(address) as client:
        client.submit("no/such-model")

def ping():
    with grpc.insecure_channel(address) as channel:
        peer_pb2_grpc.PeerStub(channel).Ping(peer_pb2.Done(), timeout=30)

async def join(sealer):
    config = GossipConfig(site="mallory", address="127.0.0.1:0", cluster="isthmus", seeds=(address,))
    async with open_gossip(config, sealer=sealer) as gossip:
        return await gossip.joined(3.0)

said = {"owner": outcome(look)}
os.setgroups([])
os.setgid(65534)
os.setuid(65534)
said["look"], said["submit"], said["ping"] = outcome(look), outcome(submit), outcome(ping)
said["plain gossip"] = trio.run(join, None)
said["own gossip"] = trio.run(join, LocalPeers(bytes(32), "mallory", (address,)).sealer)
print(json.dumps(said))
"""


@pytest.mark.skipif(os.getuid() != 0, reason="only root can become another user")
def test_another_user_of_the_machine_is_a_stranger():
    with Fleet([SiteSpec("solo", device("100MiB"))], http=True) as fleet:
        wait_converged(fleet, "solo", READY_S)
        ended = subprocess.run(
            [sys.executable, "-c", _ATTACK, fleet.address("solo")],
            capture_output=True, text=True, timeout=ATTACK_S, check=False,
        )  # fmt: skip
        assert ended.returncode == 0, ended.stderr
        said = json.loads(ended.stdout)
        assert said == {
            "owner": "served", "look": "identity", "submit": "identity", "ping": "identity",
            "plain gossip": False, "own gossip": False,
        }  # fmt: skip
        with mesh.Mesh(fleet.address("solo")) as client:
            assert [member["site"] for member in client.status()["members"]] == ["solo"]
        fleet.check()
