"""FSDP2 with a single rank in this process: which programs it takes, and that they learn as they do unsharded."""

import numpy as np
import pytest
import torch

from mesh.errors import RequestError
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.program import Setup
from mesh.training.sharded.learner import ShardedLearner
from mesh.training.sharded.module import ELEMENTWISE, SCALAR_STATES
from mesh.training.sharded.part import RankSetup
from mesh.training.sharded.process_group import SiteProcessGroup
from mesh.training.sharded.ranks import RankLost, SiteRanks, shard_spans
from tests.support.training import sharded_program
from transport import ChannelBroken
from transport.place import LOOPBACK

HOW = {"device": "cpu", "clip": 1.0, "name": "t.py"}


@pytest.fixture(scope="module")
def group():
    yield SiteProcessGroup(SiteRanks(0, {}), RankSetup(0, one_machine=False, sealed=True, tight=False), "cpu", LOOPBACK)
    torch.distributed.destroy_process_group()


def setup(kind=torch.optim.SGD, change=None):
    module, batches, *_ = sharded_program.make(f"2 {sharded_program.__file__}")
    if change:
        change(module)
    return Setup(module, batches, kind(module.parameters()))


def sharded(group, made):
    return ShardedLearner(made, group, tight=True, seed=0, **HOW)


@pytest.mark.parametrize("kind", ELEMENTWISE)
def test_each_optimiser_steps_as_unsharded_and_has_only_states_that_can_be_cut(group, kind):
    one, several = TorchLearner(*setup(kind), **HOW), sharded(group, setup(kind))
    for _ in range(2):
        assert several.learn(alone=True) == pytest.approx(one.learn(alone=True))
        several.resume(several.optimiser(), several.position)
    np.testing.assert_allclose(several.read(), one.read(), atol=1e-6)
    states = one.optimiser().tensors
    assert all((name.partition(".")[2] in SCALAR_STATES) == (not each.ndim) for name, each in states.items())
    assert several.optimiser().tensors.keys() == states.keys()


def test_a_trial_leaves_parameters_buffers_and_batches_as_they_were(group):
    one, several = TorchLearner(*setup(), **HOW), sharded(group, setup())
    with several.trial():
        several.learn(alone=True)
    assert several.learn(alone=True) == pytest.approx(one.learn(alone=True))
    assert several.buffers() == one.buffers() == {"steps": 1} and several.position == 1


def test_a_trial_restores_a_state_that_the_optimiser_had_before_its_first_step():
    learner = TorchLearner(*setup(torch.optim.Adagrad), **HOW)
    with learner.trial():
        learner.learn(alone=True)
    assert not any(each.any() for each in learner.optimiser().tensors.values())


def clamps(module):
    def clamp(block, _):
        block.gate.data.clamp_(max=0.5)

    module.blocks[0].register_forward_hook(lambda block, inputs, _: clamp(block, inputs))


@pytest.mark.parametrize(
    ("more", "why"),
    [
        ({"kind": torch.optim.Adafactor}, "Adafactor is none of PyTorch's optimisers that step each element alone"),
        ({"change": lambda module: setattr(module.embed, "sparse", True)}, "sparse gradients"),
        ({"change": lambda module: setattr(module, "t", torch.nn.Parameter(torch.tensor(1.0)))}, "t is a single"),
        ({"change": lambda module: module.rare.register_hook(torch.neg)}, "rare has hooks"),
        ({"change": lambda module: setattr(module.embed, "max_norm", 0.1)}, "changes the parameter embed.weight"),
        ({"change": clamps}, "changes the parameter blocks.0.gate"),
    ],
)
def test_what_would_learn_something_else_is_refused(group, more, why):
    with pytest.raises(RequestError, match=why):
        sharded(group, setup(**more)).learn(alone=True)


def test_a_lost_rank_is_not_taken_for_a_lost_site(group, monkeypatch):
    def broken(*_):
        raise ChannelBroken("cpu1: it is gone")

    learner = sharded(group, setup())
    monkeypatch.setattr(group.ranks, "order", broken)
    with pytest.raises(RankLost, match="cpu1"):
        learner.read()


@pytest.mark.parametrize("size", [2, 3, 8])
def test_shards_are_the_chunks_of_the_first_dimension(size):
    tensors = torch.arange(10).reshape(5, 2), torch.tensor([10]), torch.arange(11, 20)
    for rank in range(size):
        spans = shard_spans([each.shape for each in tensors], rank, size)
        chunks = [chunk.flatten().tolist() for each in tensors for chunk in each.chunk(size)[rank : rank + 1]]
        assert [list(range(20))[span] for span in spans if span.start < span.stop] == chunks
