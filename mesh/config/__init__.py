"""A peer's configuration. In order of precedence: command line, `MESH_*` variables, a TOML file, defaults.

`mesh.config.remembered` adds what earlier starts were given.

Every value is validated before anything starts. An error says in one line which key is wrong, where its value came
from, and what to write instead. Lists in a variable are separated by spaces or `;` (a device spec contains commas).
"""

from __future__ import annotations

import difflib
import ipaddress
import logging
import os
import platform
import re
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_origin

import platformdirs
from pydantic import BaseModel, Field, ValidationError, ValidationInfo, field_serializer, field_validator
from pydantic_settings import BaseSettings, EnvSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from mesh.common.address import DEFAULT_ADDRESS, PORT, split_address, with_port
from mesh.common.atomic_file import write_atomically
from mesh.common.environment import PREFIX
from mesh.common.prefix_folder import PrefixFolder
from mesh.common.resolver import RESOLVER
from mesh.common.stored_formats import newer_format
from mesh.common.user_text import EncodingError, decode
from mesh.config.power import MAX_WOKEN, SLEEP_AFTER_S, Command, WakeMethod
from mesh.config.served_model import ServedModel, ServedModels
from mesh.config.values import (
    AUTO,
    NO_DEVICE,
    OFF,
    Aliases,
    Amounts,
    Bind,
    Delays,
    Devices,
    FilesByName,
    Http,
    Location,
    MaybePlace,
    MaybeSitePatterns,
    Name,
    Place,
    Ports,
    ProxyUrl,
    Rate,
    SitePatterns,
    Size,
    SizeOrOff,
    Table,
    Target,
    Targets,
    WakeMethods,
    Words,
    choice,
    patterns_in_file,
    port_range,
)
from mesh.devices.spec import DeviceSpec, parse_specs
from mesh.errors import ConfigError, IdentityRequired
from mesh.processes.libraries import has_pytorch, needs_pytorch
from mesh.redaction import HIDDEN, names_secret, redacted, redacted_document
from topology.snapshot import MAX_PRICE
from topology.units import parse_bytes, parse_rate

logger = logging.getLogger(__name__)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach a listener on `host`.

    A host name is loopback if all its addresses are. One that cannot be resolved is not, except "localhost".
    """
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        pass
    try:
        found = RESOLVER.resolve(host)
    except OSError:
        return host.lower() == "localhost"
    return all(ipaddress.ip_address(endpoint.address[0].partition("%")[0]).is_loopback for endpoint in found)


def default_site(hostname: str | None = None) -> str:
    """A site name from the machine's name: its first label, with invalid characters replaced."""
    label = (_machine_name() if hostname is None else hostname).partition(".")[0]
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", label).strip("-_").lower()[:63]
    return name or "site"


def _machine_name() -> str:
    """The host name. A Mac takes a new one from each network, so its first is saved and kept.

    Other machines may share a home folder, and only their host names tell them apart.
    """
    if platform.system() == "Darwin":
        saved = sites_folder() / ".hostname"
        with suppress(OSError):
            if not saved.exists():
                saved.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_atomically(saved, platform.node().encode(errors="replace"))
            return saved.read_text("utf-8", "replace")
    return platform.node()


def sites_folder() -> Path:
    """The folder that has each site's default data directory."""
    return platformdirs.user_data_path("isthmus", appauthor=False)


def _default_data_dir(values: dict[str, Any]) -> Path:
    return sites_folder() / str(values.get("site", "site"))


def _plain_options(value: object, depth: int = 0) -> object:
    """Options without their lists and deeper tables, where a scheduler's scripts and variables stand."""
    if isinstance(value, dict) and depth < 2:
        return {key: HIDDEN if names_secret(key) else _plain_options(each, depth + 1) for key, each in value.items()}
    return value if isinstance(value, str | int | float) else HIDDEN


class PeerConfig(BaseSettings):
    """A peer's settings. Use `load`, which merges the sources and checks them."""

    model_config = SettingsConfigDict(env_prefix=PREFIX, extra="forbid", frozen=True, validate_default=True)

    #: The site's name, unique in the mesh. The default is the machine's name.
    site: Name = Field(default_factory=default_site)
    #: Where gossip (UDP) and control (TCP) listen.
    listen: Bind = DEFAULT_ADDRESS
    #: The address at which other sites reach `listen`, if it differs: behind a forwarded port, or when listening on all
    #: interfaces. In that case it defaults to the address of the machine's default route.
    advertise: Target | None = None
    #: Peers to join through.
    join: Targets = ()
    #: Whether other sites can connect to this one. With "auto" a member is asked to try.
    inbound: Literal["auto", "on", "off"] = "auto"
    #: An HTTP proxy for every connection to other sites: `http://HOST:PORT` or `http://USER:PASSWORD@HOST:PORT`.
    proxy: ProxyUrl = ""
    #: The HTTP address for the dashboard, the APIs and metrics.
    http: Http = AUTO
    #: The TLS certificate and key for the HTTP port, instead of the site's own. Read again when they change.
    http_certificate: MaybePlace = None
    http_key: MaybePlace = None
    #: If above 0, an HTTP request loads on demand a model that some site has, which stops after this many idle seconds.
    keep_alive: float = Field(default=300.0, ge=0.0, le=1e6)
    #: Seconds for which a stopping peer keeps serving while jobs load their weights elsewhere. After that, they treat
    #: the site as lost and finish loading while their requests wait.
    move_s: float = Field(default=15.0, ge=0.0, le=1e6)
    #: Models that the mesh serves whenever this site is up.
    serve: ServedModels = ()
    #: Seconds for which a served model waits after a restart for its former sites, before it goes on without them.
    restart_wait_s: float = Field(default=120.0, ge=0.0, le=1e6)
    #: The range of all other TCP ports that other sites connect to, such as `7710-7799`; empty for any.
    worker_ports: Ports = ""
    #: The folder for the identity, served jobs, calibration, cached weights and prefixes, and checkpoints.
    data_dir: Place = Field(default_factory=_default_data_dir)
    #: The region, for the constraints `regions` and `survive`. Sites that state none are one region.
    region: Name = "default"
    #: Latitude and longitude, such as `52.4,4.9`, for the dashboard's map. Every member sees it; plans ignore it.
    location: Location = None
    #: Devices to use (`mesh.devices.spec`), instead of discovery; "none" for a site that only relays and coordinates.
    device: Devices = ()
    #: What an hour of this machine costs, in the currency that all sites use. A device adds its own with `price=`.
    price_per_hour: float = Field(default=0.0, ge=0.0, le=MAX_PRICE)
    #: The command with which this machine stops or suspends itself once it has been idle for `sleep_after_s`.
    sleep_command: Command = ()
    #: The idle seconds after which the site sleeps; 600 if it has a `sleep_command`. A site with an `engine` needs only
    #: this setting, and gives its nodes back.
    sleep_after_s: float | None = Field(default=None, ge=1.0, le=1e7)
    #: A command that succeeds while the owner uses the machine. The default asks the system for the last input.
    in_use_command: Command = ()
    #: Patterns of the users whose work may wake this site. Guests match only their own name, or `@guests`.
    wake_users: SitePatterns = Field(default=("*",), max_length=256)
    #: The sites that this one wakes, each with its `mac` or its `command`.
    wake: WakeMethods = Field(default={}, max_length=MAX_WOKEN)
    #: What the sites that this one wakes may cost in a day (UTC). Without it, no site with a price is woken.
    budget_per_day: float | None = Field(default=None, ge=0.0, le=1e12)
    #: A command that succeeds once this machine is about to be taken away, and may print the seconds that are left.
    notice_command: Command = ()
    #: For drills: addresses of peers that this one does not reach.
    cut: Targets = ()
    #: For drills: round-trip times in milliseconds that are added on the way to other peers, by their address.
    emulate: Delays = {}
    #: The backend of channels. "auto" is TCP, or UCX where near ends both have accelerators or RDMA and it is fast.
    transport: Literal["auto", "tcp", "ucx"] = "auto"
    #: Whether short bursts may measure the bandwidth of this site's links. False also turns `compile_kernels` off.
    probes: bool = True
    #: Whether this site sends, relays and keeps spare copies of weights. By default it does unless it has a price.
    spare_weights: bool | None = None
    #: Patterns of network interfaces, such as `wwan*`, on which this site looks for no members or better links.
    exclude_interfaces: Words = ()
    #: What to import ahead for workers. "auto" is what GGUF models need, at the start and until half an hour after
    #: the mesh's last job. True also keeps torch and transformers: 400 MB, for 7 s off their first job.
    preload: bool | Literal["auto"] = "auto"
    #: The Mbit/s that this peer may relay for sites that cannot reach each other; 0 disables relaying.
    relay_mbps: float = Field(default=1000.0, ge=0.0, le=1e6)
    #: Whether a peer that listens beyond loopback announces itself in its local networks, and looks for members there.
    mdns: bool = True
    #: Whether the router is asked to forward the TCP port of `listen`, by NAT-PMP, PCP or UPnP.
    port_mapping: bool = False
    #: Off leaves frames between this site's own shards unencrypted.
    seal: Literal["on", "off"] = "on"
    #: Sites to which frames over UCX go unencrypted, and straight from a GPU's memory, if they list this site too.
    trusted_fabric: SitePatterns = ()
    #: The folder that this site's own models must be under. If unset, they may be anywhere.
    models: MaybePlace = None
    #: Further GGUF files that this site offers where they are: those of "ollama", of "lmstudio", or below a folder.
    model_stores: Words = ()
    #: Extra short names of models, each mapped to a Hugging Face id or URL, a path, or another short name.
    aliases: Aliases = {}
    #: Patterns of models, by name or path, whose weights this site does not share.
    withhold: Words = ()
    #: Patterns of the sites that weights may be fetched from. All by default, because each block is verified against
    #: the hash that the job's owner or user gave.
    trust_weights: SitePatterns = ("*",)
    #: Patterns of the sites whose model, with its tokenizer and chat template, is accepted for a name that is unknown
    #: here. A chat template can inject text into the user's prompt, so if this is unset only an open cluster's sites
    #: are, whose jobs answer each other's requests anyway.
    trust_texts: MaybeSitePatterns = None
    #: The disk limit for weights fetched from other sites; empty for half of the free space, or more if rings need it.
    weights_cache: Size = ""
    #: The disk space for the prefix cache, or "off"; empty for a quarter of the free space, and at most 32 GiB.
    prefix_cache: SizeOrOff = ""
    #: For how many days an unused entry of the prefix cache stays.
    prefix_cache_days: float = Field(default=7.0, gt=0.0, le=1e5)
    #: The maximum rate, such as `50MB/s`, at which this site sends weights to others; empty for no limit.
    weights_rate: Rate = ""
    #: The share of each device's memory that is kept free for recovery from the loss of another site.
    reserve: float = Field(default=0.2, ge=0.0, lt=1.0)
    #: Whose functions this site runs. "trusted" are those of administrators and of the account that the peer runs
    #: under, and "on" also those of users with the role `execute`.
    tasks: Literal["off", "trusted", "on"] = "off"
    #: The folder of data that tasks may read.
    task_data: MaybePlace = None
    #: What each machine of this site has for tasks to hold, such as `fpga=1`.
    resources: Amounts = {}
    #: By resource, the device files that a task may open while it holds some of it.
    resource_files: FilesByName = {}
    #: Whose programs may train here. "trusted" are those of administrators, as the peer that owns the job says, and
    #: "on" also those of users with the role `execute`. They can do what this peer's account can.
    training: Literal["off", "trusted", "on"] = "off"
    #: Whether this site downloads a draft model or a draft head from the hub for a job that names none.
    download_drafts: bool = True
    #: The launcher of workers: this machine, or `nodes` nodes requested from a cluster's scheduler with
    #: `engine_options` (`mesh.launchers`).
    engine: Literal["local", "slurm", "kubernetes", "ray"] = "local"
    nodes: int = Field(default=1, ge=1, le=256)
    engine_options: Table = {}
    #: The libllama that workers load. The default is that of xllamacpp.
    llama_library: MaybePlace = None
    #: Whether the peer compiles llama.cpp in the background if the installed build is slow on this processor.
    compile_kernels: bool = True
    #: Whether GPUs compute without captured graphs and without FlashAttention.
    enforce_eager: bool = False
    #: Whether llama.cpp may run a machine's like GPUs in one worker (`topology.cost.gpu_groups`).
    gpu_groups: bool = True
    #: Whether the log has lines of text or of JSON.
    logs: Literal["text", "json"] = "text"

    @field_validator("*", mode="before")
    @classmethod
    def _choices_in_any_case(cls, value: object, info: ValidationInfo) -> object:
        is_choice = get_origin(cls.model_fields[str(info.field_name)].annotation) is Literal
        return choice(value) if is_choice else value

    @field_validator("advertise", mode="before")
    @classmethod
    def _port_of_listen(cls, value: object, info: ValidationInfo) -> object:
        port = split_address(info.data.get("listen", DEFAULT_ADDRESS))[1]
        return with_port(value.strip(), port or PORT) if isinstance(value, str) else value

    @field_validator("model_stores")
    @classmethod
    def _stores_are_known(cls, stores: tuple[str, ...]) -> tuple[str, ...]:
        for store in stores:
            if store not in ("ollama", "lmstudio") and not store.startswith(("/", "~/")):
                raise ValueError(f"{store!r:.80} is no store: write ollama, lmstudio or a folder's full path")
        return stores

    @field_validator("training")
    @classmethod
    def _training_has_pytorch(cls, value: str) -> str:
        if value != "off" and not has_pytorch():
            raise ValueError(needs_pytorch("training"))
        return value

    @field_serializer("proxy")
    def _without_login(self, url: str) -> str:
        """Mask the proxy URL's credentials, because the configuration is printed and included in bug reports."""
        return re.sub(r"//.*@", f"//{HIDDEN}@", url)

    @field_serializer("engine_options", when_used="json")
    def _without_scripts(self, options: dict[str, Any]) -> object:
        return _plain_options(options)

    def shown(self) -> dict[str, Any]:
        """Every value as JSON, without what may be a secret."""
        return dict(redacted_document(self.model_dump(mode="json")))

    @property
    def worker_port_range(self) -> tuple[int, int]:
        """The first and last port that workers may listen on; (0, 0) if any port will do."""
        return port_range(self.worker_ports) if self.worker_ports else (0, 0)

    @property
    def prefix_folder(self) -> PrefixFolder:
        """The folder of the prefix cache's disk tier, with its limits."""
        max_bytes = 0 if self.prefix_cache in ("", "off") else parse_bytes(self.prefix_cache)
        return PrefixFolder(str(self.data_dir.absolute() / "prefixes"), max_bytes, self.prefix_cache_days * 86400)

    @property
    def weights_cache_bytes(self) -> int:
        """The size limit of the model weights cache in bytes; 0 for the default."""
        return parse_bytes(self.weights_cache) if self.weights_cache else 0

    @property
    def weights_rate_bytes_per_s(self) -> int:
        """The maximum rate at which weights are sent to other sites; 0 for no limit."""
        return parse_rate(self.weights_rate) if self.weights_rate else 0

    @property
    def specs(self) -> tuple[DeviceSpec, ...]:
        """The parsed `--device` options, each with a device name. Empty if none are given or with `--device none`."""
        return parse_specs(self.device) if self.has_devices else ()

    @property
    def sleeps_after_s(self) -> float:
        """The idle seconds after which this site sleeps; 0 if it never does."""
        return self.sleep_after_s or (SLEEP_AFTER_S if self.sleep_command else 0.0)

    @property
    def wake_methods(self) -> dict[str, WakeMethod]:
        """The sites that this one wakes. A site that sleeps by giving its nodes back wakes itself."""
        is_own_waker = self.sleeps_after_s and not self.sleep_command
        others = {site: method for site, method in self.wake.items() if site != self.site}
        return others | ({self.site: self.wake.get(self.site, WakeMethod.model_validate({}))} if is_own_waker else {})

    @property
    def has_devices(self) -> bool:
        """Whether this site offers compute devices: False for `--device none`."""
        return self.device != NO_DEVICE

    @property
    def has_local_devices(self) -> bool:
        """Whether the site's workers run on this machine, and not on a cluster's nodes or nowhere."""
        return self.has_devices and self.engine == "local"

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Make pydantic read only the constructor's arguments.

        `load` merges the configuration sources itself, to know where each value came from.
        """
        return (init_settings,)


KEYS = tuple(PeerConfig.model_fields)
#: The newest `version` that a configuration file may declare.
FILE_FORMAT = 1
_PLACES = frozenset(key for key, field in PeerConfig.model_fields.items() if field.annotation in (Path, Path | None))


class _Environment(EnvSettingsSource):
    """A pydantic settings source that reads environment variables from a given mapping instead of `os.environ`."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        super().__init__(PeerConfig)

    def _load_env_vars(self) -> Mapping[str, str | None]:
        return {key.lower(): value for key, value in self._environ.items() if value}


def load(
    cli: Mapping[str, Any] | None = None,
    env: Mapping[str, str] | None = None,
    toml_path: Path | None = None,
    *,
    has_identity: Callable[[Path], bool] = lambda data_dir: False,
    remembered: Mapping[str, Any] | None = None,
    folder: Path | None = None,
    is_complete: bool = True,
) -> PeerConfig:
    """Merge the configuration sources and validate the result.

    In `cli`, None and empty lists mean "not given". `env` defaults to os.environ. Without `toml_path`, MESH_CONFIG may
    name the file. `has_identity` returns whether a data directory contains a site's identity. Raises ConfigError, and
    IdentityRequired if the peer would listen beyond loopback without an identity.

    `remembered` values override the file, whose relative paths start at `folder` if that is given. Unless the sources
    are complete, keys are not checked against each other.
    """
    env = os.environ if env is None else env
    origin = "--config"
    if toml_path is None and env.get("MESH_CONFIG"):
        toml_path, origin = Path(env["MESH_CONFIG"]), "MESH_CONFIG"
    origins: dict[str, str] = {}
    values: dict[str, Any] = {}
    if toml_path is not None:
        for key, value in read_file(toml_path, origin).items():
            values[key], origins[key] = _from_file(key, value, folder), f"in {toml_path}"
    for key, value in (remembered or {}).items():
        values[key], origins[key] = value, f"as remembered (an empty {PREFIX}{key.upper()} forgets it)"
    for key, value in read_variables(env).items():
        values[key], origins[key] = value, f"from {PREFIX}{key.upper()}"
    for key, value in (cli or {}).items():
        if key not in KEYS:
            raise ConfigError(f"{key}: no such option{_nearest(key)}")
        if value is not None and value not in ([], (), {}):
            values[key], origins[key] = value, f"from --{key.replace('_', '-')}"
    try:
        config = PeerConfig(**values)
    except ValidationError as error:
        raise ConfigError(_explained(error, values, origins)) from None
    if values.get("data_dir") == "":
        _warn_of_empty_folder(origins["data_dir"], config.data_dir)
    if not is_complete:
        return config
    if (config.http_certificate is None) != (config.http_key is None):
        raise ConfigError("http_certificate and http_key: give both files, or neither")
    if unknown := config.resource_files.keys() - config.resources.keys():
        raise ConfigError(f"resource_files {origins['resource_files']}: declare {min(unknown)!r} in `resources` too")
    if config.sleep_after_s and not config.sleep_command and config.engine == "local":
        raise ConfigError(
            f'sleep_after_s {origins["sleep_after_s"]}: add sleep_command = "systemctl suspend" or the like'
        )
    for site, method in config.wake.items():
        if site != config.site and not (method.mac or method.command):
            raise ConfigError(f"wake.{site} {origins['wake']}: give the site's mac, or a command that starts it")
    for key in ("listen", "http"):
        address = getattr(config, key)
        if (
            address not in (AUTO, OFF)
            and not is_loopback(split_address(address)[0])
            and not has_identity(config.data_dir)
        ):
            raise IdentityRequired(
                f"{key}={address} ({origins[key]}) is beyond loopback and this site has no identity; "
                + (_renamed(config, origins, has_identity) or "listen on 127.0.0.1, or give the site an identity first")
            )
    return config


def read_variables(env: Mapping[str, str]) -> dict[str, Any]:
    """The settings that `MESH_*` variables give, by key and not yet validated."""
    return _Environment(env)()


def _from_file(key: str, value: object, folder: Path | None) -> object:
    if key in _PLACES and folder and isinstance(value, str) and not value.startswith(("~", "$")):
        return str(folder / value) if value.strip() or key == "data_dir" else value
    return patterns_in_file(value) if key == "withhold" else value


def _renamed(config: PeerConfig, origins: Mapping[str, str], has_identity: Callable[[Path], bool]) -> str:
    """Return a hint to pass `--site` if a sibling data directory holds an identity, otherwise "".

    This happens when a machine is renamed, because the default data directory is named after the host.
    """
    if "data_dir" in origins:
        return ""
    names = []
    for folder in sorted(config.data_dir.parent.glob("*")):
        with suppress(ConfigError, OSError):
            if has_identity(folder):
                names.append(folder.name)
    if not names:
        return ""
    return (
        f"it is called {config.site}, and {config.data_dir.parent} holds the identity of {', '.join(names)}: "
        f"if that is this machine, give --site {names[0]}"
    )


def served_in(path: Path) -> tuple[ServedModel, ...]:
    """The `serve` entries of a configuration file, whatever its other settings. Raises ConfigError."""
    document = read_file(path, "the file")
    if "serve" not in document:
        raise ConfigError(f"{path} has no [[serve]] entry; for a mesh without services, write `serve = []`")
    values = {"serve": document["serve"]}
    try:
        return _Served.model_validate(values).serve
    except ValidationError as error:
        raise ConfigError(_explained(error, values, {"serve": f"in {path}"})) from None


class _Served(BaseModel):
    serve: ServedModels


def read_file(path: Path, origin: str) -> dict[str, Any]:
    """The settings in a TOML file, not yet validated. `origin` says who named the file. Raises ConfigError."""
    try:
        document = tomllib.loads(decode(path.expanduser().read_bytes()))
    except OSError as error:
        raise ConfigError(f"{origin} {path}: {error.strerror or error}; give a TOML file that can be read") from None
    except EncodingError as error:
        raise ConfigError(f"{origin} {path}: not TOML: it {error}") from None
    except ValueError as error:
        raise ConfigError(f"{origin} {path}: not TOML: {error}") from None
    version = document.pop("version", FILE_FORMAT)
    if type(version) is not int or version < 1:
        raise ConfigError(f"version in {path}: write {FILE_FORMAT}, the format of the file, or leave it out")
    if version > FILE_FORMAT:
        raise ConfigError(f"{path} {newer_format(version, FILE_FORMAT)}")
    if document.pop("learn_drafts", False):  # files of releases up to 0.6 may have it
        _warn_of_learning(path)
    for key in document:
        if key not in KEYS:
            raise ConfigError(f"{key} in {path}: no such key{_nearest(key)}")
    for site, method in wake.items() if isinstance(wake := document.get("wake"), dict) else ():
        for key in sorted(set(method).intersection(KEYS) if isinstance(method, dict) else ()):
            raise ConfigError(f"{key} in {path}: move it above [wake.{site}], or it is a key of that table")
    if isinstance(aliases := document.get("aliases"), dict):
        for name, target in aliases.items():
            if name in KEYS:
                _warn_of_alias(name, path)
            if isinstance(target, dict):
                raise ConfigError(f'alias {name} in {path}: put a name with a dot in quotes, as in "llama3.1" = ...')
    return document


@cache  # one command loads its configuration several times
def _warn_of_alias(name: str, path: Path) -> None:
    logger.warning("%s in %s: below [aliases] it is an alias; for the setting, move it above that line", name, path)


@cache
def _warn_of_learning(path: Path) -> None:
    logger.warning("learn_drafts in %s is ignored, because draft models no longer learn: delete that line", path)


@cache
def _warn_of_empty_folder(origin: str, folder: Path) -> None:
    logger.warning("data_dir %s is empty, so this site keeps its state in the working directory, %s", origin, folder)


def _nearest(key: str) -> str:
    close = difflib.get_close_matches(key.lower().replace("-", "_"), KEYS, n=1, cutoff=0.5)
    return f", did you mean {close[0]}?" if close else f"; known are {', '.join(KEYS)}"


def _explained(error: ValidationError, values: Mapping[str, Any], origins: Mapping[str, str]) -> str:
    """Format pydantic's first validation error as one line: the setting, its value, its source and the reason."""
    details = error.errors(include_url=False, include_context=False)
    first = next((detail for detail in details if str(detail["loc"][0]) in values), details[0])
    key = str(first["loc"][0])
    message = first["msg"].removeprefix("Value error, ")
    shown = ".".join(map(str, first["loc"][:3])) if key == "wake" else f"{key}={_short(values.get(key))}"
    shown = key if key in ("proxy", "engine_options") or key.endswith("_command") else shown  # they may have a password
    return f"{shown} {origins.get(key, 'by default')}: {message}"


def _short(value: object) -> str:
    text = redacted(repr(value))
    return text if len(text) <= 80 else text[:77] + "..."
