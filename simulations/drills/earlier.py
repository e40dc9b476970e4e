"""Runs an earlier release of this project beside the present one."""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from mesh.client.admin import Admin
from mesh.errors import ConfigError, MeshError
from mesh.processes.libraries import has_pytorch, needs_pytorch
from simulations.processes import MESH, POLL_S, DrillError, Fleet, SiteSpec

#: The commit of the release before this one.
PREVIOUS_RELEASE: Final = "954f4ff7"
#: Seconds for one command of the earlier release, and for its first peer to start.
COMMAND_S: Final = 90.0

_CHECKOUT: Final = Path(__file__).parents[2]
_PACKAGES: Final = ("mesh", "topology", "transport")
#: `-P`: the current folder may be the checkout, whose packages would be imported first.
_MAIN: Final = ("-P", *MESH[1:])


@contextlib.contextmanager
def earlier_command(given: Path | None) -> Iterator[tuple[str, ...]]:
    """The command line of `mesh` in an earlier release. Raises ConfigError where there is none.

    `given` is a Python interpreter that has the release installed, or a folder with its source, which then runs on the
    libraries of this interpreter. Without it the source of `PREVIOUS_RELEASE` comes from the checkout's history.
    """
    if not (has_pytorch() or (given and given.is_file())):
        raise ConfigError(needs_pytorch("the earlier release"))
    if given is None:
        with tempfile.TemporaryDirectory(prefix="isthmus-earlier-") as folder:
            _export(Path(folder))
            yield _from_source(Path(folder))
    elif all((given / package / "__init__.py").is_file() for package in _PACKAGES):
        yield _from_source(given)
    elif given.is_file() and os.access(given, os.X_OK):
        # Not resolved: the interpreter of a virtual environment is a link, and finds its packages by its own path.
        yield ("env", "-u", "PYTHONPATH", str(given.absolute()), *_MAIN)
    else:
        raise ConfigError(f"--earlier {given}: neither a Python interpreter nor a folder with the source of a release")


def _from_source(folder: Path) -> tuple[str, ...]:
    # In the environment, so that the peer's workers import the same source.
    return ("env", f"PYTHONPATH={folder.absolute()}", sys.executable, *_MAIN)


def _export(folder: Path) -> None:
    command = ["git", "-C", str(_CHECKOUT), "archive", "--format=zip", PREVIOUS_RELEASE, *_PACKAGES]
    try:
        archive = subprocess.run(command, capture_output=True, check=True, timeout=COMMAND_S).stdout
    except OSError, subprocess.SubprocessError:
        raise ConfigError(
            f"--earlier is needed: {_CHECKOUT} is no git checkout with the commit {PREVIOUS_RELEASE}; name a Python "
            "interpreter that has the earlier release installed, or a folder with its source"
        ) from None
    with zipfile.ZipFile(io.BytesIO(archive)) as files:
        files.extractall(folder)


class MixedFleet(Fleet):
    """A cluster that the `earlier` release creates and runs, until `upgrade` starts a site with the present one.

    The sites have identities, and do not see each other's model files, so weights travel between them.
    """

    def __init__(self, sites: Sequence[SiteSpec], earlier: Sequence[str], **options: Any) -> None:
        """`earlier` is the earlier release's command line, from `earlier_command`. `options` are those of `Fleet`."""
        super().__init__(sites, **options)
        #: The sites that run the present release.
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
            except MeshError as error:
                if time.monotonic() > deadline:
                    raise DrillError(f"{site}: the peer of the earlier release does not answer: {error}") from None
                time.sleep(POLL_S)

    def upgrade(self, site: str) -> None:
        """Restart a stopped site with the present release, on the same data directory."""
        self.upgraded.add(site)
        self.start(site)

    def run_earlier(self, *arguments: str) -> str:
        """The output of a `mesh` command of the earlier release. Raises DrillError if it fails."""
        environment = {**self._environment(), **({} if self.token is None else {"MESH_TOKEN": self.token})}
        what = f"`mesh {arguments[0]}` of the earlier release"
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
        with Admin(address) as admin:
            self._invitations = {site: admin.invite(site, 3600, [address]) for site in self.sites if site != first}
            self.token = admin.create_token("drill", "administer", 86400)

    def _entered(self, site: str) -> tuple[str, ...]:
        # Sites of one machine find each other's model files in the runtime folder: each gets its own.
        runtime = self._root / f"{site}.runtime"
        runtime.mkdir(mode=0o700, exist_ok=True)
        variables = [f"XDG_RUNTIME_DIR={runtime}"]
        if site in self._invitations:
            variables.append(f"MESH_INVITE={self._invitations.pop(site)}")
        return ("env", *variables, *(MESH if site in self.upgraded else self._earlier))
