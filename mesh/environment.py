"""Refuses unknown `MESH_*` environment variables, which are usually typing mistakes."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping

from mesh.errors import ConfigError

PREFIX = "MESH_"
#: Variables of commands, then the keys of a peer's configuration (`mesh.config`, which takes long to import).
KNOWN = tuple(
    PREFIX + key.upper()
    for key in (
        *("peer", "token", "invite", "config", "account_secret"),
        *("site", "listen", "advertise", "join", "http", "worker_ports", "data_dir", "region", "device", "cut"),
        *("http_certificate", "http_key", "keep_alive", "move_s", "location"),
        *("emulate", "transport", "probes", "preload", "relay_mbps", "seal", "models", "withhold", "weights_cache"),
        *("trust_weights", "trust_texts", "tasks", "task_data", "training", "learn_drafts"),
        *("engine", "nodes", "engine_options"),
        *("weights_rate", "reserve", "llama_library", "enforce_eager", "logs"),
    )
)
#: Variables that Kubernetes sets in every pod beside a service called "mesh".
_KUBERNETES = re.compile(r"MESH_(SERVICE_(HOST|PORT)|PORT)(_.*)?")


def refuse_unknown(env: Mapping[str, str]) -> None:
    """Raise ConfigError for an unknown variable with our prefix, and name the nearest known one."""
    for variable in sorted(env):
        name = variable.upper()
        if name.startswith(PREFIX) and name not in KNOWN and not _KUBERNETES.fullmatch(name):
            raise ConfigError(f"{variable} in the environment: no such variable{_nearest(name)}")


def _nearest(name: str) -> str:
    # Compare without the prefix, which makes all names similar.
    known = [key.removeprefix(PREFIX) for key in KNOWN]
    close = difflib.get_close_matches(name.removeprefix(PREFIX), known, n=1, cutoff=0.5)
    return f", did you mean {PREFIX}{close[0]}?" if close else f"; known are {', '.join(KNOWN)}"
