"""Reads the bodies of the dashboard's requests that change something, which only the dashboard itself may send."""

from __future__ import annotations

import json
from typing import Any, Final
from urllib.parse import urlsplit

from mesh.daemon.http.errors import BodyTooLarge
from mesh.daemon.http.middleware import AuthenticatedRequest
from mesh.errors import NotAllowed, RequestError

#: A body holds one name at most, and is parsed in the daemon's own loop.
MAX_BODY_BYTES: Final = 8192


def check_origin(call: AuthenticatedRequest) -> None:
    """Raise NotAllowed if a browser sends the request for a page of another origin, even one of this machine.

    `Sec-Fetch-Site` stays right behind a proxy that rewrites `Host`. Browsers omit it over plain HTTP to other hosts.
    """
    headers = call.request.headers
    if (site := headers.get("sec-fetch-site")) is not None:
        is_own = site == "same-origin"
    else:
        try:
            is_own = "origin" not in headers or urlsplit(headers["origin"]).netloc == headers.get("host")
        except ValueError:
            is_own = False
    if not is_own:
        raise NotAllowed("only this peer's own dashboard may ask for this")


def read_body(call: AuthenticatedRequest) -> Any:
    """Parse the JSON body; None if it is malformed. Raises RequestError, NotAllowed."""
    # A browser sends this type to another origin only after a CORS preflight, which these routes never grant.
    if call.request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        raise RequestError("send the body as application/json")
    check_origin(call)
    if len(call.body) > MAX_BODY_BYTES:
        raise BodyTooLarge(f"the body has {len(call.body)} bytes: the most is {MAX_BODY_BYTES}")
    try:
        return json.loads(call.body)
    except ValueError, RecursionError:
        return None
