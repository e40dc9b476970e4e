"""Rounds that send only the largest changes."""

import random

import numpy as np
import pytest

from mesh.errors import RequestError
from mesh.training import checkpoint
from mesh.training.arithmetic import sparse
from mesh.training.arithmetic.sparse import SparseCode
from mesh.training.messages import Broken
from mesh.training.options import TrainingOptions
from mesh.training.rounds import RoundProtocol, message_bytes
from simulations.training import TrainingNetwork
from tests.support.training.circle_fakes import Member, check_same


def options(**more):
    return TrainingOptions.parse({"strategy": "sparse", "rounds": 8, "steps": 4, "straggler_timeout_s": 60.0, **more})


def dense(code, data):
    update, whole = code.decode(data), np.zeros(code.size, np.float32)
    whole[update.positions] = update.values
    return whole


@pytest.mark.parametrize("size", [1, 7, 4096, 4097, 30_000])
@pytest.mark.parametrize("density", [0.0002, 0.08, 0.6, 1])
def test_the_largest_values_arrive_with_their_signs_and_nothing_is_lost(size, density, monkeypatch):
    monkeypatch.setattr(sparse, "_SLAB", 3)
    values, code = np.random.default_rng(size).normal(size=size).astype(np.float32), SparseCode(size, density)
    data = code.encode(values)
    sent = dense(code, data)
    kept = sent != 0
    assert len(data) == code.nbytes and kept.sum() == pytest.approx(size * density, abs=8)
    assert kept[np.abs(values).argmax()] and (np.sign(sent[kept]) == np.sign(values[kept])).all()
    assert np.linalg.norm((sent - values)[kept]) <= 0.4 * np.linalg.norm(values[kept])
    assert code.decode(data).length == pytest.approx(np.linalg.norm(sent), rel=1e-5)
    np.testing.assert_allclose(sent + code.unsent(values, data), values, atol=1e-6)


def test_a_value_and_its_position_take_about_a_byte():
    assert SparseCode(1_000_000, 0.08).nbytes < 80_000


def test_what_did_not_change_stays_exactly_as_it_is():
    values, code = np.zeros(5000, np.float32), SparseCode(5000, 0.08)
    values[[0, 2499]] = 3, -1
    assert dense(code, code.encode(values)).tolist() == values.tolist()


def test_any_bytes_give_an_update_within_the_model_or_an_error():
    code, drawn = SparseCode(4097, 0.08), random.Random(0)
    sound = code.encode(np.random.default_rng(0).normal(size=4097).astype(np.float32))
    with pytest.raises(ValueError, match="bytes for a sparse update"):
        code.decode(sound[1:])
    refused = 0
    for _ in range(200):
        data = bytearray(sound)
        data[drawn.randrange(len(data))] = drawn.randrange(256)
        try:
            positions = code.decode(bytes(data)).positions
        except ValueError:
            refused += 1
        else:
            assert positions.max() < 4097 and len(set(positions)) == len(positions)
    assert 0 < refused < 200


@pytest.mark.parametrize("seed", range(5))
def test_sites_end_with_the_same_bits_whoever_is_lost_or_joins(seed):
    drawn = random.Random(seed)
    network = TrainingNetwork([Member(name, options(), speed) for speed, name in enumerate("abc", 1)], drawn.randrange)
    for change in ({"lost": "b"}, {"joins": [Member("d", options())]}):
        for _ in range(drawn.randrange(60)):
            network.turn()
        network.epoch(**change)
    network.run()
    check_same(network)


@pytest.mark.parametrize(
    ("more", "distance"),
    [({"steps": 1}, 0.05), ({"steps": 30}, 0.4), ({"steps": 30, "rate": 1, "momentum": 0}, 0.001)],
)
def test_it_does_not_diverge_even_where_one_round_learns_all_that_a_site_knows(more, distance):
    """Momentum then keeps the model swinging around the optimum."""
    members = [Member(name, options(rounds=120, **more), 30) for name in "abc"]
    for member in members:
        member.learner.target = members[0].learner.target
    TrainingNetwork(members, lambda _: 0).run()
    assert np.std(members[0].learner.parameters - members[0].learner.target) < distance, "it began at 1.4"


def test_all_that_is_sent_is_counted(monkeypatch):
    carried, take = [], RoundProtocol.take

    def counting(self, sender, kind, head, payload, now):
        carried.append(message_bytes(kind, head, len(payload)))
        take(self, sender, kind, head, payload, now)

    monkeypatch.setattr(RoundProtocol, "take", counting)
    network = TrainingNetwork([Member(name, options()) for name in "abc"], lambda _: 0)
    network.run()
    unreported = sum(member.circle.sent_bytes for member in network.members.values())
    assert network.members["a"].replica.sent_bytes + unreported == sum(carried)


def test_a_site_with_numbers_that_are_not_finite_is_blamed_and_recovers():
    network = TrainingNetwork([Member(name, options()) for name in "abc"], lambda _: 0)
    network.run(lambda members: all(member.replica.round == 2 for member in members))
    network.members["c"].learner.parameters[5] = np.nan
    network.run()
    check_same(network)
    assert [report["blamed"] for report in network.reports if report["blamed"]] == [
        {"c": "sent numbers that are not finite"}
    ]
    assert np.isfinite(network.members["a"].learner.parameters).all()


def test_a_malformed_update_names_its_sender():
    network = TrainingNetwork([Member(name, options()) for name in "ab"], lambda _: 0)
    network.members["b"].replica.sparse.encode = lambda values: b"short"
    with pytest.raises(Broken, match="b sent what no correct site sends"):
        network.run()


def test_what_was_not_sent_yet_outlasts_a_checkpoint(tmp_path):
    first, second = Member("a", options()), Member("a", options(), seed=1)
    TrainingNetwork([first], lambda _: 0).run(lambda _: first.replica.round == 3)
    checkpoint.write(tmp_path / "file", first.learner.layout, first.replica.state())
    state = checkpoint.read(tmp_path / "file", first.learner.layout)
    second.replica.adopt(state)
    assert np.abs(state.parameters - first.learner.parameters).max() > 0.1
    np.testing.assert_allclose(second.learner.parameters, first.learner.parameters, atol=1e-6)


def test_options_that_do_not_go_together_are_refused_and_auto_never_takes_sparse():
    for more in ({"bits": 8}, {"fragments": 2}, {"trim": 1}):
        with pytest.raises(RequestError, match="is not for the strategy sparse"):
            options(**more)
    with pytest.raises(RequestError, match="density and decay are for the strategy sparse"):
        options(strategy="diloco", density=0.1)
    with pytest.raises(RequestError, match="density=0 is out of bounds"):
        options(density=0)
    automatic = options(strategy="auto")
    assert "sparse" not in automatic.candidates
