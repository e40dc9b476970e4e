"""Compares a training on several devices of a site with one on a single device."""

import numpy as np
import pytest
from safetensors.numpy import load_file

import mesh
from mesh.client.training import TrainingProgress
from tests.support.paths import PROGRAMS

PROGRAM = PROGRAMS / "sharded_program.py"
LOAD_S = 120.0


def train(fleet, site, batch, function="make", **more):
    options = {"rounds": 3, "steps": 4, "strategy": "diloco", "memory": "200MiB", "data": {site: f"{batch} {PROGRAM}"}}
    return mesh.train(f"{PROGRAM}:{function}", peer=fleet.address(site), **options | more)


def until(job, holds):
    for status in job.watch(LOAD_S):
        assert status.failure is None, status.error
        if holds(progress := TrainingProgress.of(status.report)):
            return progress
    raise AssertionError(f"it ended: {status}")


def checkpoint(fleet, site, job):
    return load_file(fleet.data_dir(site) / "training" / job.id / "checkpoint.safetensors")


def check_equal(fleet, site, sharded, single):
    """The losses, the parameters and the state of both optimisers differ by rounding only."""
    several, one = (job.wait(LOAD_S).progress() for job in (sharded, single))
    assert (len(several.site_devices[site]), len(one.site_devices[site])) == (2, 1), several.warnings
    assert several.tokens == one.tokens
    assert np.array(several.history) == pytest.approx(np.array(one.history), rel=1e-4)
    assert several.held_out_loss == pytest.approx(one.held_out_loss, rel=1e-4)
    found, expected = checkpoint(fleet, site, sharded), checkpoint(fleet, site, single)
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=2e-5, err_msg=name, strict=True)
