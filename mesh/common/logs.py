"""Logging for a peer's processes: one printable line per message, as text or JSON, even with untrusted names in it.

What looks like a secret is taken out of every message and traceback.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from datetime import UTC, datetime
from functools import cache
from typing import Any

from mesh.errors import MAX_CHARACTERS, RequestError, one_line
from mesh.redaction import redacted, secrets_in

#: Environment variables that each of the peer's processes reads: see `logs` and `site` in `mesh.config`.
STYLE, SITE = "MESH_LOGS", "MESH_SITE"
LEVELS = ("debug", "info", "warning", "error")
#: The logger that has one line for each request.
REQUEST_LOG = "mesh.requests"
_RELAYED = "for the log: "
#: A request's name is `JOB.ID`, or its id alone.
_JOB = re.compile(r"\b(?:job|request) ([0-9a-f]{12})\b")
_REQUEST = re.compile(r"^request (?:[\w-]+\.)?([\w-]+)")
_EPOCH = re.compile(r"\bepoch ([0-9]{1,18})\b")


class OneLine(logging.Formatter):
    """A log formatter that escapes characters that could control a terminal or fake a message. Tracebacks keep their
    lines.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format the record and its traceback without secrets."""
        return _without_secrets(super().format(record))

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Format the record as one printable line of at most `MAX_CHARACTERS`."""
        return one_line(super().formatMessage(record))[:MAX_CHARACTERS]


class JsonLine(logging.Formatter):
    """A log formatter that writes each record as a JSON object on one line, with the fields of `document`."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one line of JSON."""
        return json.dumps(document(record))


def document(record: logging.LogRecord) -> dict[str, Any]:
    """Convert a log record to a dict: time, level, site, module, text, and any job, epoch and request in the text.

    A record with the attribute `about` states those itself, because a client has chosen parts of its text.
    """
    text = _without_secrets(one_line(record.getMessage())[: 2 * MAX_CHARACTERS])[:MAX_CHARACTERS]
    found: dict[str, Any] = {
        "at": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
        "level": record.levelname.lower(),
        "site": os.environ.get(SITE, ""),
        "from": record.name,
        "text": text,
    }
    if about := getattr(record, "about", None):
        found |= {key: _without_secrets(value) for key, value in about.items()}
    else:
        found |= _named_in(text)
    if record.exc_info:
        found["trace"] = _without_secrets(logging.Formatter().formatException(record.exc_info))
    return found


def _named_in(text: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if job := _JOB.search(text):
        found["job"] = job[1]
    if epoch := _EPOCH.search(text):
        found["epoch"] = int(epoch[1])
    if request := _REQUEST.search(text):
        found["request"] = request[1]
    return found


def _without_secrets(text: str) -> str:
    return redacted(text, _own_secrets())


@cache
def _own_secrets() -> list[str]:
    return secrets_in(os.environ)


def set_level(name: str) -> None:
    """Set the log level to one of `LEVELS`. Raises RequestError.

    It applies only to Isthmus's own modules, because libraries' debug output would drown the rest.
    """
    if name not in LEVELS:
        raise RequestError(f"{name!r:.80} is no level of a log: it is one of {', '.join(LEVELS)}")
    for package in ("mesh", "transport", "topology"):
        logging.getLogger(package).setLevel(name.upper())


def log_to_stderr() -> None:
    """Set up logging to stderr, with time and module, as text or as JSON according to `MESH_LOGS`."""
    handler = logging.StreamHandler(sys.stderr)
    plain = OneLine("%(asctime)s %(name)s %(message)s")
    handler.setFormatter(JsonLine() if os.environ.get(STYLE) == "json" else plain)
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def log_for_parent() -> None:
    """In a child process, write our modules' warnings to stderr with a prefix that `relay_warnings` looks for."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(f"{_RELAYED}%(message)s"))
    handler.setLevel(logging.WARNING)
    logging.getLogger("mesh").addHandler(handler)


def relay_warnings(logger: logging.Logger, stderr: bytes) -> None:
    """Log each distinct warning that a child wrote through `log_for_parent`. The rest of its stderr is ignored."""
    for line in dict.fromkeys(stderr.decode("utf-8", "replace").splitlines()):
        if line.startswith(_RELAYED):
            logger.warning("%s", line.removeprefix(_RELAYED))
