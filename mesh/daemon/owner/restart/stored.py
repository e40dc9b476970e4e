"""The record of a served job on its owner's disk. Pure.

It is a JSON object with a `version`. Readers skip keys that they do not know, so a release may add some without raising
the version.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from mesh.common.codec import Malformed, convert, decode_json, encode_json
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.successors import Successors
from mesh.daemon.owner.succession.record import (
    InfoDocument,
    Quota,
    check_job,
    info_document,
    quota_document,
    read_info,
    read_quota,
)
from mesh.protocol.job_states import JobState
from topology import Plan, TopologyError

VERSION: Final = 1
_OPTIONAL: Final = ("failed", "quota_bytes")


@dataclass(frozen=True)
class StoredJob:
    """The on-disk record from which a job is served again after a restart. Most fields are those of `OwnedJob`."""

    id: str
    model: str
    strategy: str
    constraints: dict[str, Any]
    owner: str
    alone: bool = False
    names: tuple[str, ...] = ()
    submitter: str = ""
    granted: frozenset[str] = frozenset()
    submissions: dict[str, int] = field(default_factory=dict)
    keep_alive_s: float = 0.0
    #: When the keep-alive of a job without submissions runs out, in seconds since 1970; 0 for a job that is held.
    expires_at: float = 0.0
    counter: int = 0
    successors: tuple[str, ...] = ()
    appointments: tuple[bytes, ...] = ()
    offer: bytes = b""
    listed: str = ""
    listed_by: str = ""
    #: The last plan that served, or else the first.
    plan: Plan | None = None
    #: The model's description, without file paths.
    info: ModelInfo | None = None
    #: The folder that had the model's files.
    path: str = ""
    #: Whether the job failed while one of its sites was down.
    failed: bool = False
    quota_bytes: float = 0.0

    @classmethod
    def of(cls, job: OwnedJob, plan: Plan | None, info: ModelInfo | None, path: str, expires_at: float) -> StoredJob:
        """Build a job's on-disk record. Foreground submissions, which last only while a command runs, are left out."""
        return cls(
            job.id,
            job.model,
            job.strategy,
            dict(job.constraints),
            job.owner,
            alone=job.alone,
            names=tuple(job.names),
            submitter=job.rights.submitter,
            granted=frozenset(job.rights.granted),
            submissions=dict(job.rights.lasting),
            keep_alive_s=job.keep_alive_s,
            expires_at=expires_at,
            counter=job.counter,
            successors=job.successors.sites,
            appointments=job.ownership.appointments,
            offer=job.offer,
            listed=job.listed,
            listed_by=job.listed_by,
            plan=plan,
            info=info,
            path=path,
            quota_bytes=job.quota_bytes,
        )

    def job(self) -> OwnedJob:
        """Rebuild the `OwnedJob` from this record: dormant, and without a plan until it is deployed again."""
        return OwnedJob(
            self.id,
            self.model,
            self.strategy,
            dict(self.constraints),
            self.owner,
            alone=self.alone,
            names=list(self.names),
            rights=Rights(self.submitter, set(self.granted), Counter(self.submissions)),
            keep_alive_s=self.keep_alive_s,
            state=JobState.PLANNING if self.plan is None else JobState.RECOVERING,
            counter=self.counter,
            successors=Successors(self.successors),
            ownership=Ownership(self.appointments, dormant=True),
            offer=self.offer,
            listed=self.listed,
            listed_by=self.listed_by,
            quota_bytes=self.quota_bytes,
        )

    def encode(self) -> bytes:
        """Serialise the record as the JSON content of its file."""
        document = {
            "version": VERSION,
            **vars(self),
            "granted": sorted(self.granted),
            "appointments": [each.hex() for each in self.appointments],
            "offer": self.offer.hex(),
            "quota_bytes": quota_document(self.quota_bytes),
            "plan": None if self.plan is None else self.plan.to_dict(),
            "info": None if self.info is None else info_document(self.info),
        }
        return encode_json(document)

    @classmethod
    def decode(cls, data: bytes) -> StoredJob:
        """Parse a job record from the JSON content of its file. Raises ValueError, which says what is wrong."""
        document = decode_json(data)
        try:
            if document["version"] != VERSION:
                raise ValueError(f"it has version {document['version']!r:.20}, and this release reads {VERSION}")
            # A key that is missing is damage, and no default.
            plain = {each.name: document[each.name] for each in fields(cls) if each.name not in _OPTIONAL}
            plan, info = plain.pop("plan"), convert(plain.pop("info"), InfoDocument | None)
            plain["appointments"] = list(map(bytes.fromhex, plain["appointments"]))
            plain["offer"] = bytes.fromhex(plain["offer"])
            stored = replace(
                convert(plain, cls),
                plan=None if plan is None else Plan.from_dict(plan),
                info=None if info is None else read_info(info),
                failed=document.get("failed") is True,
                quota_bytes=read_quota(convert(document.get("quota_bytes", 0), Quota)),
            )
            check_job(replace(stored.job(), plan=stored.plan))
        except KeyError as error:
            raise ValueError(f"it lacks the key {error}") from None
        except (Malformed, TypeError, AttributeError, IndexError, OverflowError, TopologyError) as error:
            raise ValueError(f"it is not the record of a job: {error}") from None
        return stored
