"""A request's id, and its line in the log. Nothing that a client sends can end a line, a field or a header. Pure."""

from __future__ import annotations

import json
import re
import secrets
from typing import Final
from urllib.parse import quote

from mesh.daemon.accounting.record import RequestRecord

#: The most characters of an id, and of any other value in a line.
MAX_CHARACTERS: Final = 128
_IN_IDS: Final = "!#$%&'()*+,/:;<=>?@[]^`{|}"
_BARE: Final = re.compile(r"[\w.,:/@+-]+", re.ASCII)


def request_id(given: str) -> str:
    """The id of a request: a new one, or the one `given`, cut short and with unsafe characters percent-encoded."""
    return quote(given[:MAX_CHARACTERS], _IN_IDS)[:MAX_CHARACTERS] or secrets.token_hex(12)


def log_line(record: RequestRecord) -> str:
    """Describe a request that has ended as `key=value` pairs. An error's message is left out: it may quote a prompt."""
    outcome, cause = record.outcome
    names = {
        "id": record.id,
        "outcome": outcome,
        "cause": cause,
        "user": record.user,
        "model": record.model,
        "job": record.job,
        "ring": ",".join(record.rings),
        "completion": record.completion,
    }
    queue_s, prefill_s, decode_s = record.phases
    return (
        f"request {' '.join(f'{key}={_quoted(value)}' for key, value in names.items())} "
        f"prompt_tokens={record.prompt_tokens} tokens={record.tokens} "
        f"queue_s={queue_s:.3f} prefill_s={prefill_s:.3f} decode_s={decode_s:.3f}"
    )


def _quoted(value: str) -> str:
    # Escapes take room too, and a line that is too long would lose its last fields.
    value = value.encode("ascii", "backslashreplace")[:MAX_CHARACTERS].decode()
    return value if _BARE.fullmatch(value) else json.dumps(value) if value else "-"
