"""The gossip benchmark's measure of the coordinates' error, and that error on measured round trips."""

import random
from pathlib import Path

import numpy as np
import pytest

from benchmarks.gossip.measures import relative_errors
from mesh.gossip.protocol.coordinates import DIMENSIONS, Coordinate, Coordinates
from simulations.latency import load_rtt

LATENCY = Path(__file__).parents[3] / "shared" / "data" / "latency"
#: What serf's algorithm reached on the same probes of Azure's regions, as reimplemented in the benchmarks of 0.4.
SERF_ERRORS = {"median": 0.148, "p90": 0.924}


def test_the_error_is_relative_to_what_was_measured_and_skips_the_rest():
    a = Coordinate((0.0,) * DIMENSIONS, 0.0)
    b = Coordinate((0.1,) + (0.0,) * (DIMENSIONS - 1), 0.0)
    rtt_ms = np.array([[0.0, 80.0, 0.0], [100.0, 0.0, np.nan], [0.0, 0.0, 0.0]])
    assert relative_errors([a, b, a], rtt_ms) == pytest.approx({"median": 0.125, "p90": 0.225})


@pytest.mark.skipif(not LATENCY.exists(), reason="the measured matrices are not beside the project")
def test_azure_regions_are_found_better_than_by_serf():
    rtt_ms = load_rtt(LATENCY / "azure_rtt_ms.csv").rtt_ms
    count = len(rtt_ms)
    rng = random.Random("1/probes")
    sites = [Coordinates(random.Random(f"1/{number}")) for number in range(count)]
    for cycle in range(60):
        for prober in rng.sample(range(count), count):
            target = rng.randrange(count - 1)
            target += target >= prober
            rtt_s = float(rtt_ms[prober, target]) / 1000
            if rtt_s > 0:
                sites[prober].observe(str(target), sites[target].own(), rtt_s, float(cycle))
    errors = relative_errors([site.own() for site in sites], rtt_ms)
    assert errors["median"] < SERF_ERRORS["median"]
    assert errors["p90"] < SERF_ERRORS["p90"] / 1.5
