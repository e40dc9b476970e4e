"""Every RPC of every service, asked by every kind of caller of a real peer: it serves those that `SERVES` names."""

import importlib
import pkgutil
import time
from contextlib import asynccontextmanager

import grpc
import trio
from google.protobuf.message_factory import GetMessageClass

import mesh.wire.v1
from mesh.app.daemon import open_peer
from mesh.app.datadir import DataDir
from mesh.config import load
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import SERVES, CallerKind
from mesh.devices.local import discover
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import tls_name
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.processes.forking import ForkServer
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import Credentials, for_user
from mesh.wire.errors import METADATA_KEY

DEVICE = "cpu,threads=1,memory=64MiB,flops=50e9,bandwidth=10e9"
REVOKED = "revoked member"
#: A stream that a caller may ask for has been taken on when it says nothing for so long.
SILENT_S = 0.5
#: The longest that a busy machine may take to answer or to refuse.
DEADLINE_S = 20


def methods():
    """Every RPC of `proto/`, by its full name."""
    modules = [each.name for each in pkgutil.iter_modules(mesh.wire.v1.__path__) if each.name.endswith("_pb2")]
    for name in modules:
        file = importlib.import_module(f"mesh.wire.v1.{name}").DESCRIPTOR
        for service in file.services_by_name.values():
            for method in service.methods:
                yield f"/{service.full_name}/{method.name}", method


METHODS = dict(methods())


def ask(connection, name, meant):
    """Ask with an empty message; the code of the error, if there was one. `meant` says whether it should be served."""
    method = METHODS[name]
    kinds = {False: connection.transport.unary_unary, True: connection.transport.unary_stream}
    call = kinds[method.server_streaming](
        name,
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=GetMessageClass(method.output_type).FromString,
    )
    request = GetMessageClass(method.input_type)()
    try:
        if method.server_streaming:
            next(call(request, timeout=SILENT_S if meant else DEADLINE_S), None)
        else:
            call(request, timeout=DEADLINE_S)
    except grpc.RpcError as error:
        return dict(error.trailing_metadata() or ()).get(METADATA_KEY, str(error.code()))
    return ""


@asynccontextmanager
async def serving(tmp_path):
    """A peer that holds the authority, and credentials by kind of caller."""
    now = time.time()
    identity = Authority.create_cluster(tmp_path / "ams", "demo", "ams", now)
    authority = Authority.load(tmp_path / "ams")

    def member(name):
        invitation = Invitation.parse(authority.invite(now, ["127.0.0.1:1"]))
        joining = Joiner(tmp_path / name, invitation, name)
        site = Cluster(joining.finish(authority.redeem(joining.request, now), now), None)
        site.identity.directory.learn(identity.certificate.der, now)
        return site.credentials("ams")

    roles = {
        CallerKind.OBSERVER: "observe",
        CallerKind.SUBMITTER: "submit",
        CallerKind.EXECUTOR: "execute",
        CallerKind.ADMINISTRATOR: "administer",
    }
    tokens = {kind: authority.create_token("bob", role, now).text for kind, role in roles.items()}
    callers = {
        CallerKind.STRANGER: Credentials(identity.anchor.pem, lambda: "", tls_name("ams")),
        CallerKind.MEMBER: member("fra"),
        REVOKED: member("nyc"),
    }
    authority.revoke("nyc", now)
    identity.take_document(authority.document_bytes)
    identity.take(authority.handover(identity.certificate.der, now), now)
    config = load({"site": "ams", "data_dir": tmp_path / "ams", "listen": "127.0.0.1:0", "device": [DEVICE]}, {})
    with DataDir(config.data_dir) as data:
        found = await discover(config, config.data_dir)
        async with ForkServer.open() as forks, open_peer(config, data, forks, found) as peer:
            tokens[CallerKind.LOCAL] = str(tmp_path / "ams" / "identity" / "local.token")
            for kind, token in tokens.items():
                callers[kind] = await trio.to_thread.run_sync(for_user, token, peer.address)
            yield peer, callers


async def test_every_method_serves_the_kinds_of_callers_that_the_table_names_and_nobody_else(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    wrong = []
    async with serving(tmp_path) as (peer, callers):
        assert callers.keys() == {*CallerKind, REVOKED}
        for kind, credentials in callers.items():
            connection = Connection(peer.address, credentials)
            for name in METHODS:
                meant = kind in SERVES[name] or CallerKind.STRANGER in SERVES[name]
                before = sum(peer.calls_refused_total().values())
                code = await trio.to_thread.run_sync(ask, connection, name, meant)
                served = sum(peer.calls_refused_total().values()) == before
                if served != meant or (not served and code not in ("identity", "not-allowed")):
                    wrong.append(f"{name} {'serves' if served else 'refuses'} a {kind}: {code or 'no error'}")
            connection.close()
    assert not wrong, "\n".join(wrong)


def test_the_table_names_every_method_and_no_other():
    assert SERVES.keys() == METHODS.keys()


def test_nobody_is_served_whom_the_work_does_not_need():
    of = {kind: {name.rpartition(".")[2] for name, kinds in SERVES.items() if kind in kinds} for kind in CallerKind}
    assert of[CallerKind.STRANGER] == {"Identity/Enrol", "Identity/Reissue"}
    assert not any(
        name.startswith("Peer/") for kind in CallerKind if kind is not CallerKind.MEMBER for name in of[kind]
    )
    assert of[CallerKind.OBSERVER] < of[CallerKind.SUBMITTER] < of[CallerKind.ADMINISTRATOR] == of[CallerKind.LOCAL]
    administration = {
        f"Identity/{name}" for name in ("Invite", "CreateToken", "Revoke", "Rotate", "SetPolicy", "SetTrust")
    }
    assert administration <= of[CallerKind.ADMINISTRATOR] - of[CallerKind.SUBMITTER] - of[CallerKind.MEMBER]
