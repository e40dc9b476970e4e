"""A site takes the steps that the program would take alone."""

import pytest
import torch

from mesh.errors import RequestError
from mesh.protocol.worker import ReportEvent
from mesh.training.arithmetic.means import judge
from mesh.training.daemon.owner.report import TrainingReport
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.options import TrainingOptions
from tests.support.training.learners import learner
from tests.support.training.loops import finished

PROGRAM = """
import torch
from torch import nn
from torch.optim.lr_scheduler import *

class Fit(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, target):
        return (self.weight - target).abs().square().mean()

def make():
    module, batches = Fit(), [torch.tensor([float(each)]) for each in range(1, 8)]
    optimiser = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5)
    MORE
"""
WARM_UP = "LambdaLR(optimiser, lambda step: min(1, step / 10))"
SCHEDULERS = [
    WARM_UP,
    "SequentialLR(optimiser, [LinearLR(optimiser, total_iters=2), CosineAnnealingLR(optimiser, 20)], [2])",
    "ChainedScheduler([ExponentialLR(optimiser, 0.9), MultiStepLR(optimiser, [3, 8])])",
    "OneCycleLR(optimiser, 0.1, total_steps=20)",
]


def program(*lines):
    return PROGRAM.replace("MORE", "\n    ".join(lines))


def alone(scheduler, steps):
    """The weight and the rate after so many steps of an ordinary loop."""
    names = {}
    exec(program(f"return module, batches, optimiser, {scheduler}"), names)
    module, batches, optimiser, schedule = names["make"]()
    for step in range(steps):
        optimiser.zero_grad()
        module(batches[step % len(batches)]).backward()
        optimiser.step()
        schedule.step()
    return module.weight.item(), optimiser.param_groups[0]["lr"]


@pytest.mark.parametrize(
    ("scheduler", "lines"),
    [
        *((each, ["return module, batches, optimiser, SCHEDULER"]) for each in SCHEDULERS),
        (WARM_UP, ["SCHEDULER", "return module, batches, optimiser"]),
        *(
            (WARM_UP, ["s = SCHEDULER", "optimiser.register_step_post_hook(lambda *_: s.step())", returned])
            for returned in ("return module, batches, optimiser", "return module, batches, optimiser, s")
        ),
    ],
)
def test_a_schedule_is_that_of_an_ordinary_loop_also_over_a_resume(begin, scheduler, lines):
    text = program(*lines).replace("SCHEDULER", scheduler)
    for rounds in (6, 12):
        site = begin(text, strategy="data_parallel", steps=1, rounds=rounds)
        site.until(finished)
        found = site.loop._learner
        rate = found._optimiser.param_groups[0]["lr"]
        assert (found.module.weight.item(), rate) == pytest.approx(alone(scheduler, rounds))
        assert not found.warnings


@pytest.mark.parametrize("strategy", ["data_parallel", "diloco", "streaming"])
def test_by_default_one_site_ends_with_the_weights_of_an_ordinary_loop(begin, strategy):
    text = program(
        "module.unused = nn.Parameter(torch.ones(1))",
        "groups = [{'params': [module.weight]}, {'params': [module.unused], 'weight_decay': 0.1}]",
        "return module, [torch.tensor([300.0])], torch.optim.SGD(groups, lr=0.01)",
    )
    asked = {"name": "t.py", "function": "make", "data": {"a": ""}}
    spec = TrainingSpec.parse(b"", asked | {"options": {"strategy": strategy, "rounds": 5, "steps": 9}}, trusted=True)
    site = begin(text, **spec.options.to_dict())
    site.until(finished)
    module = site.loop._learner.module
    assert (module.weight.item(), module.unused.item()) == (pytest.approx(300 * (1 - 0.98**45), rel=1e-5), 1)


def test_only_the_steps_that_isthmus_makes_and_those_with_noise_are_clipped_by_default():
    asked = [({}, False), ({}, True), ({"noise": 1}, False), ({"clip": 0}, True)]
    assert [TrainingOptions.parse({"rounds": 1, **more}, tunes_model=tunes).clip for more, tunes in asked] == [
        0,
        1,
        1,
        0,
    ]
    verdict = judge([1, 1, 1], [1.0, 1.0, 300.0], clips=False)
    assert verdict.weights == (1 / 3,) * 3 and list(verdict.blamed) == [2]


def test_a_schedule_ends_where_it_ends_and_a_site_that_joins_catches_up():
    found = learner(program("return module, batches, optimiser, OneCycleLR(optimiser, 0.1, total_steps=20)"))
    found.catch_up(15)
    assert found._optimiser.param_groups[0]["lr"] == pytest.approx(alone(SCHEDULERS[-1], 15)[1])
    for _ in range(10):
        found.learn(alone=True)
    assert found._optimiser.param_groups[0]["lr"] == pytest.approx(alone(SCHEDULERS[-1], 19)[1])


def test_a_scheduler_that_cannot_be_stepped_is_named(begin):
    text = program(f"module.advance = {WARM_UP}.step", "return module, batches, optimiser")
    loaded = begin(text, connect=False).until(lambda event: isinstance(event, ReportEvent)).report["loaded"]
    assert "did not step LambdaLR: return it behind the optimiser" in loaded["warnings"][0]
    with pytest.raises(RequestError, match="ReduceLROnPlateau needs a metric"):
        learner(program("return module, batches, optimiser, ReduceLROnPlateau(optimiser)"))


def test_a_layer_that_the_program_froze_stays_in_eval():
    found = learner(
        program(
            "module.norm, module.drop = nn.BatchNorm1d(1).eval(), nn.Dropout()",
            "module.loaded = nn.Sequential(nn.Linear(1, 1), nn.Dropout()).eval()",
            "module.loaded.save_pretrained = None  # as a model of transformers",
            "return module, batches, optimiser",
        )
    )
    assert [name for name, each in found.module.named_modules() if not each.training] == ["norm"]


def test_a_complex_parameter_is_learnt_and_saved(begin):
    text = program(
        "module.weight = nn.Parameter(torch.zeros(1, dtype=torch.cfloat))",
        "return module, [torch.tensor([2 + 3j])], torch.optim.Adam(module.parameters(), lr=0.2)",
    )
    for rounds in (2, 4):
        site = begin(text, rounds=rounds, steps=40, rate=1, momentum=0)
        site.until(finished)
    assert site.loop._learner.module.weight.item() == pytest.approx(2 + 3j, abs=0.01)


@pytest.mark.parametrize("strategy", ["diloco", "data_parallel"])
@pytest.mark.parametrize("kind", ["SparseAdam", "SGD"])
def test_a_sparse_embedding_is_learnt(begin, strategy, kind):
    text = program(
        "module = nn.Sequential(nn.Embedding.from_pretrained(torch.full((3, 1), 5.0), False, sparse=True), Fit())",
        "module[1].requires_grad_(False)",
        f"return module, [torch.tensor([1, 1])], torch.optim.{kind}(module[0].parameters(), lr=0.5)",
    )
    site = begin(text, strategy=strategy)
    site.until(finished)
    first, second, third = site.loop._learner.module[0].weight.flatten().tolist()
    assert first == third == 5 and second < 4


def test_a_parameter_that_the_optimiser_lacks_does_not_shorten_the_steps():
    found = learner(
        program(
            "module.frozen = nn.Parameter(torch.zeros(()))",
            "module.register_forward_hook(lambda module, _, loss: loss + 1000 * module.frozen)",
            "return module, batches, optimiser",
        ),
        clip=10.0,
    )
    found.learn(alone=True)
    assert found.module.weight.item() == pytest.approx(0.2)


def test_a_loader_that_keeps_its_iterator_begins_again():
    class Persistent:
        def __iter__(self):
            self.left = [torch.ones(1)]
            return self

        def __next__(self):
            if not self.left:
                raise StopIteration
            return self.left.pop()

    found = learner(program("return module, batches, optimiser"))
    found._batches = found._iterator = iter(Persistent())
    assert [found.learn(alone=True)[0] for _ in range(3)] == [1, 1, 1]


def test_the_loss_on_held_out_batches_is_reported_before_the_first_round_and_after_the_last(begin):
    site = begin(program("return module, batches, optimiser, [torch.tensor([3.0]), torch.tensor([1.0] * 3)]"))
    site.until(finished)
    reports = [event.report for event in site.events if isinstance(event, ReportEvent)]
    first, *_, last = [report["held_out"] for report in reports if "held_out" in report]
    weight = site.loop._learner.module.weight.item()
    assert first == {"round": 0, "tokens": 4, "loss": 3.0}
    assert last == {"round": 3, "tokens": 4, "loss": pytest.approx(((weight - 3) ** 2 + 3 * (weight - 1) ** 2) / 4)}
    assert site.loop._learner.module.training


def test_the_held_out_losses_of_sites_count_by_their_tokens():
    account = TrainingReport(2, "diloco", {})
    for site, number, tokens, loss in (("a", 0, 1, 9.0), ("a", 2, 1, 4.0), ("b", 2, 3, 2.0)):
        account.evaluated(site, number, tokens, loss)
    document = account.document({}, {})
    assert (document["held_out_loss"], document["held_out_history"]) == (2.5, [[0, 9.0], [2, 2.5]])
