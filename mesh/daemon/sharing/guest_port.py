"""The guest port: the inference APIs over HTTPS for people without a site. Once opened, it outlasts restarts."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio
from msgspec import Struct
from starlette.types import ASGIApp

from mesh.common.address import join_address, split_address, with_port
from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode_json, encode_json
from mesh.daemon.http.server import serve
from mesh.daemon.http.tls import Certificate
from mesh.daemon.lan.port_mapping import PortMapper, protocols_of
from mesh.daemon.sharing.guest_certificate import make_guest_certificate
from mesh.errors import ConfigError, MeshError
from mesh.identity.keys import key_pem, new_key

logger = logging.getLogger(__name__)

GUEST_PORT: Final = 7743


class _OpenPort(Struct):
    address: str


class _Server(NamedTuple):
    address: str
    shutdown: trio.Event


class GuestPort:
    """Serves `app` on the host of `listen` while the port is open. Guests call the host of `public()` by default.

    With `port_mapping` the router is asked to forward the port meanwhile. For `key_file` see `protocols_of`.
    """

    def __init__(
        self,
        data_dir: Path,
        app: ASGIApp,
        nursery: trio.Nursery,
        *,
        listen: str,
        public: Callable[[], str],
        port_mapping: bool,
        key_file: Path | None = None,
    ) -> None:
        self._folder = data_dir / "guests"
        self._state = self._folder / "port.json"
        self._app = app
        self._nursery = nursery
        self._host = split_address(listen)[0]
        self._public = public
        self._port_mapping = port_mapping
        self._key_file = key_file
        #: The `HOST:PORT` that the router forwards; empty for none.
        self._mapped = ""
        self._server: _Server | None = None
        self._lock = trio.Lock()

    @property
    def is_open(self) -> bool:
        """Whether the port is open."""
        return self._server is not None

    async def restore(self) -> None:
        """Open the port if it was open before the restart. A failure is only logged."""
        try:
            await self.open(decode_json(self._state.read_bytes(), _OpenPort).address)
        except FileNotFoundError:
            return
        except (OSError, Malformed, MeshError) as error:
            logger.warning("the guest port of %s stays closed: %s", self._state, error)

    async def open(self, address: str = "") -> dict[str, str]:
        """Open the port for guests who call `HOST[:PORT]`, and return `url` and `certificate`.

        Raises ConfigError, and then leaves the port as it was.
        """
        async with self._lock:
            was_open = self.is_open
            default = join_address(split_address(self._public())[0], GUEST_PORT)
            wanted = address or (self._server.address if self._server else default)
            try:
                host, port = split_address(with_port(wanted.lower(), GUEST_PORT))
                if not port:
                    raise ValueError(port)
                address = join_address(host, port)
                if self._server is not None and self._server.address != address:
                    raise ConfigError(f"guests call {self._server.address}: to change that, `mesh guest close` first")
                chain, key = await trio.to_thread.run_sync(self._certificate_files, host)
                if self._server is None:
                    self._server = _Server(address, await self._serve(port, Certificate(chain, key)))
                await trio.to_thread.run_sync(write_atomically, self._state, encode_json(_OpenPort(address)))
                if self._mapped:  # a neighbour may have that port at the router
                    address = join_address(host, split_address(self._mapped)[1])
                return {"url": f"https://{address}/v1", "certificate": chain.read_text()}
            except MeshError:
                raise
            except ValueError:
                raise ConfigError(f"address {wanted!r:.80}: write the HOST or HOST:PORT that guests call") from None
            except OSError as error:
                if not was_open:
                    self._stop_serving()
                raise ConfigError(f"{self._folder} cannot be written ({error.strerror})") from None

    async def close(self) -> None:
        """Close the port. Its certificate stays for the next time. Raises ConfigError."""
        async with self._lock:
            self._stop_serving()
            try:
                self._state.unlink(missing_ok=True)
            except OSError as error:
                raise ConfigError(f"{self._state} cannot be removed ({error.strerror})") from None

    def _stop_serving(self) -> None:
        if self._server is not None:
            self._server.shutdown.set()
            self._server = None

    async def _serve(self, port: int, certificate: Certificate) -> trio.Event:
        bind, shutdown = join_address(self._host, port), trio.Event()
        try:
            await self._nursery.start(partial(serve, self._app, bind, certificate=certificate, shutdown=shutdown))
        except MeshError:
            raise ConfigError(f"{bind} is in use or not allowed: give guests another port with --address") from None
        if self._port_mapping:
            await self._nursery.start(self._keep_mapped, port, shutdown)
        return shutdown

    async def _keep_mapped(self, port: int, shutdown: trio.Event, task_status: trio.TaskStatus[None]) -> None:
        def note(address: str) -> None:
            self._mapped = address

        note("")
        async with trio.open_nursery() as nursery:
            await nursery.start(PortMapper(port, note, protocols_of(self._key_file)).run)
            task_status.started()
            await shutdown.wait()
            nursery.cancel_scope.cancel()

    def _certificate_files(self, host: str) -> tuple[Path, Path]:
        key = new_key()
        made = make_guest_certificate(key, host, datetime.now(UTC))  # first, since it checks the host
        chain_file, key_file = self._folder / f"{host}.pem", self._folder / f"{host}.key"
        if not (chain_file.exists() and key_file.exists()):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(key_file, key_pem(key))
            write_atomically(chain_file, made)
        return chain_file, key_file
