"""What a site remembers from one start to the next. A start changes the settings that it names, and keeps the others.

`options.json` in the data directory has the flags and `MESH_*` variables that were given, and the path of the file.
The newest word counts: a remembered value overrides the file until that is given again, or edited at this key. An empty
value forgets a setting. Only `LETS_CODE_RUN` is not kept, because leaving such a flag out has to turn it off.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import convert
from mesh.common.environment import PREFIX
from mesh.common.stored_formats import newer_format
from mesh.config import KEYS, PeerConfig, default_site, load, read_file, read_variables, sites_folder
from mesh.errors import ConfigError
from mesh.identity.folders import has_identity, has_site

logger = logging.getLogger(__name__)

FILE, VERSION = "options.json", 1
#: Beside the default data directories: a link to each one that lies elsewhere.
LINKS: Final = ".elsewhere"
LETS_CODE_RUN: Final = ("tasks", "task_data", "training")
#: These say which site starts, so they cannot be forgotten.
_NAMING: Final = ("site", "data_dir")
#: Relative paths in these values are resolved only when they are used, in the peer's working directory.
_WITH_PATHS: Final = frozenset(
    {"serve", "aliases", "wake", "engine_options", "sleep_command", "in_use_command", "notice_command"}
)


class _Header(Struct):
    """What the stored file has beside the options, which `PeerConfig` declares."""

    version: int
    #: The configuration file.
    config: str = ""
    #: The working directory in which relative paths were given.
    folder: str = ""
    #: For each option that the configuration file sets too, a digest of the file's value that it overrides.
    overrides: dict[str, str] = {}


@dataclass(frozen=True)
class Start:
    """The sources of one start's configuration, which `recall` collects."""

    flags: Mapping[str, Any]
    env: Mapping[str, str]
    #: The remembered options that still count.
    recalled: Mapping[str, Any]
    file: Path | None
    is_file_recalled: bool
    in_file: Mapping[str, Any]
    #: The earlier working directory at which relative paths start, if any.
    folder: Path | None

    def config(self, has_identity: Callable[[Path], bool] = has_identity) -> PeerConfig:
        """The merged and validated configuration. Raises ConfigError and IdentityRequired."""
        return load(
            self.flags, self.env, self.file, has_identity=has_identity, remembered=self.recalled, folder=self.folder
        )

    def restore_folder(self, config: PeerConfig) -> None:
        """Change to the earlier working directory, if `config` has values that may name a path relative to it."""
        if self.folder is not None and _WITH_PATHS & config.model_fields_set:
            with suppress(OSError):  # what lay in a folder that is gone is missed when it is used
                os.chdir(self.folder)

    def code_allowed_by_file(self, config: PeerConfig) -> dict[str, str]:
        """The settings of a recalled file that let others run code here."""
        given = {*self.flags, *read_variables(self.env)}
        modes = {"tasks": config.tasks, "training": config.training} if self.is_file_recalled else {}
        return {key: mode for key, mode in modes.items() if mode != "off" and key not in given}

    def keep(self, config: PeerConfig) -> None:
        """Save this start's settings for the next. `config` is what they gave."""
        given = {**self.recalled, **read_variables(self.env), **self.flags}
        if has_site(config.data_dir) or "site" in config.model_fields_set:
            given["site"] = config.site
        options = {key: value for key, value in with_full_paths(given, config).items() if key not in LETS_CODE_RUN}
        header: dict[str, Any] = {}
        if self.file is not None:
            header["config"] = str(self.file)
            header["overrides"] = {key: _digest(self.in_file[key]) for key in options if key in self.in_file}
        if self.file is not None or _WITH_PATHS & options.keys():
            header["folder"] = str(self.folder or Path.cwd())
        remember(config.data_dir, options, header)
        if config.data_dir != sites_folder() / config.site:
            _link(config.data_dir)


def recall(
    flags: Mapping[str, Any], env: Mapping[str, str], file: str | Path | None = None, *, enrols: bool = False
) -> Start:
    """Add what the site remembers to the flags, variables and `--config` of a start. Raises ConfigError.

    A start that `enrols` and names no site means the one that is named after the machine. Under a new name it takes
    that site's settings along.
    """
    blank = {name.lower().removeprefix(PREFIX.lower()) for name in env if _is_ours(name) and not env[name]}
    emptied = {key for key, value in flags.items() if value in ("", [""]) and key not in (*_NAMING, *LETS_CODE_RUN)}
    flags = {key: value for key, value in flags.items() if value is not None and key not in emptied}
    named = env.get("MESH_CONFIG") if file is None else file
    env = {name: value for name, value in env.items() if name != "MESH_CONFIG"}
    path = Path(named) if named else None
    in_file = read_file(path, "MESH_CONFIG" if file is None else "--config") if path else {}
    path = path and path.expanduser().absolute()
    given = load(flags, env, path, has_identity=lambda _: True, is_complete=False)
    data_dir = _data_dir(given, enrols=enrols)
    header, options = _read(data_dir)
    if enrols and "data_dir" not in given.model_fields_set and not os.path.lexists(data_dir / FILE):
        header, options = _settings_before_joining()
    is_file_recalled = named is None and bool(header.config)
    if is_file_recalled:
        path = Path(header.config)
        try:
            in_file = read_file(path, "the remembered --config")
        except ConfigError as error:
            raise ConfigError(f'{error}; `mesh up --config ""` goes on without its settings') from None
    edited = {key for key in in_file if header.overrides.get(key) != _digest(in_file[key])}
    replaced = given.model_fields_set | edited | emptied | blank.difference(_NAMING)
    if "data_dir" in options or data_dir != sites_folder() / options.get("site", given.site):
        options["data_dir"] = str(data_dir)  # also if it was moved
    if enrols:
        replaced.add("join")  # the members of its former cluster
    listen = {**in_file, **read_variables(env), **flags}.get("listen")
    if "listen" in replaced and "listen" in options and listen != options["listen"]:
        replaced.add("advertise")  # it belongs to the former address
    keeps_folder = header.folder and (is_file_recalled or not (path or _WITH_PATHS & given.model_fields_set))
    recalled = {key: value for key, value in options.items() if key not in replaced}
    return Start(flags, env, recalled, path, is_file_recalled, in_file, Path(header.folder) if keeps_folder else None)


def locate(flags: Mapping[str, Any], env: Mapping[str, str], *, enrols: bool = False) -> tuple[str, Path]:
    """The site that `mesh up` would start and its data directory, without its remembered file. Raises ConfigError."""
    given = load(flags, env, has_identity=lambda _: True, is_complete=False)
    data_dir = _data_dir(given, enrols=enrols)
    return given.site if "site" in given.model_fields_set else _read(data_dir)[1].get("site", given.site), data_dir


def with_full_paths(options: Mapping[str, Any], config: PeerConfig) -> dict[str, Any]:
    """The `options` from which `config` was made, with paths that mean the same in every working directory."""
    paths = {key: str(path) for key, path in config if isinstance(path, Path)}
    return {key: paths.get(key, value) if value else value for key, value in options.items()}


def remember(data_dir: Path, options: Mapping[str, Any], header: Mapping[str, Any]) -> None:
    """Write a site's `options`, and the fields of `_Header` in `header`."""
    try:
        write_atomically(data_dir / FILE, json.dumps({"version": VERSION, **options, **header}, indent=2).encode())
    except OSError as error:
        logger.warning("%s cannot be written, so the next start needs its options: %s", data_dir / FILE, error)


def _is_ours(variable: str) -> bool:
    return variable.upper().startswith(PREFIX)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode(errors="replace")).hexdigest()[:16]


def _data_dir(given: PeerConfig, *, enrols: bool = False) -> Path:
    """The data directory that a start means. Members of a cluster come before other sites.

    Without a name it is that of the site named after the machine, or else of this account's only site.
    """
    usual, is_named = given.data_dir, enrols or "site" in given.model_fields_set
    if "data_dir" in given.model_fields_set or _is_member(usual) or (is_named and os.path.lexists(usual / FILE)):
        return usual
    here = {at: at.name for at in sites_folder().glob("*") if not is_named and _read(at)[1].get("site") == at.name}
    here |= {usual: given.site} if os.path.lexists(usual / FILE) else {}
    linked = (link.resolve() for link in (sites_folder() / LINKS).glob("*") if os.path.lexists(link / FILE))
    sites = here | {at: _read(at)[1].get("site") or default_site() for at in linked}
    for folders in (list(filter(_is_member, here)), list(filter(_is_member, sites)), list(sites)):
        alike = [at for at in folders if sites[at] == given.site]
        if len(meant := alike if alike or is_named else folders) == 1:
            return meant[0]
    return usual


def _settings_before_joining() -> tuple[_Header, dict[str, Any]]:
    """What the site named after the machine remembers, unless it is a member, without its names and addresses."""
    former = sites_folder() / default_site()
    header, options = (_Header(VERSION), {}) if _is_member(former) else _read(former)
    return header, {key: options[key] for key in options.keys() - {*_NAMING, "listen", "advertise"}}


def _is_member(data_dir: Path) -> bool:
    with suppress(OSError):  # opening the data directory says what is wrong with it
        return has_site(data_dir)
    return False


def _link(data_dir: Path) -> None:
    """Let a start without `--data-dir` find this directory, and forget those that were deleted."""
    links = sites_folder() / LINKS
    with suppress(OSError):  # a service may have no home, and then names its data directory at every start
        links.mkdir(mode=0o700, parents=True, exist_ok=True)
        for link in links.iterdir():
            if not link.exists():
                link.unlink(missing_ok=True)
        (links / _digest(str(data_dir.resolve()))).symlink_to(data_dir.resolve())


def _read(data_dir: Path) -> tuple[_Header, dict[str, Any]]:
    """A site's stored header and options. Raises ConfigError."""
    path = data_dir / FILE
    if not os.path.lexists(path):
        return _Header(VERSION), {}
    try:
        stored = json.loads(path.read_bytes())
        if isinstance(stored, dict) and type(version := stored.get("version")) is int and version > VERSION:
            raise ConfigError(f"{path} {newer_format(version, VERSION)}")
        header = convert(stored, _Header)
        convert(stored.get("site", ""), str)
    except OSError, ValueError, RecursionError:
        raise ConfigError(f"{path} cannot be read: delete it, and give `mesh up` its options again") from None
    return header, {key: value for key, value in stored.items() if key in KEYS and key not in LETS_CODE_RUN}
