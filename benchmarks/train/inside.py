"""Runs the benchmark's sites in this process, to measure what they learn and send, but not how long it takes.

The rounds are the real ones (`simulations.training`). A site may be killed in one round and rejoin for the next.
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
from simulations.training import TICK_S, TrainingNetwork, TrainingSite, finished

#: The sites, and how many steps each takes while the slowest takes two.
SPEEDS = {"a": 4, "b": 3, "c": 2}


class Trained(NamedTuple):
    """The result of a training, and how many `events` of the virtual network it took."""

    tokens: int
    sent_bytes: int
    state: Mapping[str, torch.Tensor]
    events: int = 0


class Kill(NamedTuple):
    """A fault: `site` is lost after `events` network events, and rejoins when the current round is over."""

    site: str
    events: int


def train(folder: Path, asked: Mapping[str, Any], seed: int, kill: Kill | None = None) -> Trained:
    """Train the model in the folder on the sites' texts there: see `program.make`."""
    options = TrainingOptions.parse({**asked, "clip": 1.0, "straggler_timeout_s": 3600.0})  # virtual: nobody is late

    def member(name: str) -> TrainingSite:
        learner = TorchLearner(*program.make(f"{folder} {name} 0"), device="cpu", clip=1.0, name="program.py")
        return TrainingSite(name, learner, options, SPEEDS[name])

    network = TrainingNetwork(map(member, SPEEDS), random.Random(seed).randrange)
    if kill is not None:
        for _ in range(kill.events):
            network.turn()
        network.epoch(lost=[kill.site])
        before = len(network.reports)
        network.run(lambda members: len(network.reports) > before or finished(members))
        if not finished(network.members.values()):
            network.epoch(joins=[member(kill.site)])
    network.run()
    replica, learner = next((each.replica, each.learner) for each in network.members.values())
    assert isinstance(learner, TorchLearner)
    learner.write(replica.state().parameters)
    return Trained(replica.tokens, replica.sent_bytes, learner.module.state_dict(), round(network.now / TICK_S))
