"""The ASGI application of the peer's HTTP port: public health, metrics and OpenAPI routes, and the APIs' routes.

Every handler is `async`, so it reads the observer in the daemon's own thread and needs no locks.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

from mesh.daemon.http.cors import LoopbackCors
from mesh.daemon.http.description import describe
from mesh.daemon.http.middleware import id_of
from mesh.daemon.http.monitoring.metrics import Observer, build_registry
from mesh.daemon.http.writer import REQUEST_ID

_OPENMETRICS = "application/openmetrics-text"
#: Nobody can register a name below these. Docker and Podman call their host `host.*.internal`.
_PRIVATE_DOMAINS = (".localhost", ".localdomain", ".internal", ".svc", ".cluster.local")


def build_app(observer: Observer, routes: Sequence[BaseRoute] = ()) -> Starlette:
    """Build the Starlette application, with `routes` in addition to `/health`, `/metrics` and `/openapi.json`.

    `/health` answers 200 while the peer serves and 503 while it starts or leaves, with the same document: `site`,
    `state`, `members` (site to state) and `jobs` (job to state).
    """
    registries = {names: build_registry(observer, names) for names in ("", "vllm")}

    async def health(request: Request) -> Response:
        _check_host(request)
        state = observer.state()
        document = {
            "site": observer.site,
            "state": state,
            "members": dict(observer.members()),
            "jobs": dict(observer.jobs()),
        }
        return JSONResponse(document, 200 if state == "serving" else 503)

    async def metrics(request: Request) -> Response:
        _check_host(request)
        # The requested version is dropped: the library raises if it is not a number.
        wanted = _OPENMETRICS if _OPENMETRICS in request.headers.get("accept", "") else ""
        encode, content_type = choose_encoder(wanted)
        registry = registries.get(request.query_params.get("names", ""), registries[""])
        return Response(encode(registry), headers={"content-type": content_type})

    return app_of([Route("/health", health), Route("/metrics", metrics), Route("/openapi.json", describe), *routes])


def app_of(routes: Sequence[BaseRoute]) -> Starlette:
    """Build a Starlette application with these routes alone."""
    return Starlette(routes=routes, middleware=[Middleware(LoopbackCors)], exception_handlers={HTTPException: _refused})


def _check_host(request: Request) -> None:
    """Refuse a request that a web page may have made by DNS rebinding. Raises HTTPException.

    Over TLS any name will do, because a browser gets no further than a certificate that is not the page's.
    """
    if request.scope["scheme"] != "https" and _is_public_name(host := request.headers.get("host", "")):
        raise HTTPException(403, f"Host {host!r:.80} is not this machine: call localhost, also from a reverse proxy")


def _is_public_name(authority: str) -> bool:
    """Whether a stranger may own the host of `HOST[:PORT]`: it is no address, and no name of a machine or service."""
    try:
        host = urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return True
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return False
    return "." in host and not host.removesuffix(".").endswith(_PRIVATE_DOMAINS)


async def _refused(request: Request, error: Exception) -> Response:
    """Unknown paths and methods, in the format of all other errors."""
    assert isinstance(error, HTTPException)
    message = f"{request.method} {request.url.path:.200}: {error.detail}"
    document = {"message": message, "type": "invalid_request_error", "param": None, "code": None}
    return JSONResponse({"error": document}, error.status_code, {**(error.headers or {}), REQUEST_ID: id_of(request)})
