"""Runs an earlier build of this project beside the present one."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from mesh.errors import ConfigError
from mesh.version import PROTOCOL, THIS_RELEASE, Release
from mesh.wire.release import RELEASE_HEADER, release_in
from simulations.processes import MESH, POLL_S, DrillError, Fleet, SiteSpec

#: Seconds for one command of the earlier build, and for its first peer to start.
COMMAND_S: Final = 90.0

_PACKAGES: Final = ("mesh", "topology", "transport")
_PRINT_RELEASE: Final = "from mesh.version import THIS_RELEASE; print(*THIS_RELEASE, end='')"


def earlier_command(given: Path | None) -> tuple[str, ...]:
    """The command line of `mesh` in the build `given` (see `build_command`), or else in this one.

    Raises ConfigError unless that build shares a protocol with this one.
    """
    if given is None:
        return MESH
    command = build_command(given)
    if (release := _release_of(command)) is None:
        raise ConfigError(f"--earlier {given}: it has no build of Isthmus that tells its protocol")
    if not release.speaks(PROTOCOL):
        raise ConfigError(
            f"--earlier {given}: {release} shares no protocol with {THIS_RELEASE}, so there is no rolling upgrade: "
            "stop all peers, install, and start them"
        )
    return command


def build_command(build: Path) -> tuple[str, ...]:
    """The command line of `mesh` in another build. Raises ConfigError.

    `build` is a Python interpreter that has it installed, or a folder with its source, which then runs on the libraries
    of this interpreter.
    """
    # `-P`: the current folder may be the checkout, whose packages would be imported first.
    main = ("-P", *MESH[1:])
    if all((build / package / "__init__.py").is_file() for package in _PACKAGES):
        # In the environment, so that the peer's workers import the same source.
        return ("env", f"PYTHONPATH={build.absolute()}", sys.executable, *main)
    if build.is_file() and os.access(build, os.X_OK):
        # Not resolved: the interpreter of a virtual environment is a link, and finds its packages by its own path.
        return ("env", "-u", "PYTHONPATH", str(build.absolute()), *main)
    raise ConfigError(f"--earlier {build}: neither a Python interpreter nor a folder with the source of Isthmus")


def _release_of(command: Sequence[str]) -> Release | None:
    try:
        asked = [*command[:-1], _PRINT_RELEASE]
        told = subprocess.run(asked, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMMAND_S, check=True)
    except subprocess.SubprocessError:
        return None
    return release_in([(RELEASE_HEADER[0], told.stdout.decode(errors="replace"))])


class MixedFleet(Fleet):
    """A cluster that the `earlier` build creates and runs, until `upgrade` starts a site with the present one.

    The sites have identities, and do not see each other's model files, so weights travel between them.
    """

    def __init__(self, sites: Sequence[SiteSpec], earlier: Sequence[str], **options: Any) -> None:
        """`earlier` is the earlier build's command line, from `earlier_command`. `options` are those of `Fleet`."""
        super().__init__(sites, **options)
        #: The sites that run the present build.
        self.upgraded: set[str] = set()
        self._earlier = tuple(earlier)
        self._invitations: dict[str, str] = {}

    def start(self, site: str) -> None:
        """Start a site's daemon. The first site to start creates the cluster, and invites the others."""
        if self.token is not None:
            super().start(site)
            return
        self.run_earlier("cluster", "create", "drill", "--site", site, "--data-dir", str(self.data_dir(site)))
        super().start(site)
        deadline = time.monotonic() + COMMAND_S
        while self.token is None:
            self.check()
            try:
                self._invite(site)
            except DrillError as error:
                if time.monotonic() > deadline:
                    raise DrillError(f"{site}: the peer of the earlier build does not answer: {error}") from None
                time.sleep(POLL_S)

    def upgrade(self, site: str) -> None:
        """Restart a stopped site with the present build, on the same data directory."""
        self.upgraded.add(site)
        self.start(site)

    def run_earlier(self, *arguments: str) -> str:
        """The output of a `mesh` command of the earlier build. Raises DrillError if it fails."""
        environment = {**self._environment(), **({} if self.token is None else {"MESH_TOKEN": self.token})}
        what = f"`mesh {arguments[0]}` of the earlier build"
        try:
            done = subprocess.run(
                [*self._earlier, *arguments],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                env=environment,
                timeout=COMMAND_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise DrillError(f"{what} took more than {COMMAND_S:g} s") from None
        if done.returncode:
            last_line = done.stderr.strip().rpartition("\n")[2]
            raise DrillError(f"{what} ended with exit code {done.returncode}: {last_line}")
        return done.stdout

    def _invite(self, first: str) -> None:
        address = self.address(first)

        def ask(*arguments: str) -> str:
            return self.run_earlier(*arguments, "--peer", address).strip()

        others = (site for site in self.sites if site != first)
        self._invitations = {site: ask("invite", "--site", site, "--address", address) for site in others}
        self.token = ask("token", "create", "drill", "--role", "administer")

    def _entered(self, site: str) -> tuple[str, ...]:
        # Sites of one machine find each other's model files in the runtime folder: each gets its own.
        runtime = self._root / f"{site}.runtime"
        runtime.mkdir(mode=0o700, exist_ok=True)
        variables = [f"XDG_RUNTIME_DIR={runtime}"]
        if site in self._invitations:
            variables.append(f"MESH_INVITE={self._invitations.pop(site)}")
        return ("env", *variables, *(MESH if site in self.upgraded else self._earlier))
