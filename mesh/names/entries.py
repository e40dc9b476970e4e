"""The records with which a peer fills its index of names, `mesh.names.rules.ModelIndex`."""

from __future__ import annotations

import math
from typing import NamedTuple

from mesh.errors import MeshError
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.forms import last_part


class KnownModel(NamedTuple):
    """A model that can be looked up: its listed `name`, the `target` to submit, and its other names (`aliases`)."""

    name: str
    target: str
    aliases: tuple[str, ...] = ()

    @property
    def spellings(self) -> tuple[str, ...]:
        """All names by which the model can be requested."""
        return (*self.aliases, self.name, last_part(self.name))


class ServiceName(NamedTuple):
    """A name that a job holds, the id of its service, and how replies name the job's revision."""

    name: str
    service: str
    system_fingerprint: str


class JobLocation(NamedTuple):
    """A job as this peer knows it for routing one user's requests: its names, its state, and the user's access."""

    job: str
    #: The names that the submitter chose, then the model's name.
    names: tuple[str, ...]
    #: The model as it was submitted; known only for this peer's own jobs.
    path: str
    state: str
    #: Whether this peer owns the job.
    own: bool
    #: Whether the user submitted the job.
    mine: bool
    #: Whether the user may use the job, as far as this peer knows.
    usable: bool
    #: The context length; 0 if unknown.
    context: int = 0
    error: MeshError | None = None
    #: See `OwnedJob.lacking`.
    lacking: str = ""
    #: Whether any other job may evict it, as when nobody holds it.
    gives_way: bool = False
    #: The names of its LoRA adapters, in the order of their ids.
    adapters: tuple[str, ...] = ()
    #: Until this time on trio's clock, a site that has just started may bring what the job is `lacking`.
    expected_by: float = -math.inf
    #: See `OwnedJob.fingerprint`.
    fingerprint: Fingerprint = UNKNOWN
    #: Whether one of its companions was replaced: see rule 7 of `mesh.names.rules`.
    is_outdated: bool = False
    #: Whether a request has just started it. It may yet be refused, or end because that request leaves.
    is_tentative: bool = False
    #: Whether it was submitted at another site, and whether its model is then one that a trusted site shares.
    is_foreign: bool = False
    is_shared: bool = False
    #: The number of its model's parameters, in billions; 0 if unknown.
    billions: float = 0.0
    #: See `OwnedJob.is_protected` and `OwnedJob.is_unloaded`.
    is_protected: bool = False
    is_unloaded: bool = False
    #: Whether it is protected, and the user is known not to be among its users. Lists of models leave it out.
    is_hidden: bool = False
    #: The services whose names it holds.
    services: tuple[ServiceName, ...] = ()


class ModelFile(NamedTuple):
    """A file or folder as it was when a job opened it."""

    #: The name under which sites announce its fingerprint.
    name: str
    fingerprint: Fingerprint
    #: Empty if it came from another site.
    path: str = ""


class RemoteModel(NamedTuple):
    """A model that another site announces."""

    site: str
    name: str
    #: Empty until the site has hashed it.
    root: bytes
    #: Whether the site has received it from others.
    is_copy: bool = False
    #: The `Fingerprint.sampled` of the site's own files of this name; empty if unknown.
    fingerprint: str = ""
    #: The root, in hex, that release 0.2 gave the same files.
    former_root: str = ""
