"""The options with which an enrolled site last started, so that `mesh up -d` is enough the second time.

They come after every other source of the configuration. `tasks` and `task_data` are not among them: leaving out a flag
that lets others run code here has to turn that off.

A file with settings of sleep and wake is remembered too, because machines cost money while their waker lacks it.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, convert, decode_json
from mesh.common.environment import PREFIX
from mesh.common.stored_formats import newer_format
from mesh.config import keys_in_file, load
from mesh.errors import ConfigError
from mesh.identity.folders import has_site

logger = logging.getLogger(__name__)

FILE, VERSION = "options.json", 1
KEYS: Final = (
    *("site", "listen", "advertise", "join", "worker_ports", "http"),
    *("region", "location", "device", "price_per_hour"),
)
#: A file with one of these keys describes a whole site. Any other file adds settings to the remembered one.
_WHOLE_SITE: Final = frozenset({"site", "data_dir", "listen"})
_POWER: Final = frozenset({"wake", "budget_per_day", "sleep_command", "sleep_after_s", "notice_command"})


class _Versioned(Struct):
    """What every release's file has. `PeerConfig` declares the options beside it."""

    version: int


def remember(
    data_dir: Path,
    options: Mapping[str, Any],
    env: Mapping[str, str],
    in_file: Collection[str] = (),
    file: Path | None = None,
) -> None:
    """Save an enrolled site's options. If the keys `in_file` describe a whole site, only where it joins.

    Saved options that the file or `env` only overrides for this start stay.
    """
    if has_site(data_dir):
        former: dict[str, Any] = {}
        with suppress(ConfigError):  # a site that has just enrolled replaces such a file
            former = _read(data_dir)
        is_whole = not _WHOLE_SITE.isdisjoint(in_file)
        variables = {name.upper() for name, value in env.items() if value}
        overridden = {key for key in KEYS if is_whole or key in in_file or PREFIX + key.upper() in variables}
        if "listen" in overridden:
            overridden.add("advertise")  # it stays with the address that it belongs to
        if not is_whole and "listen" in options and options["listen"] != former.get("listen"):
            overridden.discard("advertise")
        kept = {key: value for key, value in former.items() if key in overridden}
        kept |= {key: options[key] for key in (("join",) if is_whole else KEYS) if options.get(key)}
        if path := file or env.get("MESH_CONFIG"):
            kept |= {"config": str(Path(path).expanduser().absolute())} if _POWER.intersection(in_file) else {}
        elif "config" in former:
            kept["config"] = former["config"]
        try:
            write_atomically(data_dir / FILE, json.dumps({"version": VERSION, **kept}, indent=2).encode())
        except OSError as error:
            logger.warning("%s cannot be written, so the next start needs its options: %s", data_dir / FILE, error)


def recalled(cli: Mapping[str, Any], env: Mapping[str, str], file: Path | None) -> dict[str, Any]:
    """The remembered options that no other source sets. The arguments are those of `load`. Raises ConfigError.

    If nothing names a site, they are those of this account's only enrolled one. A file that describes a whole site,
    or a command line with `listen`, gets only `join`.
    """
    config = load(cli, env, file, has_identity=lambda data_dir: True)
    given, options = set(config.model_fields_set), _read(config.data_dir)
    if _WHOLE_SITE & keys_in_file(env, file) or "listen" in cli:
        given.update(set(KEYS) - {"join"})
    elif not given & {"site", "data_dir"} and not has_site(config.data_dir):
        others = [each for at in config.data_dir.parent.glob("*") if (each := _read(at)).get("site") == at.name]
        options = others[0] if len(others) == 1 else {}
    if "listen" in given:
        given.add("advertise")  # it belongs to the former address
    return {key: options[key] for key in KEYS if key in options and key not in given}


def recalled_file(cli: Mapping[str, Any], env: Mapping[str, str]) -> tuple[Path | None, str]:
    """For a start without `--config`: the remembered file, or else a line on why it is left out. Raises ConfigError."""
    if env.get("MESH_CONFIG"):
        return None, ""
    data_dir = load({**recalled(cli, env, None), **cli}, env, None, has_identity=lambda data_dir: True).data_dir
    if not isinstance(path := _read(data_dir).get("config"), str):
        return None, ""
    lacks = f"this start lacks the settings of sleep and wake in {path}"
    if not os.access(path, os.R_OK):
        return None, f"{lacks}, which cannot be read: give another file with --config"
    if keys_in_file(env, Path(path)) & {*_WHOLE_SITE, "tasks", "task_data"}:
        return None, f"{lacks}: give that file with --config"
    return Path(path), ""


def _read(data_dir: Path) -> dict[str, Any]:
    path = data_dir / FILE
    try:
        if not has_site(data_dir) or not path.exists():
            return {}
    except OSError:  # opening the data directory says what is wrong with it
        return {}
    try:
        options = decode_json(path.read_bytes(), dict[str, Any])
        version = convert(options, _Versioned).version
    except (OSError, Malformed):
        raise ConfigError(f"{path} cannot be read: delete it, and give `mesh up` its options again") from None
    if version > VERSION:
        raise ConfigError(f"{path} {newer_format(version, VERSION)}")
    return options
