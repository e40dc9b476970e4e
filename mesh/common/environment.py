"""Finds unknown `MESH_*` environment variables: typing mistakes, or those of another program."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping

PREFIX = "MESH_"
#: The variables of commands, then the keys of a peer's configuration (repeated, as `mesh.config` is slow to import).
KNOWN = tuple(
    PREFIX + key.upper()
    for key in (
        *("peer", "token", "invite", "config", "account_secret"),
        *("site", "listen", "advertise", "join", "http", "worker_ports", "data_dir", "region", "device", "cut"),
        *("http_certificate", "http_key", "keep_alive", "move_s", "location", "serve", "restart_wait_s"),
        *("emulate", "transport", "probes", "preload", "relay_mbps", "seal", "models", "withhold", "weights_cache"),
        *("prefix_cache", "prefix_cache_days", "spare_weights"),
        *("trust_weights", "trust_texts", "aliases", "tasks", "task_data", "training"),
        *("resources", "resource_files"),
        *("engine", "nodes", "engine_options", "mdns", "port_mapping", "trusted_fabric", "ucx_dir"),
        *("weights_rate", "reserve", "llama_library", "compile_kernels", "enforce_eager", "gpu_groups", "logs"),
        *("inbound", "proxy", "download_drafts", "model_stores", "exclude_interfaces", "price_per_hour"),
        *("sleep_command", "sleep_after_s", "in_use_command", "wake_users", "wake", "budget_per_day", "notice_command"),
    )
)
#: The variables that hold a secret, or may have a login or a key in their value.
WITH_SECRETS = tuple(
    PREFIX + key.upper()
    for key in (
        *("token", "invite", "account_secret", "proxy", "engine_options"),
        *("wake", "sleep_command", "in_use_command", "notice_command"),
    )
)
#: Variables that Kubernetes sets in every pod beside a service called "mesh".
_KUBERNETES = re.compile(r"MESH_(SERVICE_(HOST|PORT)|PORT)(_.*)?")


def unknown_variables(env: Mapping[str, str]) -> list[str]:
    """A warning for each unknown variable with our prefix, which names the nearest known one."""
    return [
        f"{variable} in the environment is ignored: no such variable{_nearest(name)}"
        for variable in sorted(env)
        if (name := variable.upper()).startswith(PREFIX) and name not in KNOWN and not _KUBERNETES.fullmatch(name)
    ]


def _nearest(name: str) -> str:
    # Compare without the prefix, which makes all names similar.
    known = [key.removeprefix(PREFIX) for key in KNOWN]
    close = difflib.get_close_matches(name.removeprefix(PREFIX), known, n=1, cutoff=0.6)
    return f", did you mean {PREFIX}{close[0]}?" if close else ""
