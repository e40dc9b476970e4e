"""Sites agree on one model, whoever is slow, late, lost or new."""

import random

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh.training.messages import Broken, RoundMessageKind
from mesh.training.rounds import SILENT_S
from simulations.training import TrainingNetwork, finished
from tests.support.training.circle_fakes import Member, check_same, options


def chooser(seed):
    return random.Random(seed).randrange


@given(st.integers(0, 1000), st.integers(1, 5), st.sampled_from([32, 8, 4]), st.integers(1, 3), st.integers(0, 1))
@settings(max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
def test_all_sites_hold_the_same_bits_whatever_order_messages_come_in(seed, many, bits, fragments, trim):
    said = options(bits=bits, fragments=fragments, trim=trim, straggler_timeout_s=60.0)  # nobody is late
    network = TrainingNetwork(
        [Member(name, said, speed=1 + place) for place, name in enumerate("abcde"[:many])], chooser(seed)
    )
    network.run()
    check_same(network)  # the last round is about all fragments
    assert [report["round"] for report in network.reports] == [1, 2, 3, 4, 5]


def test_the_last_round_keeps_what_was_learnt_in_every_fragment():
    def trained(fragments):
        said = options(rounds=1, fragments=fragments, straggler_timeout_s=60.0)
        network = TrainingNetwork([Member(name, said) for name in "ab"], chooser(1))
        network.run()
        return network.members["a"].learner.parameters.tolist()

    assert trained(fragments=3) == trained(fragments=1)


@given(st.integers(0, 10_000), st.data())
@settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
def test_sites_that_are_lost_or_join_at_any_moment_take_no_round_twice(seed, data):
    said = options(rounds=8, bits=data.draw(st.sampled_from([32, 8])))
    network = TrainingNetwork([Member(name, said) for name in "abc"], chooser(seed))
    lineages = {}
    for turn in range(3):
        for _ in range(data.draw(st.integers(0, 300))):
            network.turn()
            for member in network.members.values():
                lineages.setdefault(member.replica.round, set()).add(member.replica.lineage)
        if data.draw(st.booleans()) and len(network.members) > 1:
            network.epoch(lost=[data.draw(st.sampled_from(sorted(network.members)))])
        else:
            network.epoch(joins=[Member(f"{data.draw(st.sampled_from('ahz'))}{turn}", said, seed=turn)])
    before = max(member.replica.round for member in network.members.values())
    network.run()
    check_same(network)
    assert all(member.replica.round == 8 >= before for member in network.members.values())


@pytest.mark.parametrize("strategy", ["data_parallel", "diloco"])
def test_it_learns_what_all_sites_know(strategy):
    said = options(rounds=80, strategy=strategy, steps=1, momentum=0.5)
    network = TrainingNetwork([Member(name, said) for name in "abc"], chooser(0))
    network.run()
    check_same(network)
    middle = np.mean([member.learner.target for member in network.members.values()], axis=0)
    assert np.abs(network.members["a"].learner.parameters - middle).max() < 0.05


def test_it_ends_where_the_sites_have_come_to_and_not_beyond():
    network = TrainingNetwork([Member("a", options(rounds=3, steps=4))], chooser(0))
    learner = network.members["a"].learner
    network.run(lambda members: all(member.replica.round == 2 for member in members))
    left = learner.parameters - learner.target
    network.run()
    assert np.allclose(learner.parameters - learner.target, left * 0.9**4, atol=1e-6)


@pytest.mark.parametrize("bits", [32, 4])
def test_with_streaming_sites_learn_while_they_agree_and_every_token_counts_once(bits):
    said = options(
        rounds=150, strategy="streaming", steps=2, bits=bits, fragments=2, momentum=0.5, straggler_timeout_s=60.0
    )
    network = TrainingNetwork([Member(name, said) for name in "abc"], chooser(0))
    meanwhile = 0
    while not finished(network.members.values()):
        before = {member: member.learner.position for member in network.members.values() if member.replica.contribution}
        network.turn()
        meanwhile += sum(member.learner.position - taken for member, taken in before.items())
    assert meanwhile > 100
    replicas = [member.replica for member in network.members.values()]
    assert len({replica.lineage for replica in replicas}) == 1
    left = sum(replica.work.tokens + replica.offered.tokens for replica in replicas)
    assert replicas[0].tokens + left == 10 * sum(member.learner.position for member in network.members.values())
    middle = np.mean([member.learner.target for member in network.members.values()], axis=0)
    common = replicas[0].state().parameters
    assert np.abs(common - middle).mean() < 0.1


def test_a_slow_site_takes_fewer_steps_and_counts_for_less():
    said = options(steps=80)
    network = TrainingNetwork([Member("a", said, speed=4), Member("b", said)], chooser(1))
    network.run()
    last = network.reports[-1]["sites"]
    assert last["a"]["steps"] > last["b"]["steps"] >= 1
    assert network.reports[-1]["tokens"] == last["a"]["tokens"] + last["b"]["tokens"]


def test_a_late_site_is_left_out_and_joins_again():
    network = TrainingNetwork([Member(name, options(rounds=30)) for name in "abc"], chooser(2))
    network.run(lambda members: len(network.reports) >= 3)
    network.silent = {"c"}
    network.run(lambda members: len(network.reports) >= 12)
    assert network.reports[-1]["late"] == ["c"]
    network.silent = set()
    network.run()
    check_same(network)
    assert "c" in network.reports[-1]["sites"]


def test_a_round_that_broke_is_done_again_with_what_was_contributed():
    network = TrainingNetwork([Member(name, options(rounds=1, steps=4)) for name in "abc"], chooser(3))
    network.run(lambda members: all(member.replica.contribution for member in members))
    steps = {name: member.learner.steps for name, member in network.members.items()}
    network.epoch(lost=["a"])
    network.run()
    check_same(network)
    assert {name: member.learner.steps for name, member in network.members.items()} == {
        "b": steps["b"],
        "c": steps["c"],
    }


def test_one_that_joins_gets_the_model_and_goes_on_behind_its_former_batches():
    network = TrainingNetwork([Member(name, options(rounds=20)) for name in "abc"], chooser(4))
    network.run(lambda members: len(network.reports) >= 5)
    known = network.members["a"].replica.positions["b"]
    network.epoch(lost=["b"])
    network.run(lambda members: len(network.reports) >= 8)
    again = Member("b", options(rounds=20), seed=99)
    network.epoch(joins=[again])
    network.run(lambda members: again.replica.round > 0)
    assert again.learner.position >= known > 0
    network.run()
    check_same(network)


def test_the_site_that_sends_nonsense_is_named_and_does_no_harm():
    network = TrainingNetwork([Member(name, options(rounds=4)) for name in "abc"], chooser(5))
    network.members["b"].learner.target[:] = np.nan
    network.run()
    assert all(report["blamed"] == {"b": "sent numbers that are not finite"} for report in network.reports)
    assert np.isfinite(network.members["a"].learner.parameters).all()


@pytest.mark.parametrize(
    "message",
    [
        (RoundMessageKind.PART, []),
        (RoundMessageKind.SUM, [0, [["x", 1, 1, 1]]]),
        (RoundMessageKind.KEPT, []),
        (99, [1]),
        (RoundMessageKind.DONE, [0, -1, 0, 1, 1, 0, 0]),
    ],
)
def test_what_no_member_sends_accuses_the_sender(message):
    network = TrainingNetwork([Member(name, options()) for name in "ab"], chooser(6))
    network.run(lambda members: all(member.circle.agreed for member in members))
    with pytest.raises(Broken, match="b sent what no correct site sends"):
        network.members["a"].circle.take("b", *message, b"x", 0.0)


def test_a_member_that_says_nothing_for_ever_is_accused():
    network = TrainingNetwork(
        [Member(name, options(), seed=0) for name in "ab"], chooser(7)
    )  # alike, so the first one leads
    network.run(lambda members: all(member.circle.agreed for member in members))
    member = network.members["b"]
    network.silent = {"a"}
    network.run(lambda members: member.replica.contribution is not None)
    with pytest.raises(Broken, match="a has said nothing"):
        member.circle.turn(network.now + SILENT_S + 1)
