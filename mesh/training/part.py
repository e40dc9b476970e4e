"""The assignment that a training worker receives. Plain data that is safe to send."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Annotated, Any, Final

from msgspec import Meta

from mesh.common.codec import convert
from mesh.protocol.limits import MAX_BYTES
from mesh.training.options import TrainingOptions
from topology.documents import known_fields

#: The messages of errors with the reason `EMPTY_DATA`.
NO_TEXT: Final = "the data of this site holds no text"
NO_BATCH: Final = "there is no batch: the site's data is empty, or too short for one"
NO_GGUF: Final = "a GGUF file cannot be trained: name the model of transformers that it was made from"

#: A training's id, which is part of a path; or empty.
_Id = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_-]{0,64}\Z")]
_Name = Annotated[str, Meta(max_length=255)]

#: The folder of a LoRA adapter, beside that of the model that `mesh.training.publish` makes.
ADAPTER = "adapter"


@dataclass(frozen=True, slots=True)
class TrainingAssignment:
    """The program, data and options that one site's worker needs for a training.

    The site's peer fills in `model`, `device`, `threads`, `folder` and `with_token`.
    """

    job: str
    epoch: tuple[int, str]
    site: str
    #: The training's id, which stays the same across epochs and owners.
    training: _Id
    #: The name of the user's program file.
    name: _Name
    #: The program's function that is called with `data` and returns what to train.
    function: _Name
    #: Names this site's own data, as the user wrote it.
    data: Annotated[str, Meta(max_length=4096)]
    #: See `mesh.training.options`.
    options: Mapping[str, Any]
    memory_bytes: Annotated[int, Meta(ge=1, le=MAX_BYTES)]
    #: Whether an administrator submitted the training, according to the job's owner.
    trusted: bool = False
    #: The user who trains or publishes, and whether that user is an administrator at this site.
    user: _Name = ""
    administrator: bool = False
    #: The id of an earlier training whose checkpoint to start from.
    resume: _Id = ""
    #: The source text of the user's program.
    program: str = field(default="", repr=False)
    #: Whether the site keeps the program for the job's later owners, which do not have it.
    is_program_kept: bool = False
    #: If set, the folder of a transformers model to train on the texts that `function` returns or, without a function,
    #: on the file `data`.
    model: str = ""
    #: torch's name for the device.
    device: str = ""
    threads: int = 0
    #: The folder for checkpoints.
    folder: str = ""
    #: Whether the program may use the site's token for Hugging Face.
    with_token: bool = False
    #: Whether a stage of a pipeline reports the digest of its site's data, which has to be the same at all sites.
    compares_data: bool = False
    #: For a stage of a pipeline: its `mesh.training.pipeline.position.StagePosition` as a document.
    stage: Mapping[str, Any] = field(default_factory=dict)

    def same(self, other: TrainingAssignment) -> bool:
        """Whether two assignments differ at most in their epoch, so that a worker can continue without reloading."""
        return replace(self, epoch=other.epoch) == other

    def to_dict(self) -> dict[str, Any]:
        """Convert the assignment to a dict that msgpack can serialise and `from_dict` reads back."""
        return {name: value for name, value in asdict(self).items() if value or name != "stage"}

    @classmethod
    def from_dict(cls, document: Mapping[str, Any]) -> TrainingAssignment:
        """Parse an assignment, ignoring unknown fields and options. Raises ValueError."""
        part = convert(document, cls)
        return replace(part, options=known_fields(TrainingOptions, part.options))
