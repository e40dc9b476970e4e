"""Random faults leave nothing hanging, nothing open and nothing wrong behind. The long run is a benchmark's."""

from __future__ import annotations

import pytest

from benchmarks.transport.faults import run
from tests.support.transport.harness import BACKENDS


@pytest.mark.parametrize("name", BACKENDS)
@pytest.mark.in_ci("tcp")
def test_random_faults_end_in_time_and_deliver_nothing_wrong(name, monkeypatch):
    monkeypatch.setattr("transport.tcp.bulk_streams.WIDE_RTT_S", 0.0)  # `run` sets it for good, and this restores it
    found = run(name, 25, seed=1)
    assert found["wrong"] == []
    assert sum(found["outcomes"].values()) == 25
