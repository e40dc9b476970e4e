"""JAX's part of calibration, on the CPU, and how TPUs are found."""

import time

import pytest

from mesh.devices import jax, stacks
from mesh.devices.vendors import tpu


@pytest.mark.long
def test_layers_are_measured_through_jax(monkeypatch):
    monkeypatch.setattr(stacks, "CPU_BYTES", 1 << 18)
    found = jax.figures("float32", "cpu", 1, 1 << 30, time.process_time)
    assert found.bandwidth > 1e8 and found.flops > 1e8 and 0 <= found.layer_s < 0.1
    assert jax.figures("float32", "cpu", 1, 1 << 20, time.process_time) is None


def test_tpus_are_found_by_a_process_that_opens_them():
    listed = [("TPU v5 lite", 16 << 30), ("TPU v5 lite", 16 << 30)]
    first, second = tpu.find(None, lambda: listed)
    assert (first.torch_device, second.torch_device, second.vendor) == ("tpu:0", "tpu:1", "google")
    assert first.usable_bytes == 15 << 30
    assert tpu.find(None, list) == []
