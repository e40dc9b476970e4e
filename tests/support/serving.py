"""A peer's gRPC server with servicers of a test, for tests that are no trio functions."""

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import trio

from mesh.daemon.services.server import AuthInterceptor, GrpcServer
from mesh.daemon.services.slots import Slots
from mesh.identity.users.tokens import Principal
from mesh.rpc.server_bridge import Bridge


class Open:
    """A guard that takes every caller for the same one, a user of this machine unless told otherwise."""

    def __init__(self, caller=None):
        self.caller = caller or Principal("local", "local", "administer", b"", 0)

    def admit(self, method, metadata):
        return self.caller


@contextmanager
def serving(*services, guard=None, slots=None, open_calls=None, credentials=None):
    """Serve `(add_to_server, servicer)` pairs from a trio loop in another thread. Gives the address."""
    started = Future()

    async def main():
        door = AuthInterceptor(Bridge(), guard or Open(), slots or Slots(), open_calls)
        server = GrpcServer(services, door, "127.0.0.1:0", credentials)
        port, stop = await server.start(), trio.Event()
        started.set_result((f"127.0.0.1:{port}", trio.lowlevel.current_trio_token(), stop))
        await stop.wait()
        await server.stop()

    with ThreadPoolExecutor(1) as pool:
        ran = pool.submit(trio.run, main)
        address, token, stop = started.result(10)
        try:
            yield address
        finally:
            token.run_sync_soon(stop.set)
            ran.result(10)
