"""The assignment that a training worker receives. Plain data that is safe to send."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from mesh.training.options import TrainingOptions
from topology.documents import known_fields

#: The messages of errors with the reason `EMPTY_DATA`.
NO_TEXT: Final = "the data of this site holds no text"
NO_BATCH: Final = "there is no batch: the site's data is empty, or too short for one"
NO_GGUF: Final = "a GGUF file cannot be trained: name the model of transformers that it was made from"


@dataclass(frozen=True, slots=True)
class TrainingAssignment:
    """The program, data and options that one site's worker needs for a training.

    The site's peer fills in `model`, `device`, `threads` and `folder`.
    """

    job: str
    epoch: tuple[int, str]
    site: str
    #: The training's id, which stays the same across epochs and owners.
    training: str
    #: The name of the user's program file.
    name: str
    #: The program's function that is called with `data` and returns what to train.
    function: str
    #: Names this site's own data, as the user wrote it.
    data: str
    #: See `mesh.training.options`.
    options: Mapping[str, Any]
    memory_bytes: int
    #: Whether an administrator submitted the training, according to the job's owner.
    trusted: bool = False
    #: The id of an earlier training whose checkpoint to start from.
    resume: str = ""
    #: The source text of the user's program.
    program: str = field(default="", repr=False)
    #: If set, the folder of a transformers model to train on the texts that `function` returns or, without a function,
    #: on the file `data`.
    model: str = ""
    #: torch's name for the device.
    device: str = ""
    threads: int = 0
    #: The folder for checkpoints.
    folder: str = ""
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
        """Parse an assignment, ignoring unknown fields and options. Raises KeyError or TypeError for a missing
        field.
        """
        options = known_fields(TrainingOptions, document["options"])
        return cls(**{**known_fields(cls, document), "epoch": tuple(document["epoch"]), "options": options})
