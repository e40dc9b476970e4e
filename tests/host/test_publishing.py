"""A site makes a model of a checkpoint, and has it by its name from then on."""

import io
import subprocess
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from mesh.errors import ModelMissing, RequestError
from mesh.training import checkpoint
from mesh.training.daemon.publishing import publish
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.program import make
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.publish import main
from mesh.training.replica import ModelCopy
from mesh.wire.v1 import peer_pb2
from tests.support.host.site_weights import ROOT, site
from tests.support.paths import PROGRAMS, SMOLLM


async def here(command):
    """The process, in this one."""
    with redirect_stdout(io.StringIO()) as out:
        main(Path(command[-1]))
    return subprocess.CompletedProcess(command, 0, out.getvalue().encode())


def part(folder, program, data):
    return TrainingAssignment(
        job="", epoch=(0, ""), site="a", training="j", name=program, function="make", data=str(data),
        options={"rounds": 1}, memory_bytes=1, program=(PROGRAMS / program).read_text(), folder=str(folder),
    )  # fmt: skip


def save(of):
    learner = TorchLearner(*make(of), device="cpu", clip=1.0, name=of.name)
    Path(of.folder, "j").mkdir()
    file = Path(of.folder, "j", checkpoint.CHECKPOINT)
    checkpoint.write(file, learner.layout, ModelCopy("a", learner, TrainingOptions(1)).state())


async def test_the_new_model_is_found_by_its_name_and_known_by_its_root(tmp_path):
    request = peer_pb2.PublishRequest(name="parrot", user="ada")
    of = part(tmp_path, "served_program.py", SMOLLM)
    async with site(tmp_path) as s:
        with pytest.raises(ModelMissing, match="a has no checkpoint of the training j"):
            await publish(request, of, s.weights, here)
        save(of)
        made = await publish(request, of, s.weights, here)
        assert (made.root, made.round) == (ROOT, 0)
        folder = tmp_path / "published" / "parrot"
        assert (await s.weights.inspect("parrot")).path == str(folder)
        assert sorted(path.name for path in folder.parent.iterdir()) == [".format", ".index.json", "parrot"]
        s.weights.names.check("parrot", administrator=False)


async def test_what_is_wrong_with_the_program_is_told_with_the_site(tmp_path):
    of = part(tmp_path, "small_program.py", PROGRAMS / "small_program.py")
    save(of)
    async with site(tmp_path) as s:
        with pytest.raises(RequestError, match=r"^a: small_program.py: the mesh serves models of transformers"):
            await publish(peer_pb2.PublishRequest(name="parrot", user="ada"), of, s.weights, here)
        assert "parrot" not in s.weights.published
