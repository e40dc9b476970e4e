"""Members of a training with toy learners."""

import numpy as np

import simulations.training
from mesh.training.checkpoint import Optimiser
from mesh.training.options import TrainingOptions

SIZE = 200


class ToyLearner:
    """Moves towards the site's own target. Its optimiser only counts."""

    def __init__(self, seed):
        rng = np.random.default_rng(seed)
        self.target = rng.normal(size=SIZE).astype(np.float32)
        self.parameters = rng.normal(size=SIZE).astype(np.float32)
        self.position = self.steps = 0
        self.layout = {"a": (SIZE - 50,), "b": (5, 10)}

    def read(self):
        return self.parameters.copy()

    def write(self, parameters):
        self.parameters = parameters.copy()

    def gradient(self):
        return self.parameters - self.target

    def descend(self, gradient):
        self.parameters = self.parameters - np.float32(0.1) * gradient

    def optimiser(self):
        return Optimiser({"0.count": np.array([self.steps], np.float32)}, {"name": "toy"})

    def buffers(self):
        return {}

    def write_buffers(self, buffers):
        pass

    def resume(self, optimiser, position):
        self.steps = 0 if optimiser is None else int(optimiser.tensors["0.count"][0])
        self.position = position

    def learn(self, *, alone=True):
        self.position += 1
        self.steps += 1
        if alone:
            self.descend(self.gradient())
        return 10, float(np.abs(self.gradient()).mean())


class Member(simulations.training.TrainingSite):
    """A site with a toy learner."""

    def __init__(self, name, options, speed=1, seed=None):
        super().__init__(name, ToyLearner(ord(name[0]) if seed is None else seed), options, speed)


def check_same(network):
    """All members hold the same bits."""
    first, *others = network.members.values()
    for other in others:
        assert other.replica.lineage == first.replica.lineage
        assert other.learner.parameters.tobytes() == first.learner.parameters.tobytes()


def options(**more):
    return TrainingOptions(**{"rounds": 5, "steps": 4, "straggler_timeout_s": 1.0, **more})
