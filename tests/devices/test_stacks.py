"""What backends that take whole layers are measured to cost."""

from types import SimpleNamespace

from mesh.devices.stacks import figures
from topology.network.nodes import MAX_MEMORY_BANDWIDTH


def test_a_device_whose_wide_layers_take_no_longer_has_figures_that_a_plan_can_use():
    now = 0.0

    def make(size, layers):
        def forward(parts, tokens, states):
            nonlocal now
            now += 1e-4 * layers

        weights = size.hidden * size.columns
        stage = SimpleNamespace(hidden=size.hidden, forward=forward, close=lambda: None)
        return SimpleNamespace(layer_bytes=4 * weights, weights=weights, load=lambda assignment: stage)

    found = figures(make, 1 << 40, lambda: now)
    assert 0 < found.bandwidth <= MAX_MEMORY_BANDWIDTH
    assert 0 < found.layer_s <= 1.001e-4
