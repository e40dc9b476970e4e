"""A checkpoint that a program has trained, ready to be published."""

from mesh.training import checkpoint
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.program import make
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.replica import ModelCopy
from tests.support.paths import PROGRAMS, SMOLLM

SMALL = SMOLLM


def trained(folder, program, data=str(SMALL), **more):
    """A part of a training with a checkpoint after one step."""
    part = TrainingAssignment(**{
        "job": "", "epoch": (0, ""), "site": "a", "training": "j", "name": program, "function": "make", "data": data,
        "options": {"rounds": 1}, "memory_bytes": 1, "program": program and (PROGRAMS / program).read_text(),
        "folder": str(folder), **more,
    })  # fmt: skip
    learner = TorchLearner(*make(part), device="cpu", clip=1.0, name=program)
    learner.learn(alone=True)
    (folder / "j").mkdir()
    checkpoint.write(
        folder / "j" / checkpoint.CHECKPOINT, learner.layout, ModelCopy("a", learner, TrainingOptions(1)).state()
    )
    return part, learner
