"""The page's own files, from the package. They hold no secrets, so everybody who reaches the port may load them."""

from __future__ import annotations

from hashlib import sha256
from importlib.resources import files

from starlette.exceptions import HTTPException
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".json": "application/json",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
#: The browser runs and loads nothing but these files, sends nothing to another host, and refuses to read any text as
#: markup. No other site may show the page in a frame.
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS = {
    "content-security-policy": _POLICY,
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cache-control": "no-cache",  # the browser revalidates its copy by the ETag
}


class StaticFiles:
    """Serves the web page's static files from memory. They are small, and read once."""

    def __init__(self) -> None:
        self._files: dict[str, tuple[bytes, dict[str, str]]] = {}
        root = files("mesh.daemon.dashboard") / "static"
        for folder, prefix in ((root, ""), (root / "vendor", "vendor/")):
            for each in folder.iterdir():
                kind = _TYPES.get(f".{each.name.rpartition('.')[2]}")
                if each.is_file() and kind is not None:
                    content = each.read_bytes()
                    tag = f'W/"{sha256(content).hexdigest()[:16]}"'  # weak: it holds for the compressed file too
                    self._files[prefix + each.name] = content, {"content-type": kind, "etag": tag, **_HEADERS}

    async def serve(self, request: Request) -> ASGIApp:
        """One file: the path's parameter `name`, or the page itself. Compressed if the browser accepts that."""
        name = request.path_params.get("name", "index.html")
        if name not in self._files:
            raise HTTPException(404, "Not Found")
        content, headers = self._files[name]
        if request.headers.get("if-none-match") == headers["etag"]:
            return Response(status_code=304, headers=headers)
        return GZipMiddleware(Response(content, headers=headers), compresslevel=6)
