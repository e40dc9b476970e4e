"""A model that lies at one site runs over three: nobody copies it, a dead source costs nothing, nothing comes twice."""

import re
import shutil
import time

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, SPEED
from tests.support.e2e.small import likeliest

#: Three of these hold the tiny model with its caches, two do not.
DEVICE = (f"cpu,threads=1,memory=16MiB,{SPEED}",)
#: The sources give so little that a fetch takes seconds, and can lose one of them meanwhile.
SLOW = {"weights_rate": "1MB"}
ASKED = {"dtype": "float32"}


def held(fleet, site):
    """The rows of the models that a site tells of, by whether they came from others."""
    with mesh.connect(fleet.address(site)) as client:
        return {row["cached"]: row for row in client.status()["models"]}


def ready(client, **constraints):
    job = client.submit("tiny", "auto", {**ASKED, **constraints})
    job.wait(READY_TIMEOUT_S)
    return job


@pytest.mark.long
def test_a_model_of_one_site_runs_over_three_and_is_fetched_once_though_a_source_dies(tiny, tmp_path):
    for name in ("owner", "second"):
        shutil.copytree(tiny, tmp_path / name / "tiny")
    (tmp_path / "empty").mkdir()
    empty = {"models": str(tmp_path / "empty")}
    sites = [
        SiteSpec("a", DEVICE, settings={"models": str(tmp_path / "owner"), **SLOW}),
        SiteSpec("b", DEVICE, settings=empty),
        SiteSpec("c", DEVICE, settings=empty),
        # Has the model and lends no device worth using: a source and nothing else.
        SiteSpec("d", (f"cpu,threads=1,memory=1MiB,{SPEED}",), settings={"models": str(tmp_path / "second"), **SLOW}),
    ]
    with Fleet(sites, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            job = client.submit("tiny", "auto", ASKED)
            deadline = time.monotonic() + READY_TIMEOUT_S
            while not any(row.get("root") for row in held(fleet, "d").values()):
                assert time.monotonic() < deadline, "d was never asked for the model"
                time.sleep(0.1)
            fleet.kill("d")
            job.wait(READY_TIMEOUT_S)
            assert set(job.plan.ring) == {"a", "b", "c"}
            tokens = job.generate([5, 6, 7], max_tokens=16, ignore_eos=True).token_ids
            rows = {site: held(fleet, site)[True] for site in ("b", "c")}
            assert all(row["in_use"] for row in rows.values())
            job.cancel()
            # The second time everything is there: at 1 MB/s a fetch would take seconds and change what is held.
            job = ready(client)
            assert job.generate([5, 6, 7], max_tokens=16, ignore_eos=True).token_ids == tokens
            if set(job.plan.ring) == {"a", "b", "c"}:
                after = {site: held(fleet, site)[True]["bytes"] for site in ("b", "c")}
                assert all(after[site] >= rows[site]["bytes"] for site in after)
            job.cancel()
        # At b the name leads nowhere: whoever means a's model says so, and b owns the job.
        with mesh.connect(fleet.address("b")) as client:
            with pytest.raises(mesh.ModelError, match=r"b has no model tiny\. .* is root:") as caught:
                ready(client)
            job = client.submit(re.search("root:[0-9a-f]{64}", str(caught.value))[0], "auto", ASKED)
            job.wait(READY_TIMEOUT_S)
            assert job.generate([5, 6, 7], max_tokens=16, ignore_eos=True).token_ids == tokens
            job.cancel()
    assert len(tokens) == 16 and tokens == likeliest(tiny, [5, 6, 7], tokens)
