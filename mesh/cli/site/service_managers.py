"""Installs, starts and removes a site's service with systemd or launchd. Every method raises ConfigError."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Final

from mesh.cli.frame import note
from mesh.cli.site import polkit
from mesh.cli.site.units import ServiceSpec, launchd_job, systemd_unit
from mesh.daemon.power.logind import needs_setuid
from mesh.errors import ConfigError

SYSTEM_UNITS, SYSTEM_JOBS = Path("/etc/systemd/system"), Path("/Library/LaunchDaemons")
POLKIT: Final = Path("/etc/polkit-1")
#: `systemctl restart` returns when the peer is ready, for which its unit allows 600 s.
COMMAND_S: Final = 700.0


class ServiceManager(ABC):
    """The manager of the system's services, or of the user's, for one site."""

    #: How long after `start` the peer's process may take to appear.
    begins_s = 0.0

    def __init__(self, site: str, *, is_system: bool) -> None:
        self._name = f"isthmus-{site}"
        self._is_system = is_system

    @property
    @abstractmethod
    def path(self) -> Path:
        """The service's file."""

    @abstractmethod
    def install(self, service: ServiceSpec, log: Path) -> None:
        """Make the service start by itself from now on. A manager without a journal writes to `log`."""

    @abstractmethod
    def log_place(self, log: Path) -> str:
        """Where a user reads the log of a service that was installed with `log`."""

    @abstractmethod
    def start(self) -> None:
        """Start the service from its present file."""

    @abstractmethod
    def remove(self) -> None:
        """Stop the service, and remove its file."""

    def _write(self, path: Path, text: str) -> None:
        with tempfile.NamedTemporaryFile() as file:
            file.write(os.fsencode(text))
            file.flush()
            self._run("mkdir", "-p", str(path.parent))
            self._run("install", "-m", "644", file.name, str(path))

    def _run(self, *command: str) -> None:
        command = ("sudo", *command) if self._is_system and os.geteuid() else command
        try:
            done = subprocess.run(command, capture_output=True, timeout=COMMAND_S, check=False)
        except OSError as error:
            raise ConfigError(f"{command[0]} cannot be run ({error.strerror}): use `mesh up -d` after a boot") from None
        except subprocess.TimeoutExpired:
            raise ConfigError(f"`{shlex.join(command)}` did not end within {COMMAND_S:g} s") from None
        if done.returncode:
            reason = " ".join(done.stderr.decode(errors="replace").split()) or f"exit code {done.returncode}"
            raise ConfigError(f"`{shlex.join(command)}` failed: {reason}")


class _Systemd(ServiceManager):
    @property
    def path(self) -> Path:
        own = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd/user"
        return (SYSTEM_UNITS if self._is_system else own) / f"{self._name}.service"

    def install(self, service: ServiceSpec, log: Path) -> None:
        self._systemctl("daemon-reload")  # no file is left where no systemd answers
        self._write(self.path, systemd_unit(service, is_installed=True))
        self._systemctl("enable", self.path.name)
        self._allow_sleep(service)
        if not self._is_system:
            try:
                self._run("loginctl", "enable-linger", str(os.getuid()))
            except ConfigError:
                note(f"the peer runs only while you are logged in, until `sudo loginctl enable-linger {os.getuid()}`")

    def log_place(self, log: Path) -> str:
        return f"`journalctl {'--unit' if self._is_system else '--user-unit'} {self._name}`"

    def start(self) -> None:
        self._systemctl("restart", self.path.name)

    def remove(self) -> None:
        self._systemctl("disable", "--now", self.path.name)
        self._run("rm", "-f", str(self.path))
        self._remove_rules()
        self._systemctl("daemon-reload")

    @property
    def _rule_files(self) -> tuple[Path, Path]:
        return POLKIT / f"rules.d/50-{self._name}.rules", POLKIT / f"localauthority/50-local.d/{self._name}.pkla"

    def _remove_rules(self) -> None:
        if self._is_system:
            self._run("rm", "-f", *map(str, self._rule_files))

    def _allow_sleep(self, service: ServiceSpec) -> None:
        """Let the service run its `sleep_command`, or tell the user why it cannot."""
        self._remove_rules()
        actions = polkit.actions_of(service.sleep_command)
        if os.getuid() == 0:
            return
        if needs_setuid(service.sleep_command):
            if self._is_system:
                note(
                    "this machine cannot stop itself, because sudo does not work in its service: "
                    'set sleep_command = "systemctl poweroff", and run this command again'
                )
        elif actions and not self._is_system:
            note("logind may refuse the sleep_command while you are logged out: `mesh autostart --system` allows it")
        elif actions:
            rules, pkla = self._rule_files
            self._write(rules, polkit.rule(service.account, actions))
            if (POLKIT / "localauthority").exists():
                self._write(pkla, polkit.local_authority(service.account, actions))
            note(f"{rules} lets {service.account} run the sleep_command without a password")
            if not shutil.which("pkaction"):
                note("this machine cannot stop itself until you install polkit: its package is `polkitd` or `polkit`")

    def _systemctl(self, *arguments: str) -> None:
        self._run("systemctl", "--system" if self._is_system else "--user", *arguments)


class _Launchd(ServiceManager):
    begins_s = 30.0  # launchctl does not wait for it

    @property
    def path(self) -> Path:
        return (SYSTEM_JOBS if self._is_system else Path.home() / "Library/LaunchAgents") / f"{self._name}.plist"

    @property
    def _domain(self) -> str:
        return "system" if self._is_system else f"gui/{os.getuid()}"

    def install(self, service: ServiceSpec, log: Path) -> None:
        self._run("launchctl", "enable", f"{self._domain}/{self._name}")
        self._write(self.path, launchd_job(service, self._name, log))
        if not self._is_system:
            note("macOS starts it when you log in; with --system, at boot")

    def log_place(self, log: Path) -> str:
        return str(log)

    def start(self) -> None:
        self._unload()
        self._run("launchctl", "bootstrap", self._domain, str(self.path))

    def remove(self) -> None:
        self._unload()
        self._run("rm", "-f", str(self.path))

    def _unload(self) -> None:
        with suppress(ConfigError):  # it fails for a job that is not loaded
            self._run("launchctl", "bootout", f"{self._domain}/{self._name}")


def service_manager(site: str, *, is_system: bool) -> ServiceManager:
    """The manager that this operating system has."""
    return (_Launchd if sys.platform == "darwin" else _Systemd)(site, is_system=is_system)
