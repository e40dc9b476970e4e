"""The real store processes of two sites, with the daemon's code for tickets and fetches around them."""

import json
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import trio

from mesh.daemon.host.weights.fetches import Fetches
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import Tickets
from mesh.models.blocks.manifest import BLOCK_BYTES
from mesh.processes.interpreter import python_module
from mesh.weights.calls import AdmitToModel, ScanFolder
from tests.support.weights.weight_models import write_folder


def store_command(folder, host="127.0.0.1", *options):
    return python_module("mesh.weights.process", str(folder), "--place", json.dumps([host]), *options)


@asynccontextmanager
async def two_sites(model, *, ucx=False, **commands):
    """The sites "fetcher" and "source", of which that has the folder `model`. `barred` sites share no spare copies."""
    s = SimpleNamespace(barred=set(), rates=[])
    s.stores = {
        site: StoreProcess(command, on_sent=lambda site, count, seconds: s.rates.append(count / seconds))
        for site, command in commands.items()
    }
    s.tickets = {
        site: Tickets(site, store, lambda other: 0.0, lambda other: other not in s.barred)
        for site, store in s.stores.items()
    }

    def give(request, timeout_s):
        admit = partial(AdmitToModel, root=request.root)
        return s.tickets["source"].give(request.site, request.address, admit, spare=request.spare)

    async def listener(site, address):
        return address

    view = SimpleNamespace(alive=lambda site: True, recent=lambda: SimpleNamespace(links=()), via=lambda *pair: "")
    fetches = Fetches("fetcher", s.stores["fetcher"], s.tickets["fetcher"], held=dict)
    fetches.attach(view, peer := lambda site: SimpleNamespace(weights=give))
    async with trio.open_nursery() as nursery:
        for site, tickets in s.tickets.items():
            tickets.attach(view, peer, lambda site: False, listener)
            tickets.uses_ucx = lambda site: ucx
            await nursery.start(s.stores[site].run)
        root, _ = await s.stores["source"].call(ScanFolder(str(model), "m"), 60)
        s.fetched = partial(fetches.fetched, root, "m", None, ["source"], whole=True)
        yield s
        nursery.cancel_scope.cancel()


async def has_loaded_ucx(store):
    return "libucp" in await trio.Path(f"/proc/{(await store.ensure_running()).process.pid}/maps").read_text()


async def fetch_through_a_crash(folder, victim, host="127.0.0.1"):
    """Kill a store in the middle of a transfer over UCX, and check the rest. Returns the bytes from before the kill."""
    model, under_way, before = write_folder(folder / "m"), trio.Event(), 0
    total = sum(file.stat().st_size for file in model.iterdir())
    source = store_command(folder / "source", host, "--rate", str(4 * BLOCK_BYTES))

    def progress(done, total, step):
        nonlocal before
        if done >= 2 * BLOCK_BYTES and not under_way.is_set():
            before = done - done % BLOCK_BYTES
            under_way.set()

    async def crash():
        await under_way.wait()
        assert await has_loaded_ucx(s.stores[victim])
        s.stores[victim].kill()

    async with (
        two_sites(model, ucx=True, fetcher=store_command(folder / "fetcher", host), source=source) as s,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(crash)
        async with s.fetched(progress) as found:
            for file in model.iterdir():
                assert await trio.Path(found.path, file.name).read_bytes() == file.read_bytes()
            assert found.fetched["source"] <= total - (before if victim == "fetcher" else 0)
            assert not await has_loaded_ucx(s.stores[victim])
    return before
