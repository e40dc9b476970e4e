"""The validated specification of a training job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from importlib.util import decode_source
from typing import Any, Final

from mesh.common import codec
from mesh.common.user_text import EncodingError, decode, extension
from mesh.daemon.jobs.rights import User
from mesh.errors import RequestError
from mesh.protocol.limits import MAX_PROGRAM_BYTES
from mesh.training.options import PIPELINE, TrainingOptions
from mesh.training.part import NO_GGUF
from topology.checks import nearest
from topology.documents import known_fields

#: The maximum number of sites in `data`.
MAX_SITES: Final = 1024
#: What each site reserves unless the user says otherwise.
MEMORY_BYTES: Final = 1 << 30
#: The fields that the owner sets when it chooses a pipeline. They are left out otherwise.
_OF_PIPELINE: Final = ("shape", "why_pipeline", "is_data_common")


@dataclass(frozen=True, slots=True)
class TrainingSpec:
    """What a training job runs: a program or a model, its data, and its options."""

    #: The source text of the program, whose file is called `name`. Empty once `WorkloadJob.program` has it.
    program: str
    name: str
    #: The program's function that returns what is trained. It is called with the site's entry of `data`.
    function: str
    #: The data by site. A single string applies to all sites, and then any site may take part.
    data: str | Mapping[str, str]
    options: TrainingOptions
    memory_bytes: int = MEMORY_BYTES
    #: The id of an earlier training to resume from.
    resume: str = ""
    #: A model to train, as the user named it: see `mesh.training.part`.
    model: str = ""
    #: The offer by which sites without the model fetch it; empty until known.
    weights: bytes = b""
    #: Whether an administrator submitted the job.
    trusted: bool = False
    #: Once a pipeline is chosen: the model's `ModelSpec` as a document, and the reason unless the user asked for one.
    shape: Mapping[str, Any] = field(default_factory=dict)
    why_pipeline: str = ""
    #: Whether `data` was one string, which the choice of a pipeline has spelt out for the sites of that moment.
    is_data_common: bool = False

    @property
    def title(self) -> str:
        """The job's name in listings."""
        return f"{self.name}:{self.function}" if self.function else self.name

    def data_of(self, site: str) -> str:
        """The training data for a site's worker: the job's common `data` value, or the entry for that site."""
        return self.data if isinstance(self.data, str) else self.data[site]

    @property
    def sites(self) -> frozenset[str]:
        """The sites that the user named for the training; empty if any site may take part."""
        return frozenset() if isinstance(self.data, str) else frozenset(self.data)

    def packed(self) -> bytes:
        """Serialise the specification for `WorkloadJob.work`."""
        document = {name: value for name, value in asdict(self).items() if value or name not in _OF_PIPELINE}
        return codec.encode({**document, "options": self.options.to_dict()})

    @classmethod
    def read(cls, packed: bytes) -> TrainingSpec:
        """Parse a training specification from the bytes that `packed` returns. Raises ValueError."""
        try:
            document = codec.decode(packed, dict[str, Any])
            options = TrainingOptions.parse(known_fields(TrainingOptions, document["options"]))
            return codec.convert({**document, "options": options}, cls)
        except (AttributeError, KeyError, RequestError) as error:
            raise ValueError(f"not the specification of a training: {error!r}") from None

    @classmethod
    def parse(cls, program: bytes, document: Mapping[str, Any], *, trusted: bool, members: int = 0) -> TrainingSpec:
        """Validate a submission to a mesh of so many `members`, and build its specification. Raises RequestError."""
        known = {each.name for each in fields(cls)} - {"program", "weights", "trusted", *_OF_PIPELINE}
        for key in document:
            if key not in known:
                raise RequestError(f"a training has no {key!r:.80}: known are {', '.join(sorted(known))}")
        if len(program) > MAX_PROGRAM_BYTES:
            raise RequestError(f"the program has {len(program)} bytes: the most is {MAX_PROGRAM_BYTES}")
        data, memory_bytes = document.get("data", ""), document.get("memory_bytes", MEMORY_BYTES)
        texts = [document.get("name"), document.get("function"), document.get("resume", ""), document.get("model", "")]
        if isinstance(data, Mapping):
            texts += [*data, *data.values()]
            if not 0 < len(data) <= MAX_SITES:
                raise RequestError(f"data names {len(data)} sites: name 1 to {MAX_SITES}, or give one text for all")
        else:
            texts.append(data)
        if not all(isinstance(text, str) and text.isprintable() and len(text) <= 4096 for text in texts):
            raise RequestError("name, function, model, resume and data are printable texts, or data maps sites to such")
        if not document["function"] and not document.get("model"):
            raise RequestError("nothing is to be trained: name a function of the program, or a model")
        if type(memory_bytes) is not int or memory_bytes <= 0:
            raise RequestError(f"memory_bytes={memory_bytes!r:.80}: give a whole number above 0")
        if not isinstance(document.get("options"), Mapping):
            raise RequestError("options are missing: say at least after how many rounds the training ends")
        if extension(document.get("model", "")) == ".gguf":
            raise RequestError(NO_GGUF)
        alone = (len(data) if isinstance(data, Mapping) else members) == 1
        options = TrainingOptions.parse(document["options"], tunes_model=bool(document.get("model")), alone=alone)
        if options.held_out and not document.get("model"):
            raise RequestError("held_out is for a model: a program returns its held-out batches behind the optimiser")
        if options.strategy == PIPELINE and not (document.get("model") and options.lora):
            raise RequestError("a pipeline trains the adapters of a model: name a model, and set the option lora")
        return cls(
            **{**document, "program": _source(program, document["name"]), "trusted": trusted, "options": options}
        )


def _source(program: bytes, name: str) -> str:
    """Decode a program's source as Unicode, or in the encoding that its first lines declare. Raises RequestError."""
    with suppress(SyntaxError, ValueError, LookupError):
        if b"\0" not in program:
            return decode_source(program)
    try:
        return decode(program)
    except EncodingError as error:
        raise RequestError(f"{name} {error}") from None


async def read_submission(
    program: bytes, asked: dict[str, Any], user: User, members: Sequence[str], resolve: Callable[[str], Awaitable[str]]
) -> tuple[str, bytes]:
    """Check a user's training, as `mesh.daemon.owner.workload.ReadWork` says. Raises MeshError."""
    spec = TrainingSpec.parse(program, asked, trusted=user.has_trusted_code, members=len(members))
    for site in sorted(spec.sites.difference(members)):
        raise RequestError(f"data names the site {site!r:.80}, which is unknown: {nearest(site, members, 'known')}")
    if spec.model:
        spec = replace(spec, model=await resolve(spec.model))
    return spec.title, spec.packed()
