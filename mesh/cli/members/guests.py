"""`mesh guest`: lets somebody without a site use the group's models with any OpenAI client."""

from __future__ import annotations

import shlex
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.cli.members.ttl import seconds
from mesh.errors import MeshError

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh


def add(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The guest's name, for grants and `mesh usage`.")],
    *,
    address: Annotated[
        str, typer.Option(metavar="HOST[:PORT]", help="What guests call [default: the advertised host, port 7743].")
    ] = "",
    ttl: Annotated[str, typer.Option(metavar="TIME", help="How long the key is valid.")] = "365d",
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Print an address, an API key and a certificate for a friend.

    Run it at the site that created the cluster. It opens an HTTPS port there, and grants the models that all members
    may use now. Your friend pastes the output into a shell.

    Example: mesh guest add sam
    """
    from mesh.client.admin import Admin
    from mesh.client.blocking import Mesh
    from mesh.identity.users.quota import Quota
    from mesh.rpc.credentials import api_key
    from mesh.wire.v1 import identity_pb2

    ttl_s = seconds(ttl)
    with Admin(peer) as admin, Mesh(peer) as mesh:
        # The port comes first, because closing it leaves no trace, and revoking a token does.
        port = admin.open_guest_port(address)
        was_open = port.pop("was_open")
        quota = identity_pb2.Quota(**asdict(Quota.of_guest()))
        try:
            key = api_key(admin.create_token(name, "submit", ttl_s, quota), mesh.address)
        except BaseException:
            if not was_open:
                with suppress(MeshError):
                    admin.close_guest_port()
            raise
        try:
            models = _grant_shared(mesh, name)
        except MeshError as error:  # the key is valid, so it has to be printed
            note(f"no model was granted: {error}")
            models = []
    if json:
        print_json({**port, "key": key, "models": models})
        return
    print(f"export OPENAI_BASE_URL={shlex.quote(port['url'])}")
    print(f"export OPENAI_API_KEY={key}")
    print('export SSL_CERT_FILE="$PWD/isthmus.pem" NODE_EXTRA_CA_CERTS="$PWD/isthmus.pem"')
    print(f"echo {shlex.quote(port['certificate'].strip())} > isthmus.pem")
    note(f"{name} may use {', '.join(models) or 'no model yet'}; `mesh grant MODEL {name}` adds one")
    note(f"a firewall or router has to let {port['url']} through")


def close(*, peer: Peer = None, debug: Debug = False) -> None:
    """Close the port for guests.

    Their keys stay valid: `mesh token list` and `mesh revoke` end one.

    Example: mesh guest close
    """
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        admin.close_guest_port()
    note("the guest port is closed")


def _grant_shared(mesh: Mesh, guest: str) -> list[str]:
    """Grant a guest the jobs that are open to all members, and return their names. Failures are noted."""
    from mesh.cli.members.administrator import Administrator
    from mesh.daemon.jobs.rights import Rights

    status = mesh.status()
    administrator = Administrator(mesh, "guest")

    def grant(job_id: str) -> bool:
        job = mesh.job(job_id)
        rights = Rights(job.last.submitter, set(job.last.granted))
        if job.last.failure is not None or not rights.is_for_members(is_open=status["identity"]["open"]):
            return False
        administrator.change(job, job.id, lambda job: job.grant(guest))
        return True

    names = []
    for each in (each for each in mesh.jobs() if each.failure is None and not each.workload):
        name = next(iter(each.names), each.model.rpartition("/")[2])
        try:
            if grant(each.id):
                names.append(name)
        except MeshError as error:
            note(f"{name} was not granted: {error}")
    return names
