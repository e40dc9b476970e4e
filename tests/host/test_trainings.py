"""Whose programs a site trains: nobody's, unless its operator says so."""

from dataclasses import replace
from pathlib import Path

import msgpack
import numpy as np
import pytest

from mesh.daemon.jobs.ids import new_id
from mesh.devices.local import LocalDevice
from mesh.errors import NotAllowed, RequestError
from mesh.training import checkpoint
from mesh.training.access import checkpoint_to_continue
from mesh.training.daemon.policy import Trainings
from mesh.training.daemon.programs import with_program
from mesh.training.learning.program import texts_of
from mesh.training.part import TrainingAssignment
from mesh.wire.v1 import peer_pb2
from topology.snapshot import Device

LOCAL = LocalDevice(Device("cpu0", "cpu", "test", 1, 1, {}), "cpu", 3)


def request(**more):
    part = TrainingAssignment(**{
        "job": "x", "epoch": (9, "x"), "site": "x", "training": "j", "name": "t.py", "function": "make", "data": "/d",
        "options": {"rounds": 1}, "memory_bytes": 5, "folder": "/etc", **more,
    })  # fmt: skip
    return peer_pb2.PrepareRequest(assignment=msgpack.packb(part.to_dict()), workload="training", program=b"x = 1")


def read(policy, **more):
    return Trainings("here", policy, Path("/data/training")).read(request(**more), "owner/j", (2, "owner"), LOCAL)


def test_the_site_says_who_it_is_and_where_checkpoints_lie():
    part = read("on")
    assert (part.job, part.epoch, part.site, part.folder) == ("owner/j", (2, "owner"), "here", "/data/training")
    assert (part.device, part.threads, part.program) == ("cpu", 3, "x = 1")


@pytest.mark.parametrize(("submitted_at", "found"), [("here", ["hf_variable", "hf_file"]), ("hub", [None, None])])
def test_a_program_gets_the_sites_token_only_if_it_was_submitted_there(tmp_path, monkeypatch, submitted_at, found):
    (tmp_path / "token").write_text("hf_file")
    monkeypatch.setenv("HF_TOKEN", "hf_variable")
    monkeypatch.setenv("HF_TOKEN_PATH", str(tmp_path / "token"))
    monkeypatch.setattr("huggingface_hub.constants.HF_TOKEN_PATH", str(tmp_path / "token"))
    source = (
        "import os, huggingface_hub as hub\n"
        "def make(): return hub.get_token(), os.environ.update(HF_TOKEN='') or hub.get_token()"
    )
    part = read("on", training=new_id(submitted_at, lambda size: "00" * size), with_token=True)
    assert list(texts_of(replace(part, program=source, folder=""))) == found


@pytest.mark.parametrize(("policy", "trusted"), [("off", True), ("off", False), ("trusted", False)])
def test_others_are_refused(policy, trusted):
    with pytest.raises(NotAllowed, match="here t"):
        read(policy, trusted=trusted)


def test_administrators_are_trusted():
    assert read("trusted", trusted=True).trusted


@pytest.mark.parametrize(
    ("written_by", "user", "administrator", "opens"),
    [
        ("alice", "alice", False, True), ("alice", "bob", False, False), ("alice", "root", True, True),
        ("alice", "local@here", True, True), ("local@here", "local@hub", True, False), ("", "alice", False, True),
    ],
)  # fmt: skip
def test_a_checkpoint_opens_for_its_user_and_the_sites_administrators(tmp_path, written_by, user, administrator, opens):
    (path := tmp_path / "old" / checkpoint.CHECKPOINT).parent.mkdir()
    numbers = np.zeros(1, np.float32)
    checkpoint.write(path, {"w": (1,)}, checkpoint.CheckpointState(numbers, numbers, {}), user=written_by)
    asked = request(resume="old", user=user, administrator=administrator)
    part = Trainings("here", "on", tmp_path).read(asked, "owner/j", (2, "owner"), LOCAL)
    assert checkpoint_to_continue(part) == (path if opens else None)


def test_a_site_keeps_the_program_for_an_owner_that_does_not_have_it(tmp_path):
    part = replace(read("on", is_program_kept=True), folder=str(tmp_path))
    with pytest.raises(RequestError, match=r"t\.py is not at here"):
        with_program(replace(part, program=""))
    assert with_program(part) == with_program(replace(part, program="")) == part


@pytest.mark.parametrize(
    "wrong",
    [
        {"training": "../../x"}, {"resume": "a/b"}, {"memory_bytes": -1}, {"memory_bytes": 1.5}, {"data": "x" * 5000},
        {"name": 7}, {"options": {"rounds": 0}}, {"options": {}}, {"options": 3},
    ],
)  # fmt: skip
def test_what_no_owner_sends_is_refused(wrong):
    with pytest.raises(RequestError):
        read("on", **wrong)
