"""One content everywhere: what lies at a site under the model's name is used where it is the owner's model, or not."""

import shutil

import numpy
import pytest
from safetensors.numpy import load_file, save_file

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, SPEED
from tests.support.e2e.small import workers

DEVICE = (f"cpu,threads=1,memory=64MiB,{SPEED}",)
SPLIT = {"dtype": "float32", "stages": 2}


def tune(folder):
    """Put other weights in place of a model's, as whoever saves a fine-tuned one does."""
    tensors = {name: tensor + numpy.float32(0.1) for name, tensor in load_file(folder / "model.safetensors").items()}
    save_file(tensors, folder / "new", {"format": "pt"})
    (folder / "new").replace(folder / "model.safetensors")


def said(job):
    return job.generate([5, 6, 7], max_tokens=12, seed=3, temperature=1.0, ignore_eos=True).token_ids


@pytest.mark.long
def test_a_site_with_another_model_of_the_name_serves_the_owners(tiny, tmp_path):
    sites = []
    for name in ("a", "b"):
        shutil.copytree(tiny, tmp_path / name / "tiny")
        sites.append(SiteSpec(name, DEVICE, settings={"models": str(tmp_path / name)}))
    with Fleet(sites, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            alone = client.submit("tiny", "auto", {"dtype": "float32", "sites": ["a"]})
            alone.wait(READY_TIMEOUT_S)
            tokens = said(alone)
            second = client.submit("tiny", "auto", {"dtype": "float32", "sites": ["a"]})
            second.cancel()
            assert second.shared and said(alone) == tokens
            alone.cancel()
            assert alone.status == "cancelled"
            job = client.submit("tiny", "auto", SPLIT)
            job.wait(READY_TIMEOUT_S)
            assert set(job.plan.ring) == {"a", "b"} and said(job) == tokens
            with mesh.connect(fleet.address("b")) as other:
                assert [row["cached"] for row in other.status()["models"]] == [False]  # its own copy is the same
                tune(tmp_path / "b" / "tiny")
                for process in workers(fleet.pid("b")):
                    process.kill()
                assert said(job) == tokens
                assert any(row["cached"] for row in other.status()["models"])
            job.cancel()
