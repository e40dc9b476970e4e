"""One site's worker in this process: what it writes down, and what it tells its daemon."""

import numpy as np
import torch
from safetensors.numpy import load_file

from mesh.protocol.worker import (
    Adopt,
    CommandReply,
    Connect,
    FailureEvent,
    FetchEvent,
    Neighbour,
    ReportEvent,
    Shutdown,
)
from mesh.training.joining import STATE
from mesh.weights.scan import scan_file
from tests.support.training.loops import EPOCH, PROGRAM, Site, finished


def test_a_site_alone_trains_and_another_worker_goes_on_from_its_checkpoint(begin):
    first = begin()
    assert first.until(finished).report == {"finished": 3}
    reports = [event.report for event in first.events if isinstance(event, ReportEvent)]
    assert [report["round"] for report in reports if "round" in report] == [1, 2, 3]
    written = load_file(first.file)
    assert {name for name in written if name.startswith("model.")} == {
        "model.embed.weight", "model.head.weight", "model.head.bias",
    }  # fmt: skip

    second = begin(rounds=5)
    assert second.until(finished).report == {"finished": 5}
    rounds = [
        event.report["round"] for event in second.events if isinstance(event, ReportEvent) and "loss" in event.report
    ]
    assert rounds == [4, 5]
    assert not np.array_equal(load_file(second.file)["model.head.bias"], written["model.head.bias"])


def test_checkpoints_are_written_while_it_goes_on(begin):
    site = begin(rounds=1_000_000)
    for _ in range(100_000):
        if not site.loop.tick():
            site.loop.links.wait(1.0)
        if site.file.exists():
            break
    assert load_file(site.file)
    assert not any(finished(event) for event in site.events)


def test_a_program_that_fails_at_a_step_is_told_by_its_line_and_takes_no_more(begin):
    text = PROGRAM.read_text().replace("        logits", "        assert len(self.__dict__) < 0, 'no'\n        logits")
    site = begin(text)
    reply = site.until(lambda event: isinstance(event, CommandReply) and event.id == 1)
    assert reply.message.startswith("t.py:") and reply.message.endswith("AssertionError: no")

    text = PROGRAM.read_text().replace("while True:", "for _ in range(4):")
    site = begin(text, rounds=100)
    failure = site.until(lambda event: isinstance(event, FailureEvent))
    assert failure.reason.startswith("t.py: the batches ended after 4") and not failure.fatal
    steps = site.loop.steps
    site.loop.tick()
    assert site.loop.steps == steps


def meet(folder, **options):
    """Two sites that meet and begin with the same model. The second one accepts, and is ready at once."""
    first, second = sites = [Site(folder / name, site=name, connect=False, rounds=2, **options) for name in "ab"]
    for site in sites:
        torch.manual_seed(0)
        site.loop.tick()
    address = next(event.body["addresses"]["tcp"] for event in second.events if isinstance(event, CommandReply))
    key = bytes(32)
    first.inbox.put(Connect(2, EPOCH, (Neighbour("shard", 1, "b/cpu0", "tcp", address, key, b"hello"),), 5.0))
    second.inbox.put(Connect(2, EPOCH, (Neighbour("shard", 0, "a/cpu0", "tcp", b"", key, b"hello"),), 5.0))
    first.loop.tick()
    while second.loop._circle is None:
        second.loop.tick()
    second.loop.links.wait(0.1)
    while first.loop._circle is None:
        first.loop.tick()
    return first, second


def test_a_first_message_that_comes_with_the_answer_to_a_connection_is_heard(tmp_path):
    """The one that accepts says where it stands before the other one knows of the channel."""
    first, second = meet(tmp_path)
    first.loop.tick()
    assert set(first.loop._circle._stand) == {"a", "b"}
    for site in (first, second):
        site.loop.links.close()


def test_a_site_sends_and_adds_up_in_the_middle_of_a_step(tmp_path):
    first, second = meet(tmp_path, strategy="streaming", steps=1)
    while second.loop._replica.contribution is None:
        first.loop.tick()
        second.loop.tick()
    learn, replica = second.loop._learner.learn, second.loop._replica

    def long_step(alone):
        first.until(lambda event: isinstance(event, ReportEvent) and event.report.get("round") == 1)
        assert replica.round == 0  # the model does not change under the step
        return learn(alone=alone)

    second.loop._learner.learn = long_step
    second.loop.tick()
    second.loop.tick()
    assert replica.round == 1
    for site in (first, second):
        site.loop.links.close()


def test_a_site_that_joins_goes_on_with_the_state_that_the_others_write_down(tmp_path):
    alone = Site(tmp_path / "b", site="b", rounds=1)
    alone.until(finished)
    alone.loop.links.close()
    first, second = meet(tmp_path)  # the second one goes on from its checkpoint
    lacks = None
    while lacks is None:
        second.loop.tick()
        first.loop.tick()
        lacks = next((event for event in first.events if isinstance(event, FetchEvent)), None)
    given = tmp_path / "b" / "j" / STATE
    assert (lacks.training, lacks.sites) == ("j", ("b",))
    assert scan_file(given).root == lacks.root and given.stat().st_size <= lacks.most_bytes
    first.inbox.put(Adopt(3, EPOCH, str(given)))
    while not second.loop._replica.finished:
        first.loop.tick()
        second.loop.tick()
    assert first.loop._replica.round >= 1
    while given.exists():
        second.loop.tick()  # nobody lacks it any more
    for site in (first, second):
        site.loop.links.close()


def test_a_site_that_cannot_get_the_state_ends_and_says_why(begin):
    site = begin(rounds=1_000_000)
    site.inbox.put(Adopt(3, EPOCH, "", "the disk is full"))
    failure = site.until(lambda event: isinstance(event, FailureEvent))
    assert failure.reason == "it could not get the state of the training: the disk is full"
    assert failure.fatal and site.loop.ended


def test_steps_that_are_only_measured_leave_the_model_and_its_optimiser_as_they_were(begin):
    site = begin(connect=False)
    pace = site.until(lambda event: isinstance(event, ReportEvent)).report["loaded"]
    assert pace["step_s"] > 0
    learner = site.loop._learner
    assert not learner.optimiser().tensors
    assert np.array_equal(learner.read(), site.loop._replica.state().parameters)


def test_steps_taken_together_are_those_of_one_optimiser(begin):
    site = begin(strategy="data_parallel", rounds=4, steps=1)
    site.until(finished)
    assert site.loop.steps == 4


def test_a_round_has_as_many_steps_with_any_strategy_also_after_a_checkpoint_of_another(begin):
    for strategy, rounds in (("data_parallel", 2), ("diloco", 4), ("data_parallel", 6)):
        site = begin(strategy=strategy, rounds=rounds, steps=3)
        site.until(finished)
        assert site.loop.steps == 2 * 3


def test_a_worker_that_is_released_writes_down_its_last_round(begin, monkeypatch):
    monkeypatch.setattr("mesh.training.loop.LAST_SAVE_S", 3600)
    site = begin(rounds=100, save_s=3600)
    site.until(lambda event: isinstance(event, ReportEvent) and event.report.get("round") == 5)
    site.inbox.put(Shutdown(3, EPOCH))
    site.loop.tick()
    assert (
        begin(rounds=100, connect=False).until(lambda event: isinstance(event, ReportEvent)).report["loaded"]["resumed"]
    )
    told = begin(rounds=100).until(lambda event: isinstance(event, ReportEvent) and "loss" in event.report)
    assert told.report["round"] == 6
