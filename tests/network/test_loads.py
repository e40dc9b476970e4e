"""What a site says of its workers and its memory reaches the planner together, by gossip or by a reply."""

import pytest

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.inventory import read_workers, worker_rows
from mesh.daemon.network.loads import Loads
from tests.support.network.views import capabilities, view
from topology.snapshot import Snapshot
from topology.workers import Worker, WorkerState

READY = Worker("j", "cpu0", WorkerState.READY, {"cpu0": 400}, {"cpu0": 100}, 0, 4, "ggml q8_0", (0, 2), (0, 64))
IDLE = Worker("j", "cpu0#1", WorkerState.IDLE, {"cpu0": 50}, {"cpu0": 50})
ENDING = Worker("other", "cpu0", WorkerState.ENDING, {"cpu0": 20})
OTHER = Worker("other", "cpu0#1", WorkerState.LOADING, {"cpu0": 200})


def snapshot_with(*workers):
    load = decode(encode({"free": {"cpu0": 100}, "workers": worker_rows(workers)}))
    return view({"capabilities": {"a": capabilities()}, "load": {"a": load}}).snapshot()


def test_an_inventory_arrives_as_it_was_sent_with_the_idle_workers_last():
    assert read_workers(decode(encode(worker_rows([IDLE, READY])))) == (READY, IDLE)


def test_a_ring_may_plan_with_its_own_memory_and_that_of_ending_workers_once():
    freed = snapshot_with(READY, IDLE, ENDING, OTHER).without_workers(["j"])
    assert freed.sites[0].devices[0].free_bytes == 100 + 300 + 20
    assert freed.without_workers(["j"]) == freed


def test_a_saved_snapshot_has_no_workers():
    assert Snapshot.from_dict(snapshot_with(READY).to_dict()) == snapshot_with()


@pytest.mark.parametrize(
    ("replied", "is_taken"),
    [([5.0, 8], True), ([5.0, 6], False), ([4.0, 9], False), ([6.0, 9], False), ("new", False), (None, False)],
)
def test_a_reply_counts_only_if_it_is_newer_than_gossip_from_the_same_start(replied, is_taken):
    loads = Loads(lambda site: {"version": [5.0, 7], "from": "gossip"})
    loads.note_reply("a", encode({"version": replied, "from": "reply"}))
    assert loads.of("a")["from"] == ("reply" if is_taken else "gossip")


def test_gossip_replaces_a_reply_once_it_is_newer():
    gossiped = {"version": [5.0, 7]}
    loads = Loads(lambda site: gossiped)
    loads.note_reply("a", encode({"version": [5.0, 8]}))
    loads.note_reply("a", b"\xc1")
    gossiped = {"version": [5.0, 9]}
    assert loads.of("a") == gossiped
