"""A job goes on at a site without the model's files when an operator's drill kills its owner."""

import json
import shutil
import subprocess

import pytest

import mesh
from simulations.processes import MESH, Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, SPEED
from tests.support.e2e.small import eventually

DEVICE = (f"cpu,threads=1,memory=100MiB,{SPEED}",)
NO_DEVICE = (f"cpu,threads=1,memory=1MiB,{SPEED}",)
TOKENS, KILL_AFTER = 48, 8
SAMPLED = {"temperature": 1.0, "seed": 7, "ignore_eos": True}


@pytest.mark.long
def test_a_successor_without_the_models_files_goes_on_after_a_drill_killed_the_owner(tiny, tmp_path):
    for name in ("owner", "other"):
        shutil.copytree(tiny, tmp_path / name / "tiny")
    (tmp_path / "empty").mkdir()
    empty = {"models": str(tmp_path / "empty")}
    sites = [
        SiteSpec("a", NO_DEVICE, settings={"models": str(tmp_path / "owner")}),
        SiteSpec("b", DEVICE, settings=empty),
        SiteSpec("c", DEVICE, settings=empty),
        SiteSpec("d", NO_DEVICE, settings={"models": str(tmp_path / "other")}),
    ]
    pairs = {frozenset(("b", "c")): 20.0}  # a stream takes seconds
    with Fleet(sites, rtts_ms=pairs) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client, mesh.connect(fleet.address("c")) as beside:
            constraints = {"dtype": "float32", "stages": 2, "sites": ["b", "c"], "draft": "off"}
            job = client.submit("tiny", "auto", constraints)
            job.wait(READY_TIMEOUT_S)
            said = job.generate([5, 6, 7], max_tokens=TOKENS, **SAMPLED).token_ids
            eventually(lambda: job.refresh().successors, what="successors of the owner")
            tokens = []
            with beside.job(job.id).stream([5, 6, 7], max_tokens=TOKENS, **SAMPLED) as stream:
                for chunk in stream:
                    tokens += chunk.token_ids
                    if len(tokens) == KILL_AFTER:
                        report = killed(fleet, "a")
            assert tokens == said
            assert not fleet.alive("a")
            assert report["site"] == "a"
            assert beside.job(job.id).refresh().owner in ("b", "c")


def killed(fleet, site):
    """What `mesh drill run kill` says after it killed the whole site, asked at another one."""
    command = [*MESH, "drill", "run", "kill", "--site", site, "--whole-site", "--yes-kill", site, "--json"]
    return json.loads(subprocess.check_output([*command, "--peer", fleet.address("b")], text=True, timeout=120))
