"""Earlier names and parameters do what they did."""

import pickle
from dataclasses import astuple, replace

import pytest

import mesh
import transport
from mesh.training.options import Options, TrainingOptions
from tests.support.client.fake_peer import PLAN
from topology import Constraints, Device, Plan
from transport.channels import channel


def test_pace_is_the_slowdown_of_a_device():
    device = Device("cpu0", "cpu", "", 1, 1, {}, pace=2.0)
    assert (device.pace, device.slowdown, replace(device, pace=3.0).slowdown) == (2.0, 2.0, 3.0)


def test_lead_and_wish_are_rank_0_and_the_objective():
    assert PLAN.stages[0].lead == PLAN.stages[0].shards[0]
    assert Constraints(min_latency="low").wish == "latency"


def test_the_options_of_a_training_have_their_earlier_name_and_positions():
    given = (3, "diloco", 10, 0.5, 0.8, 8, 2, 1, 2.0, 0.0, 9.0, 30.0, 4, 16, 128, 0.01)
    assert Options is TrainingOptions and astuple(Options(*given))[: len(given)] == given


def test_errors_have_their_earlier_names():
    assert transport.DeadlineExceeded is transport.TransportTimeout
    assert [kind.exit_code for kind in (mesh.AddressInUse, mesh.DataDirInUse, mesh.IdentityRequired)] == [10, 11, 12]


@pytest.mark.parametrize("name", ["tcp", "memory"])
@pytest.mark.parametrize(("positional", "named"), [(["127.0.0.1"], {}), ([], {"host": "127.0.0.1"})])
def test_a_channel_is_opened_with_a_host_and_patience(name, positional, named, monkeypatch):
    timeouts, stalls = [], channel.Stalls
    monkeypatch.setattr(
        channel, "Stalls", lambda pipe, seconds, now: timeouts.append(seconds) or stalls(pipe, seconds, now)
    )
    fabric = transport.open_fabric(name)
    acceptor = transport.Acceptor(fabric, fabric.listen(*positional, **named), patience_s=600.0)
    acceptor.expect(b"hello", name="a", key=None, patience_s=70.0)
    ends = [transport.connect_channel(fabric, acceptor.address, name="b", key=None, hello=b"hello", patience_s=80.0)]
    while len(ends) < 2:
        fabric.progress()
        ends[0].poll()
        ends += [accepted for _, accepted in acceptor.poll()]
    for each in (*ends, acceptor, fabric):
        each.close()
    assert timeouts == [80.0, 70.0]


def test_the_reasons_of_a_plan_are_a_tuple_that_prints_as_lines():
    plan = replace(PLAN, why=("One site fits.", "It is near."))
    for each in (plan, Plan.from_dict(plan.to_dict()), pickle.loads(pickle.dumps(plan))):
        assert isinstance(each.why, tuple) and each.why == ("One site fits.", "It is near.")
        assert str(each.why) == f"{each.why}" == "One site fits.\nIt is near."
