"""A learner that runs the small training program."""

from pathlib import Path

from mesh.training.learning import program
from mesh.training.learning.learner import TorchLearner
from mesh.training.part import TrainingAssignment

PROGRAM = Path(__file__).parent / "small_program.py"


def learner(text=None, data=PROGRAM, **more):
    text = PROGRAM.read_text() if text is None else text
    part = TrainingAssignment(
        job="", epoch=(0, ""), site="a", training="j", name="train.py", function="make", data=str(data), options={},
        memory_bytes=1, program=text,
    )  # fmt: skip
    return TorchLearner(*program.make(part), **{"device": "cpu", "clip": 1.0, "name": "train.py", **more})
