"""The process that stores and transfers weights: `python -m mesh.weights.process DIR`, started by a peer's daemon.

It hashes folders of models, sends their blocks to other sites and fetches blocks into the cache in DIR, so no byte of
weights goes through the daemon. It never imports torch. Its stdin and stdout belong to the daemon and carry the
messages of `mesh.weights.calls`. The end of stdin ends the process.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
from pathlib import Path

import msgpack
import trio

from mesh.common.codec import encode
from mesh.common.logs import log_to_stderr
from mesh.processes.limits import limit_memory
from mesh.weights.requests import RequestHandler
from mesh.weights.store import Store
from transport import Acceptor, open_fabric
from transport.channels.trio_shell import open_driver
from transport.place import LOOPBACK, BindAddress
from transport.token_bucket import TokenBucket

#: The memory limit of this process. Hashing and serving take some ten MiB per channel, and the manifest of a terabyte
#: 300 MiB.
MEMORY_BYTES = 4 << 30
#: The longest message from the daemon: the list of a model's files at the hub, and a bit for each of its blocks.
MAX_MESSAGE_BYTES = 16 << 20
_READ_BYTES = 1 << 16


def _place(text: str) -> BindAddress:
    return BindAddress(*json.loads(text))


def main() -> None:
    """Run the weight store process, which serves the daemon's requests until stdin is closed."""
    parser = argparse.ArgumentParser(prog="python -m mesh.weights.process", description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--place", type=_place, default=LOOPBACK, help="where other sites reach this one: a JSON list")
    parser.add_argument("--limit-bytes", type=int, default=0, help="of the cache; 0: half of the disk's free space")
    parser.add_argument("--no-spares", action="store_true", help="spare copies leave the cache")
    parser.add_argument("--rate", type=float, default=0.0, help="bytes a second to send at most; 0: no limit")
    parser.add_argument("--online", action="store_true", help="it may contact the Hugging Face hub")
    options = parser.parse_args()
    limit_memory(MEMORY_BYTES)
    log_to_stderr()
    for library in ("httpx", "httpx2"):  # they would log every request to the hub, with the signature in its address
        logging.getLogger(library).setLevel(logging.WARNING)
    commands, events = os.dup(0), os.dup(1)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.dup2(2, 1)
    trio.run(_run, options, commands, events)
    os._exit(0)  # do not wait for threads that are still hashing


async def _run(options: argparse.Namespace, commands: int, events: int) -> None:
    send, outbox = trio.open_memory_channel[object](10_000)

    def tell(message: object) -> None:
        try:
            send.send_nowait(message)
        except trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # a daemon that has stopped reading is exiting or gone

    fabric = open_fabric("tcp")
    acceptor = Acceptor(fabric, fabric.listen(options.place))
    bucket = TokenBucket(options.rate, burst=1 << 20) if options.rate else None
    async with open_driver(fabric) as driver, trio.open_nursery() as nursery:
        store = Store(
            options.directory,
            driver,
            acceptor,
            nursery,
            tell,
            limit_bytes=options.limit_bytes,
            keeps_spares=not options.no_spares,
            bucket=bucket,
            online=options.online,
            place=options.place,
        )
        nursery.start_soon(_write, trio.lowlevel.FdStream(events), outbox)
        await store.begin()
        nursery.start_soon(store.channels.accept)
        nursery.start_soon(store.watch)
        handler = RequestHandler(tell)
        unpacker = msgpack.Unpacker(max_buffer_size=MAX_MESSAGE_BYTES)
        stream = trio.lowlevel.FdStream(commands)
        while data := await stream.receive_some(_READ_BYTES):
            unpacker.feed(data)
            for request in unpacker:
                nursery.start_soon(handler.take, store, request)
        nursery.cancel_scope.cancel()
    store.close()
    acceptor.close()
    fabric.close()


async def _write(stream: trio.lowlevel.FdStream, outbox: trio.MemoryReceiveChannel[object]) -> None:
    async for message in outbox:
        try:
            await stream.send_all(encode(message))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return


if __name__ == "__main__":
    main()
