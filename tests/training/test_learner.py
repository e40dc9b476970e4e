"""The user's program: what it returns learns, goes on from a checkpoint, and its errors name its own lines."""

from collections import UserDict

import numpy as np
import pytest
import torch

from mesh.errors import RequestError
from mesh.training import checkpoint
from mesh.training.learning.private import _size
from mesh.training.options import TrainingOptions
from mesh.training.replica import ModelCopy, same
from tests.support.training.learners import PROGRAM, learner


def test_it_learns():
    found = learner()
    losses = [found.learn(alone=True) for _ in range(60)]
    assert {tokens for tokens, _ in losses} == {4 * 33}
    assert losses[-1][1] < losses[0][1] - 0.5


def test_a_batch_without_a_finite_gradient_is_left_out_and_spoils_no_later_step():
    found = learner()
    module, losses = found.module, iter([float("nan"), float("inf")])
    module.register_forward_hook(lambda _, __, loss: loss * next(losses, 1.0))
    assert np.isfinite(found.learn(alone=True)[1])
    assert found.position == 3
    assert np.isfinite(found.learn(alone=True)[1])
    assert np.isfinite(found.read()).all()


def test_a_training_that_diverged_says_so():
    found = learner()
    found.write(np.full_like(found.read(), np.nan))
    with pytest.raises(RequestError, match="10 batches in a row had no finite loss"):
        found.learn(alone=True)


def test_a_vector_is_read_as_it_was_written():
    found = learner()
    vector = np.arange(found.read().size, dtype=np.float32)
    found.write(vector)
    assert same(found.read(), vector)


def test_another_site_goes_on_from_a_checkpoint_with_the_optimiser_and_behind_the_batches(tmp_path):
    first, second = (
        ModelCopy("a", learner(), TrainingOptions(rounds=1)),
        ModelCopy("b", learner(), TrainingOptions(rounds=1)),
    )
    for _ in range(3):
        first._learner.learn(alone=True)
    first.positions["b"] = 2
    checkpoint.write(tmp_path / "c", first._learner.layout, first.state())
    second.adopt(checkpoint.read(tmp_path / "c", second._learner.layout))
    assert second.position == 2
    torch.manual_seed(5)
    first._learner.write(second._learner.read())
    first._learner.learn(alone=True)
    torch.manual_seed(5)
    second._learner.learn(alone=True)
    assert np.allclose(first._learner.read(), second._learner.read(), atol=1e-7)


NORMED = """
from collections import namedtuple
import torch
Pair = namedtuple("Pair", "given wanted")
class Normed(torch.nn.Sequential):
    def forward(self, given, wanted):
        return (super().forward(given) - wanted).square().mean()
def make():
    module = Normed(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    return module, [Pair(torch.randn(8, 2) + 5, torch.ones(8, 2))], torch.optim.Adam(module.parameters(), lr=0.01)
"""


def resumed(tmp_path, first, second):
    checkpoint.write(tmp_path / "c", first.layout, ModelCopy("a", first, TrainingOptions(1)).state())
    ModelCopy("b", second, TrainingOptions(1)).adopt(checkpoint.read(tmp_path / "c", second.layout))
    return second


def test_a_checkpoint_has_the_buffers_of_a_module_whose_batches_are_named_tuples(tmp_path):
    first = learner(NORMED)
    first.learn(alone=True)
    second = resumed(tmp_path, first, learner(NORMED))
    torch.testing.assert_close(second.module.state_dict(), first.module.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(("given", "rate"), [("0.01", 0.005), ("0.3", 0.3)])
def test_a_learning_rate_goes_on_as_it_was_unless_the_program_gives_a_new_one(tmp_path, given, rate):
    first = learner(NORMED)
    first._optimiser.param_groups[0]["lr"] = 0.005  # as a schedule does
    second = resumed(tmp_path, first, learner(NORMED.replace("0.01", given)))
    assert second._optimiser.param_groups[0]["lr"] == rate


@pytest.mark.parametrize(
    ("said", "streaming", "diloco"),
    [({}, (4, 3), (32, 1)), ({"bits": 32}, (32, 3), (32, 1)), ({"bits": 8, "fragments": 1}, (8, 1), (8, 1))],
)
def test_the_chosen_strategy_decides_only_what_the_user_has_left_open(said, streaming, diloco):
    options = TrainingOptions.parse(TrainingOptions.parse({"rounds": 1, "strategy": "auto", **said}).to_dict())
    assert [(each.bits, each.fragments) for each in map(options.chosen, ("streaming", "diloco"))] == [streaming, diloco]


def test_with_noise_no_example_counts_for_more_than_the_clip():
    text = PROGRAM.read_text().replace("return module, batches()", "return module, loader(text)") + (
        "\n\ndef loader(text):\n    return torch.utils.data.DataLoader(text[:825].reshape(-1, 33), batch_size=4)\n"
    )
    plain, private = learner(text, clip=0.0), learner(text, clip=0.01, noise=1e-3)
    plain.learn(alone=False)
    private.learn(alone=False)
    assert np.linalg.norm(plain.gradient()) > 0.1
    assert 0 < np.linalg.norm(private.gradient()) < 0.01 * 25 / 4, "at most all examples, by the mean size of a batch"
    less, more = learner(text, noise=2.0), learner(text, noise=1.0)
    for each in (less, more):
        assert each.epsilon == 0.0
        each.learn(alone=True)
    assert 0 < less.epsilon < more.epsilon
    before = more.epsilon
    more.learn(alone=True)
    assert more.epsilon > before
    with pytest.raises(RequestError, match="noise needs examples in a DataLoader"):
        learner(noise=1.0)


def test_the_checkpoint_of_another_model_is_refused(tmp_path):
    found = learner()
    checkpoint.write(tmp_path / "c", found.layout, ModelCopy("a", found, TrainingOptions(rounds=1)).state())
    (tmp_path / "c").write_bytes((tmp_path / "c").read_bytes().replace(b"head.bias", b"head.bios"))
    with pytest.raises(ValueError, match="not a checkpoint of this model"):
        checkpoint.read(tmp_path / "c", found.layout)


def test_a_step_along_a_given_gradient_is_the_optimisers():
    one, other = learner(clip=0.0), learner(clip=0.0)
    other.write(one.read())
    one.learn(alone=False)
    gradient = one.gradient()
    one.descend(gradient)
    other.descend(gradient)
    assert same(one.read(), other.read())


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("import torch\nx = 1 / 0", "train.py:2: ZeroDivisionError: division by zero"),
        ("def make(data:\n", "train.py:1: SyntaxError"),
        ("def other(): pass", "train.py has no function 'make'"),
        ("def make(data):\n    return open(data + 'x')", "train.py:2: FileNotFoundError"),
        ("def make(): return 1", "train.py: make returned int: return a module, its batches and an optimiser"),
        ("def make(): return 1, [], 2", "train.py: int is no module"),
        ("def make(): return 1, []", "train.py: make returned 2 values: return a module, its batches and an optimiser"),
        ("import sys\ndef make(data):\n    sys.exit(2)", "train.py:3: it ends the process"),
        ("import torch\ndef make(): return torch.empty(1 << 50)", "train.py:2: out of memory: take a smaller module"),
        (
            "from torch import nn, optim\ndef make():\n    one, other = nn.Linear(1, 1), nn.Linear(1, 1)\n"
            "    return one, [], optim.SGD(other.parameters())",
            "train.py: the optimiser has no parameter of the module: give it module.parameters()",
        ),
    ],
)
def test_errors_are_one_line_and_name_the_users_own(text, said):
    with pytest.raises(RequestError) as error:
        learner(text)
    assert str(error.value).startswith(said)
    assert "\n" not in str(error.value)


def test_batches_begin_again_where_they_can():
    found = learner()
    found._batches = [next(found._iterator)]
    found._iterator = iter(found._batches)
    for _ in range(3):
        found.learn(alone=True)
    found._batches = found._iterator = iter([])
    with pytest.raises(RequestError, match="the batches ended after 3: return what can begin again"):
        found.learn(alone=True)


def test_a_site_without_a_single_batch_says_so():
    found = learner()
    found._batches = found._iterator = iter([])
    with pytest.raises(RequestError, match="there is no batch: the site's data is empty"):
        found.learn(alone=True)


@pytest.mark.parametrize(
    ("batch", "size"),
    [
        (["one", "two", "three"], 3),
        ({"text": ["one", "two"], "label": torch.zeros(2)}, 2),
        (UserDict(input_ids=torch.zeros(4, 9)), 4),  # as transformers' BatchEncoding is
        ([("one", "two"), torch.zeros(2)], 2),
        ({"input_ids": torch.zeros(0, 9)}, 0),
        ([], 0),
    ],
)
def test_the_examples_of_a_private_batch_are_counted_whatever_holds_them(batch, size):
    assert _size(batch) == size
