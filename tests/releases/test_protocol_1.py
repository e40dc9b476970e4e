"""Clients of 1cbf9761 get what they can read."""

import json
from dataclasses import replace

import pytest

from topology import Device, Link, Site, Snapshot
from topology.files.cluster import FormatError, cluster_document, read_cluster
from topology.files.snapshot_keys import with_snapshot_keys
from topology.snapshot import Decoding

CPU = Device("cpu0", "cpu", "amd", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9)
GPU = replace(
    CPU, name="cuda0", kind="cuda", shared_memory=True, host="cpu0", quantised_cache=True,
    decoding={"float32": Decoding(1e-5, 0.0, 1e9, launch_s=4e-4), "float16": Decoding(1e-5, 0.0, 1e9)},
)  # fmt: skip
PAIRS = (("new", "old", "relay"), ("new", "relay", ""), ("old", "relay", ""))
SNAPSHOT = Snapshot(
    (Site("new", "", (CPU, GPU)), Site("old", "", (CPU,), widens=True), Site("relay", "", (), relays=True)),
    tuple(Link(*ends, 0.008, via=via) for a, b, via in PAIRS for ends in ((a, b), (b, a))),
)


def test_a_snapshot_has_only_the_keys_that_1cbf9761_accepts():
    document = SNAPSHOT.to_dict()
    site = document["sites"][0]
    device = site["devices"][1]
    assert [" ".join(each) for each in (site, device, device["decoding"]["float32"], document["links"][0])] == [
        "name region devices local_rtt_s local_bandwidth trusted price_per_hour relays drained",
        "name kind vendor memory_bytes free_bytes flops memory_bandwidth reserve price_per_hour load slowdown held "
        "decoding preliminary",
        "layer_s row_s bandwidth together waking_s flops",
        "source target rtt_s jitter_s loss bandwidth measured reachable directed age_s bandwidth_measured "
        "transport via",
    ]


def test_the_later_fields_of_a_snapshot_reach_every_reader_of_this_release():
    printed = with_snapshot_keys(cluster_document(SNAPSHOT), SNAPSHOT.to_dict())
    for document in json.loads(json.dumps([SNAPSHOT.to_dict(), printed])):
        assert Snapshot.from_dict(document) == read_cluster(document)[0] == SNAPSHOT


@pytest.mark.parametrize("extensions", [7, {"new": 7}, {"new": {"devices": [1]}}])
def test_malformed_extensions_are_refused(extensions):
    document = json.loads(json.dumps({**SNAPSHOT.to_dict(), "extensions": extensions}))
    with pytest.raises(TypeError):
        Snapshot.from_dict(document)
    with pytest.raises(FormatError, match="extensions"):
        read_cluster(document)
