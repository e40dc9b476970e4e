"""The work in a shard's assignment lets its host forecast steps as the planner does."""

from dataclasses import replace

import msgpack
import pytest

from mesh.daemon.host.requests import read_assignment
from mesh.daemon.host.step_forecast import forecast
from mesh.devices.device import LocalDevice
from mesh.protocol.assignment import assignments
from mesh.protocol.work import StepShape
from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition
from topology.model import Format
from topology.network.nodes import calibration_for
from topology.snapshot import Decoding

FIGURES = Decoding(layer_s=1e-4, row_s=0.0, bandwidth=4e9, flops=3e10)
DEVICE = replace(cpu("cpu", 2048 * MIB, 4e9), decoding={"float32": FIGURES, "ggml q4_k": FIGURES})
Q4_1 = Format("q4_1", True, layer_bytes=2_216_448, embedding_bytes=30_081_024, head_bytes=30_081_024, stage_bytes=0)


@pytest.mark.parametrize("formats", [(), (Q4_1,)])
@pytest.mark.parametrize("stages", [1, 2])
def test_the_forecasts_of_all_stages_add_up_to_the_plans_compute_time(formats, stages):
    snapshot = mesh([site(name, DEVICE) for name in "ab"], {"a-b": 20})
    plan = partition(snapshot, replace(SMOL, formats=formats), {"stages": stages, "context": 256})
    sent = (msgpack.packb(shard.to_dict()) for shard in assignments(plan, job="j", epoch=(1, "a"), model="m").values())
    shards = [read_assignment(packed, "j", (1, "a")) for packed in sent]
    local = LocalDevice(DEVICE, "cpu", 1)
    times_s = [forecast(StepShape(1, 1, 1, 256), shard=shard, local=local, together=False).seconds for shard in shards]
    assert shards[0].work.held == ("ggml q4_1" if formats else "float32")
    assert 1e3 * sum(times_s) == pytest.approx(plan.predicted.compute_ms, rel=0.15)


@pytest.mark.parametrize(("kind", "held", "share"), [("cpu", "q4_1", 0.4), ("cpu", "q5_k", 1), ("cuda", "q4_1", 1)])
def test_older_formats_prefill_more_slowly_than_q4_k_on_a_cpu(kind, held, share):
    assert calibration_for(replace(DEVICE, kind=kind), f"ggml {held}", 0.625) == replace(FIGURES, flops=share * 3e10)
