"""A router's port-mapping services for TCP: NAT-PMP, and the few UPnP actions that clients use."""

from __future__ import annotations

import contextlib
import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from typing import Final

from simulations.nat.internet import Router

_SSDP: Final = "239.255.255.250"
_SCHEMA: Final = "urn:schemas-upnp-org"
_SERVICE: Final = f"{_SCHEMA}:service:WANIPConnection:1"
_DESCRIPTION: Final = f"""<root><device><deviceType>{_SCHEMA}:device:InternetGatewayDevice:1</deviceType><serviceList>
<service><serviceType>{_SCHEMA}:service:WANCommonInterfaceConfig:1</serviceType><controlURL>/c</controlURL></service>
<service><serviceType>{_SERVICE}</serviceType><controlURL>/control</controlURL></service>
</serviceList></device></root>"""


class PortMappings:
    """The port mappings that were requested from a router. `table` maps a public port to the host and its port."""

    def __init__(self, router: Router) -> None:
        self.router = router
        self.table: dict[int, tuple[str, int]] = {}
        #: Returns the values of a faulty answer to a UPnP action with its arguments, or None for the right one.
        self.quirk: Callable[[str, dict[str, str]], dict[str, object] | None] = lambda action, given: None

    def add(self, public_port: int, host: str, port: int) -> None:
        """Forward the router's TCP port `public_port` to `port` of the LAN machine `host`."""
        self.router.forward("tcp", public_port, host, port)
        self.table[public_port] = host, port

    def remove(self, public_port: int) -> None:
        """Stop forwarding a public port of the router."""
        self.router.stop_forwarding("tcp", public_port)
        del self.table[public_port]


@contextlib.contextmanager
def natpmp_service(router: Router) -> Iterator[PortMappings]:
    """Serve NAT-PMP on the router within this block. It grants a higher port than the requested one."""
    mappings = PortMappings(router)

    def answer(request: bytes, host: str) -> bytes:
        head = struct.pack("!BBHI", 0, 128 + request[1], 0, 1)
        if request[1] == 0:
            return head + socket.inet_aton(router.public_host)
        port, wanted, lifetime_s = struct.unpack("!HHI", request[4:])
        granted = next((each for each, target in mappings.table.items() if target == (host, port)), 0)
        if lifetime_s and not granted:
            granted = max([wanted, *mappings.table]) + 1
            mappings.add(granted, host, port)
        elif granted and not lifetime_s:
            mappings.remove(granted)
        return head + struct.pack("!HHI", port, granted if lifetime_s else 0, lifetime_s)

    with _datagram_server(router, (router.lan_host, 5351), answer):
        yield mappings


@contextlib.contextmanager
def pcp_service(router: Router) -> Iterator[PortMappings]:
    """Serve PCP, and no NAT-PMP, on the router within this block. It grants the port after the private one."""
    mappings = PortMappings(router)

    def answer(request: bytes, host: str) -> bytes:
        if request[0] != 2:
            return bytes([2, 128 + request[1], 0, 1]) + bytes(20)
        lifetime, port = request[4:8], int.from_bytes(request[40:42])
        if any(lifetime):
            mappings.add(port + 1, host, port)
        else:
            mappings.remove(port + 1)
        public = (port + 1).to_bytes(2) + socket.inet_pton(socket.AF_INET6, f"::ffff:{router.public_host}")
        return bytes([2, 129, 0, 0]) + lifetime + bytes(16) + request[24:42] + public

    with _datagram_server(router, (router.lan_host, 5351), answer):
        yield mappings


@contextlib.contextmanager
def upnp_service(router: Router, *, unicast: bool = True) -> Iterator[PortMappings]:
    """Serve as a UPnP internet gateway device on the router within this block. Old ones take no `unicast` search."""
    mappings = PortMappings(router)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._send(200, _DESCRIPTION)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            action = self.headers["SOAPAction"].strip('"').partition("#")[2]
            values = _act(mappings, action, dict(re.findall(r"<New(\w+)>([^<]*)<", body)))
            inner = "".join(f"<{key}>{value}</{key}>" for key, value in values.items())
            self._send(500 if "errorCode" in values else 200, f"<s:Envelope><s:Body>{inner}</s:Body></s:Envelope>")

        def log_message(self, format: str, *arguments: object) -> None:
            pass

        def _send(self, status: int, text: str) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    found = (
        f"HTTP/1.1 200 OK\r\nST: {_SCHEMA}:device:InternetGatewayDevice:1\r\nUSN: uuid:router\r\n"
        f"LOCATION: http://{router.lan_host}:5000/root.xml\r\n\r\n"
    )
    with (
        router.namespace.call(lambda: TCPServer((router.lan_host, 5000), Handler)) as server,
        _datagram_server(router, ("" if unicast else _SSDP, 1900), lambda request, host: found.encode()) as sock,
    ):
        group = socket.inet_aton(_SSDP) + socket.inet_aton(router.lan_host)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield mappings
        finally:
            server.shutdown()


def _act(mappings: PortMappings, action: str, given: dict[str, str]) -> dict[str, object]:
    if (faulty := mappings.quirk(action, given)) is not None:
        return faulty
    public_port = int(given.get("ExternalPort", 0))
    match action:
        case "GetStatusInfo":
            return {"NewConnectionStatus": "Connected", "NewUptime": 1}
        case "GetExternalIPAddress":
            return {"NewExternalIPAddress": mappings.router.public_host}
        case "GetSpecificPortMappingEntry" if public_port in mappings.table:
            return dict(zip(("NewInternalClient", "NewInternalPort"), mappings.table[public_port], strict=True))
        case "AddPortMapping":
            mappings.add(public_port, given["InternalClient"], int(given["InternalPort"]))
            return {}
        case "DeletePortMapping" if public_port in mappings.table:
            mappings.remove(public_port)
            return {}
    return {"errorCode": 714}  # no such entry


@contextlib.contextmanager
def _datagram_server(
    router: Router, address: tuple[str, int], answer: Callable[[bytes, str], bytes]
) -> Iterator[socket.socket]:
    def serve() -> None:
        while (received := sock.recvfrom(2048))[0]:
            with contextlib.suppress(BrokenPipeError):
                sock.sendto(answer(received[0], received[1][0]), received[1])

    with router.namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        sock.bind(address)
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield sock
        finally:
            with contextlib.suppress(OSError):  # it is not connected, and its reader wakes all the same
                sock.shutdown(socket.SHUT_RDWR)
            thread.join()
