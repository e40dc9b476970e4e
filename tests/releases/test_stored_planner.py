"""The planner's documents open as release 0.6 wrote them, with the parts that `stored.json` has no example of.

`planner.json` holds that release's `to_dict`, `cluster_document` and `mesh topology --json` of the values below. There,
the sites also have `widens`, `ggml_shards` and `older_workers`, and the model `new_family`, `protocol` and margins.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from topology import Device, Link, ModelSpec, Site, Snapshot
from topology.cost.whole_stage import margin_bytes, offload_bytes
from topology.files.cluster import FormatError, cluster_document, read_cluster
from topology.layer_sizes import LayerCaches, LayerWeights
from topology.model import Format
from topology.snapshot import Decoding

STORED = json.loads((Path(__file__).parent / "954f4ff7" / "planner.json").read_text())
CPU = Device("cpu0", "cpu", "amd", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9)
GPU = replace(
    CPU, name="cuda0", kind="cuda", host="cpu0", quantised_cache=True,
    decoding={"float16": Decoding(1e-5, 0.0, 1e9, launch_s=4e-4)},
)  # fmt: skip
SNAPSHOT = Snapshot(
    (Site("ams", "", (CPU, GPU), lossless=True, relay_bandwidth=1e6), Site("fra", "", (CPU,))),
    (Link("ams", "fra", 0.008), Link("fra", "ams", 0.008)),
)
FORMAT = Format(
    "q4_K", True, 900, 100, 100, 10, expert_bytes=800, quantised_cache=True,
    layer_weights=LayerWeights((300, 900), experts=(0, 800)),
)  # fmt: skip
MODEL = ModelSpec(
    "hybrid", 2, 64, 1, 1, 16, 256, 100, True, "float32", 256,
    formats=(FORMAT,), state_bytes=8, layer_caches=LayerCaches((0, 64), (16, 0)),
)  # fmt: skip


@pytest.mark.parametrize("name", ["snapshot", "topology"])
def test_a_stored_snapshot_opens(name):
    assert Snapshot.from_dict(STORED[name]) == SNAPSHOT


@pytest.mark.parametrize("name", ["snapshot", "topology", "cluster"])
def test_a_stored_mesh_opens_as_a_cluster_file(name):
    assert read_cluster(STORED[name])[0] == SNAPSHOT


def test_what_this_release_writes_of_a_mesh_opens_as_a_cluster_file():
    for document in (SNAPSHOT.to_dict(), cluster_document(SNAPSHOT), cluster_document(SNAPSHOT, with_defaults=True)):
        assert read_cluster(json.loads(json.dumps(document)))[0] == SNAPSHOT


def test_a_stored_model_equals_its_present_description():
    assert ModelSpec.from_dict(STORED["model"]) == MODEL


def test_a_stored_model_without_tables_of_layers_keeps_its_margins():
    details = [{**each, "layer_weights": None} for each in STORED["model"]["format_details"]]
    model = ModelSpec.from_dict({**STORED["model"], "layer_caches": None, "format_details": details})
    (form,) = model.formats
    assert margin_bytes(model, form, 256, 1, is_whole=False) == 32 * 2 * 256 + 8 * model.state_slots(1)
    assert offload_bytes(form, first=True) == offload_bytes(form, first=False) + 300


@pytest.mark.parametrize("extensions", [7, {"ams": 7}, {"ams": {"devices": [1]}}])
def test_malformed_extensions_are_refused(extensions):
    document = {**STORED["snapshot"], "extensions": extensions}
    with pytest.raises(TypeError):
        Snapshot.from_dict(document)
    with pytest.raises(FormatError, match="extensions"):
        read_cluster(document)
