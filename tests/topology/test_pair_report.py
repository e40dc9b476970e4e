"""Each pair's path is named with its reason, and plans price that path, also through a relay that computes nothing."""

import json
from dataclasses import replace
from itertools import combinations

import pytest

from topology import ModelSpec, partition
from topology.files.cluster import cluster_document, read_cluster
from topology.network.pair_report import pair_reports
from topology.network.relays import RELAY_COST_S
from topology.replan.nearby import around
from topology.snapshot import Device, Link, PathNote, Site, Snapshot

MODEL = ModelSpec("m", 4, 64, 4, 2, 16, 128, vocab=100, tied_embeddings=True, dtype="float32", context=512)
DEVICE = Device("cpu0", "cpu", "amd", 1 << 30, 1 << 30, {"float32": 1e9}, 1e9)


def star(*homes, via="hub"):
    """Homes that are 10 ms from a hub without a device, and do not reach each other."""
    sites = (Site("hub", "", (), relays=True), *(Site(name, "", (DEVICE,)) for name in homes))
    links = [Link(*ends, 0.01) for name in homes for ends in ((name, "hub"), ("hub", name))]
    for pair in combinations(homes, 2):
        links += [Link(*ends, 0.001, reachable=False, via=via) for ends in (pair, pair[::-1])]
    return Snapshot(sites, tuple(links))


def cut(snapshot, *blocked):
    links = (
        replace(link, reachable=False) if (link.source, link.target) in blocked else link for link in snapshot.links
    )
    return replace(snapshot, links=tuple(links))


def test_a_relayed_pair_has_the_round_trip_of_both_links_in_its_report_and_in_plans():
    snapshot = star("a", "b")
    report = pair_reports(snapshot)["a", "b"]
    assert (report.path, report.rtt_s) == ("relayed via hub", pytest.approx(0.02 + RELAY_COST_S))
    plan = partition(snapshot.without_devices(()), MODEL, {"stages": 2}, strategy="pipeline")
    assert plan.predicted.network_ms == pytest.approx(report.rtt_s * 1e3, rel=0.02)


def test_a_site_whose_devices_are_taken_stays_only_where_it_relays():
    snapshot = star("a", "b", "c")
    assert [site.name for site in snapshot.without_devices({"c/cpu0"}).sites] == ["a", "b", "hub"]
    assert [site.name for site in snapshot.without_devices({"b/cpu0", "c/cpu0"}).sites] == ["a"]


def test_after_a_loss_in_a_large_mesh_relayed_sites_count_as_near_and_keep_their_relay():
    snapshot = star(*(f"s{number:02}" for number in range(20)))
    plan = partition(snapshot, MODEL, {"stages": 2, "sites": ["s00", "s01"]}, strategy="pipeline")
    near = around(snapshot.without({"s01"}), plan)
    assert len(partition(near, MODEL, {"stages": 2}, strategy="pipeline").sites) == 2


def test_the_advice_is_for_the_site_that_nobody_reaches_and_never_for_an_open_one():
    behind_a_router = cut(star("home", "open", via=""), ("hub", "home"))
    report = pair_reports(behind_a_router)["home", "hub"]
    assert (report.kind, report.why) == ("none", "hub cannot reach home")
    assert report.advice.startswith("at home: ") and "hub" not in report.advice
    assert pair_reports(behind_a_router)["home", "open"].advice == report.advice
    assert "firewall rule" in pair_reports(star("a", "b"))["a", "b"].advice


def test_a_relay_that_is_only_faster_needs_no_advice():
    snapshot = star("a", "b")
    snapshot = replace(snapshot, links=tuple(replace(link, reachable=True) for link in snapshot.links))
    report = pair_reports(snapshot)["a", "b"]
    assert (report.kind, report.why, report.advice) == ("relayed", "that is faster than the direct route", "")


def test_a_note_explains_the_links_and_never_contradicts_them():
    notes = (PathNote(("a", "b"), "punched", "stale"), PathNote(("a", "hub"), "punched", "both dial"))
    notes += (PathNote(("a", "c"), "relayed", "symmetric", "forward"), PathNote(("b", "hub"), "relayed", "stale"))
    reports = pair_reports(replace(star("a", "b", "c"), notes=notes))
    assert [(reports[note.sites].kind, reports[note.sites].why == note.why) for note in notes] == [
        ("relayed", False),
        ("punched", True),
        ("relayed", True),
        ("direct", False),
    ]


def test_notes_travel_beside_the_links_and_a_hub_without_a_device_is_in_the_cluster_file():
    snapshot = replace(star("a", "b"), notes=(PathNote(("a", "b"), "relayed", "why", "advice"),))
    document = json.loads(json.dumps(snapshot.to_dict()))
    assert Snapshot.from_dict(document).notes == snapshot.notes
    assert document["links"] == json.loads(json.dumps(star("a", "b").to_dict()))["links"]
    file = {**cluster_document(snapshot, with_defaults=True), "paths": []}
    assert [len(site.devices) for site in read_cluster(json.loads(json.dumps(file)))[0].sites] == [1, 1, 0]
