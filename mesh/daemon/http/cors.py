"""CORS for web pages served from this machine: the origins that `mesh.daemon.http.middleware` admits without a key."""

from __future__ import annotations

from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from mesh.daemon.http.middleware import is_here
from mesh.daemon.http.writer import REQUEST_ID

#: The paths that get CORS headers. The peer's own web page is same-origin only.
_PATHS = ("/v1/", "/api/", "/tokenize", "/detokenize", "/health", "/openapi.json")


class LoopbackCors(CORSMiddleware):
    """ASGI middleware that answers CORS preflight requests and adds CORS headers, for web pages on this machine."""

    def __init__(self, app: ASGIApp) -> None:
        super().__init__(
            app, allow_methods=("GET", "POST"), allow_headers=("*",), expose_headers=("retry-after", REQUEST_ID)
        )

    def is_allowed_origin(self, origin: str) -> bool:
        """Whether a browser's `Origin` names this machine, so that its page may call the API."""
        return is_here(origin)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        app = super().__call__ if scope.get("path", "").startswith(_PATHS) else self.app
        await app(scope, receive, send)
