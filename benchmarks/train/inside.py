"""Runs the benchmark's sites in this process, to measure what they learn and send, but not how long it takes.

The rounds are the real ones (`simulations.training`).
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.train import program
from mesh.training.learning.learner import TorchLearner
from mesh.training.options import TrainingOptions
from simulations.training import TrainingNetwork, TrainingSite

#: The sites, and how many steps each takes while the slowest takes two.
SPEEDS = {"a": 4, "b": 3, "c": 2}


class Trained(NamedTuple):
    """The result of a training."""

    tokens: int
    sent_bytes: int
    state: Mapping[str, torch.Tensor]


def train(folder: Path, asked: Mapping[str, Any], seed: int) -> Trained:
    """Train the model in the folder on the sites' texts there: see `program.make`."""
    options = TrainingOptions.parse({**asked, "clip": 1.0, "straggler_timeout_s": 3600.0})  # virtual: nobody is late

    def member(name: str) -> TrainingSite:
        learner = TorchLearner(*program.make(f"{folder} {name} 0"), device="cpu", clip=1.0, name="program.py")
        return TrainingSite(name, learner, options, SPEEDS[name])

    network = TrainingNetwork(map(member, SPEEDS), random.Random(seed).randrange)
    network.run()
    replica, learner = next((each.replica, each.learner) for each in network.members.values())
    assert isinstance(learner, TorchLearner)
    learner.write(replica.state().parameters)
    return Trained(replica.tokens, replica.sent_bytes, learner.module.state_dict())
