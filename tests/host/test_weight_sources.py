"""Which sites a fetch asks, and where spare bytes may travel."""

import tracemalloc
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.host.weights.fetches import Fetches
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import Tickets
from mesh.daemon.jobs.peers import unheard
from mesh.errors import NotAllowed, PeerUnreachable, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import EndSpares, FetchReady, ScanFolder
from tests.support.host.site_weights import ROOT, FakeStore
from tests.support.weights.weight_models import assignment


async def asked_within(seconds, layers, *, alive=lambda site: True, answers_s=0.0, end=4):
    """The times at which a fetch of `end` layers asks each site. `layers` has the run that each holds."""
    asked = {}

    async def call(request, deadline_s, on_event):
        on_event(FetchReady(1))
        await trio.sleep_forever()

    async def get(site, ask, spare):
        asked.setdefault(site, []).append(trio.current_time())
        await trio.sleep(answers_s)
        raise PeerUnreachable("no answer")

    row = {"root": ROOT, "name": "m", "whole": False, "bytes": 0, "total": 0, "cached": False}
    held = {site: {"models": [{**row, "layers": [run]}]} for site, run in layers.items()}
    fetches = Fetches("here", SimpleNamespace(call=call), SimpleNamespace(get=get), held=lambda: held)
    fetches.attach(SimpleNamespace(alive=alive, recent=lambda: SimpleNamespace(links=())), None)
    with trio.move_on_after(seconds):
        async with fetches.fetched(ROOT, "m", Assignment.from_dict(assignment(0, end)), list(layers), unheard):
            pass
    return asked


async def test_a_fifth_site_with_the_only_copy_of_a_layer_is_asked_at_once(autojump_clock):
    asked = await asked_within(1, dict.fromkeys("abcd", (0, 3)) | {"e": (3, 4)}, answers_s=9)
    assert asked == {site: [0.0] for site in "abce"}


async def test_the_sources_of_a_whole_draft_are_chosen_without_listing_a_million_layers(autojump_clock):
    every = 1 << 20
    tracemalloc.start()
    try:
        asked = await asked_within(1, dict.fromkeys("abcd", (0, 3)) | {"e": (3, every)}, answers_s=9, end=every)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert asked == {site: [0.0] for site in "abce"}
    assert peak_bytes < 8 * every


async def test_a_dead_site_is_not_asked_until_it_returns(autojump_clock):
    asked = await asked_within(60.9, {"a": (0, 4)}, alive=lambda site: not 40 < trio.current_time() < 60)
    assert [at for at in asked["a"] if at > 40] == [pytest.approx(60.25, abs=0.25)]


@pytest.mark.parametrize("barred", ["here", "there", "relay", "other relay"])
async def test_spare_bytes_stop_when_any_site_on_their_way_stops_sharing(barred):
    store, off = FakeStore(), set()
    tickets = Tickets("here", store, lambda site: 0.0, lambda site: site not in off)
    tickets.attach(SimpleNamespace(via=lambda *pair: "relay", switched=lambda *pair: True), None, None, None)
    tickets.tunnels = lambda site: ["relay", "other relay"]
    tickets.watch_spares("there")
    await tickets.end_barred_spares()
    assert not store.calls
    off.add(barred)
    await tickets.end_barred_spares()
    assert store.calls == [EndSpares("there")]
    with pytest.raises(NotAllowed):
        await tickets.give("there", b"", None, spare=True)


async def test_spare_bytes_on_a_direct_path_do_not_fall_back_to_a_relay(monkeypatch):
    async def dial(way, site, address):
        return way

    async def ask(address):
        return SimpleNamespace(address=b"there", key=b"", hello=b"")

    async def no_refusal(address):
        return ""

    monkeypatch.setattr("mesh.daemon.host.weights.tickets.refusal", no_refusal)
    tickets = Tickets("here", FakeStore(), lambda site: 0.0)
    tickets.attach(SimpleNamespace(via=lambda *pair: ""), object, lambda site: False, partial(dial, b"any way"))
    tickets.direct_listener = partial(dial, b"direct")
    ways = [(await tickets.get("there", ask, spare=spare)).address for spare in (True, False)]
    assert ways == [b"direct", b"any way"]


async def test_progress_renews_the_deadline_of_a_call_to_the_store(autojump_clock, monkeypatch):
    monkeypatch.setattr("mesh.processes.liveness.LOOK_S", 1e9)
    store = StoreProcess(("store",))

    async def start():
        return SimpleNamespace(send=lambda data: None, process=SimpleNamespace(pid=0))

    async def report():
        for done in range(5):
            await trio.sleep(9)
            store._take({"type": "BytesDone", "id": 1, "done": done, "total": 9})

    store.ensure_running = start
    async with trio.open_nursery() as nursery:
        nursery.start_soon(report)
        with pytest.raises(WorkerError, match="did not answer"):
            await store.call(ScanFolder("", "m"), 10)
    assert trio.current_time() == 55
