"""The record of a served job on its owner's disk. Pure.

It is a JSON object with a `version`. Readers skip keys that they do not know, so a release may add some without raising
the version.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from mesh.common.codec import Malformed, convert, decode_json, encode_json
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.model_document import InfoDocument, info_document, read_info
from mesh.daemon.jobs.revisions import Revision, Specification, first_revision
from mesh.daemon.jobs.rights import MEMBERS_IF_OPEN
from mesh.daemon.owner.crashes import Fallbacks
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.job_record import JobRecord, Quota, check_job, quota_document, read_quota
from topology import Constraints, Plan, TopologyError

VERSION: Final = 1
#: The keys that each file has, and those that older files may lack.
_REQUIRED: Final = (
    *("id", "model", "strategy", "constraints", "owner", "alone", "names", "submitter", "granted", "submissions"),
    *("keep_alive_s", "expires_at", "counter", "successors", "appointments", "offer", "listed", "listed_by"),
    *("plan", "info", "path"),
)
_OPTIONAL: Final = ("failed", "quota_bytes", "fallbacks", "revisions")


@dataclass(frozen=True)
class StoredJob(JobRecord):
    """A job's record as its owner's disk has it."""

    #: When the keep-alive of a job without submissions runs out, in seconds since 1970; 0 for a job that is held.
    expires_at: float = 0.0
    #: The folder that had the model's files.
    path: str = ""
    #: Whether the job failed while one of its sites was down.
    failed: bool = False

    @classmethod
    def of(cls, job: OwnedJob, plan: Plan | None, info: ModelInfo | None, path: str, expires_at: float) -> StoredJob:
        """Build a job's record with `plan`, which is the last that served, or else the first."""
        return replace(cls.lasting(job, info), plan=plan, path=path, expires_at=expires_at)

    def encode(self) -> bytes:
        """Serialise the record as the JSON content of its file."""
        document = {
            "version": VERSION,
            **{key: getattr(self, key) for key in _REQUIRED + _OPTIONAL},
            "granted": sorted(self.granted),
            "appointments": [each.hex() for each in self.appointments],
            "offer": self.offer.hex(),
            "quota_bytes": quota_document(self.quota_bytes),
            "plan": None if self.plan is None else self.plan.to_dict(),
            "info": None if self.info is None else info_document(self.info),
        }
        return encode_json(document)

    @classmethod
    def decode(cls, data: bytes, written_s: float = 0.0) -> StoredJob:
        """Parse a job record from the JSON content of its file, which was last written at the Unix time `written_s`.

        Raises ValueError, which says what is wrong.
        """
        document = decode_json(data)
        try:
            if document["version"] != VERSION:
                raise ValueError(f"it has version {document['version']!r:.20}, and this release reads {VERSION}")
            # A key that is missing is damage, and no default.
            plain = {key: document[key] for key in _REQUIRED}
            plan, info = plain.pop("plan"), convert(plain.pop("info"), InfoDocument | None)
            plain["appointments"] = list(map(bytes.fromhex, plain["appointments"]))
            plain["constraints"] = {**plain["constraints"], **document.get("goal", {})}  # as 0.6 stored it
            plain["offer"] = bytes.fromhex(plain["offer"])
            stored = replace(
                convert(plain, cls),
                plan=None if plan is None else Plan.from_dict(plan),
                info=None if info is None else read_info(info),
                failed=document.get("failed") is True,
                quota_bytes=read_quota(convert(document.get("quota_bytes", 0), Quota)),
                fallbacks=convert(document.get("fallbacks", {}), Fallbacks),
                revisions=convert(document.get("revisions", ()), tuple[Revision, ...]),
            )
            if "revisions" not in document:
                stored = replace(stored, revisions=tuple(stored._service(name, written_s) for name in stored.names))
            check_job(stored.job(is_deployed=True))
        except KeyError as error:
            raise ValueError(f"it lacks the key {error}") from None
        except (Malformed, TypeError, AttributeError, IndexError, OverflowError, TopologyError) as error:
            raise ValueError(f"it is not the record of a job: {error}") from None
        return stored

    def _service(self, name: str, written_s: float) -> Revision:
        """The first revision for a name that release 0.6 has stored. Of namesakes, the last written keeps the name.

        That release did not say which submissions were made under a name. One name gets all, and of several each one.
        """
        constraints = dict(Constraints.parse(self.constraints).to_dict())
        users = frozenset() if MEMBERS_IF_OPEN in self.granted else self.granted
        specification = Specification(self.model, self.strategy, constraints, users)
        return structs.replace(
            first_revision(self.id, name, specification, 0.0 if self.listed else max(written_s, 1.0)),
            submissions=self.submissions if len(self.names) == 1 else {self.submitter: 1},
            entries=((self.listed_by, self.listed),) if self.listed else (),
        )
