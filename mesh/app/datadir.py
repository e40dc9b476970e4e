"""A peer's data directory: locked by one peer at a time, with the state that survives a restart.

The lock is the kernel's (`flock`), so it ends with the process, however that ends. The lock file stays and means
nothing; its content, the process id, counts only while the lock is held.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import stat
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Annotated

import msgspec

from mesh.common.atomic_file import write_atomically
from mesh.common.peer_lock import LOCK_FILE
from mesh.common.stored_formats import check_folder, mark_folder, newer_format
from mesh.daemon.host.activity import KeptTimes
from mesh.daemon.jobs.protected import ProtectedJob
from mesh.errors import ConfigError, DataDirInUse, MachineNotReady
from mesh.gossip.membership.absent import KnownSite
from mesh.gossip.membership.known_file import MAGIC, BadSnapshot, NewerKnownPeers, decode, encode
from topology.network.eligible import SiteLabels

logger = logging.getLogger(__name__)

INCARNATION_FILE = "incarnation"
KNOWN_FILE = "known_peers"
#: By site, the Unix time since which it is offline. It is only shown, so a damaged file is ignored.
OFFLINE_FILE = "offline_since.json"
LABELS_FILE = "site_labels.json"
USUAL_TIMES_FILE = "usual_times.json"
PROTECTED_FILE = "protected_jobs.json"
#: An empty file that exists while the site is paused.
PAUSED_FILE = "paused"
#: The subfolders that are restricted to their owner (mode 0700), whoever created them.
PRIVATE = ("identity", "authority", "texts", "weights", "models", "drafts", "served", "prefixes")
_LARGEST_INCARNATION = 2**63 - 1
_UnixTime = Annotated[int, msgspec.Meta(ge=0, le=1 << 36)]


class DataDir:
    """An open data directory. A context manager: entering locks it, leaving unlocks it.

    `now` gives the wall clock in seconds; it is used only where the incarnation file is damaged.
    Entering raises DataDirInUse where another peer holds it, ConfigError where it cannot be made or written, or has a
    later format.
    """

    def __init__(self, path: Path, *, now: Callable[[], float] = time.time) -> None:
        self.path = path
        self._now = now
        self._lock: int | None = None

    def __enter__(self) -> DataDir:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            check_folder(self.path)
            self._shut()
            descriptor = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise self._refused(error) from None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            mark_folder(self.path)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            process = f"the peer with process id {holder}" if holder.isdigit() else "another peer"
            raise DataDirInUse(
                f"data directory {self.path} is in use by {process}; stop that one or give another with --data-dir"
            ) from None
        except OSError as error:
            os.close(descriptor)
            raise self._refused(error) from None
        self._lock = descriptor
        return self

    def _shut(self) -> None:
        """Restrict permissions, so that other accounts can change nothing here and read nothing private.

        The directory itself stays readable, because it may hold other files. Raises ConfigError, OSError.
        """
        mode = stat.S_IMODE(self.path.stat().st_mode)
        if mode & 0o022 and not mode & stat.S_ISVTX:
            try:
                self.path.chmod(mode & ~0o022)
            except OSError:
                raise ConfigError(
                    f"data directory {self.path}: others can write to it (mode {mode:04o}), and it is not this "
                    f"account's to change: give a folder of its own, such as {self.path / 'peer'}"
                ) from None
            logger.warning("others could write to %s (mode %04o); they cannot any more", self.path, mode)
        for name in PRIVATE:
            folder = self.path / name
            if folder.is_dir() and (inner := stat.S_IMODE(folder.stat().st_mode)) & 0o077:
                folder.chmod(0o700)
                if mode & 0o011:  # else nobody could get that far
                    logger.warning("others could read %s until now (mode %04o); they cannot any more", folder, inner)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def next_incarnation(self) -> int:
        """Save and return an incarnation number larger than any that this directory returned or recorded before.

        The first is 1. If the file is damaged, the wall clock in seconds is used, which exceeds any count of restarts.
        Raises ConfigError if the number cannot be saved.
        """
        number = self._read() + 1
        self._keep(number)
        return number

    def record_incarnation(self, number: int) -> None:
        """Save an incarnation used while running (SWIM raises it to refute a suspicion). Never lowers it."""
        if self._read() < number <= _LARGEST_INCARNATION:
            self._keep(number)

    def known_peers(self, cluster: str) -> list[KnownSite]:
        """The members that this peer saved last; none if the file is missing, damaged or of another mesh.

        Raises ConfigError for a file of a later format, which the next save would destroy.
        """
        try:
            return decode(cluster, (self.path / KNOWN_FILE).read_bytes())
        except FileNotFoundError:
            return []
        except NewerKnownPeers as error:
            raise ConfigError(f"{self.path / KNOWN_FILE} {newer_format(error.found, MAGIC[-1])}") from None
        except (OSError, BadSnapshot) as error:
            logger.warning("%s/%s is ignored: %s", self.path, KNOWN_FILE, error)
            return []

    def keep_known_peers(self, cluster: str, known: Iterable[KnownSite]) -> None:
        """Save the known members. If the disk is full, that is only logged."""
        try:
            write_atomically(self.path / KNOWN_FILE, encode(cluster, known))
        except OSError as error:
            logger.warning("%s", self._refused(error))

    def offline_since(self) -> dict[str, int]:
        """Since when each site was offline when this peer last saved that, in Unix time."""
        return self._read_by_name(OFFLINE_FILE, dict[str, _UnixTime])

    def keep_offline_since(self, since: Mapping[str, int]) -> None:
        """Save since when each site is offline. If the disk is full, that is only logged."""
        self._keep_by_name(OFFLINE_FILE, since)

    def site_labels(self) -> dict[str, SiteLabels]:
        """The region and the vendors of each site when this peer last saved them."""
        return self._read_by_name(LABELS_FILE, dict[str, SiteLabels])

    def keep_site_labels(self, labels: Mapping[str, SiteLabels]) -> None:
        """Save the region and the vendors of each site. If the disk is full, that is only logged."""
        self._keep_by_name(LABELS_FILE, labels)

    def usual_times(self) -> dict[str, KeptTimes]:
        """How long each device's steps usually took when this peer last saved that."""
        return self._read_by_name(USUAL_TIMES_FILE, dict[str, KeptTimes])

    def keep_usual_times(self, times: Mapping[str, KeptTimes]) -> None:
        """Save how long each device's steps usually take. If the disk is full, that is only logged."""
        self._keep_by_name(USUAL_TIMES_FILE, times)

    def protected_jobs(self) -> dict[str, ProtectedJob]:
        """The other sites' protected jobs when this peer last saved them, by id."""
        return self._read_by_name(PROTECTED_FILE, dict[str, ProtectedJob])

    def keep_protected_jobs(self, jobs: Mapping[str, ProtectedJob]) -> None:
        """Save the other sites' protected jobs. If the disk is full, that is only logged."""
        self._keep_by_name(PROTECTED_FILE, jobs)

    def _read_by_name[T](self, file: str, kind: type[dict[str, T]]) -> dict[str, T]:
        try:
            return msgspec.json.decode((self.path / file).read_bytes(), type=kind)
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, msgspec.DecodeError) as error:
            logger.warning("%s/%s is ignored: %s", self.path, file, error)
            return {}

    def _keep_by_name(self, file: str, values: Mapping[str, object]) -> None:
        try:
            if values:
                write_atomically(self.path / file, msgspec.json.encode(values))
            else:
                (self.path / file).unlink(missing_ok=True)
        except OSError as error:
            logger.warning("%s", self._refused(error))

    @property
    def is_paused(self) -> bool:
        """Whether `mesh pause` holds for this site."""
        return (self.path / PAUSED_FILE).exists()

    def keep_paused(self, paused: bool) -> None:
        """Save whether the site is paused. Raises ConfigError."""
        try:
            if paused:
                write_atomically(self.path / PAUSED_FILE, b"")
            else:
                (self.path / PAUSED_FILE).unlink(missing_ok=True)
        except OSError as error:
            raise self._refused(error) from None

    def _read(self) -> int:
        try:
            text = (self.path / INCARNATION_FILE).read_bytes().strip()
        except FileNotFoundError:
            return 0
        except OSError as error:
            raise self._refused(error) from None
        if text.isdigit() and len(text) < 20 and int(text) < _LARGEST_INCARNATION:
            return int(text)
        logger.warning("%s is damaged; the clock takes its place", self.path / INCARNATION_FILE)
        return int(self._now())

    def _keep(self, number: int) -> None:
        try:
            write_atomically(self.path / INCARNATION_FILE, f"{number}\n".encode())
        except OSError as error:
            raise self._refused(error) from None

    def _refused(self, error: OSError) -> ConfigError:
        """Turn a file system error into a one-line ConfigError with advice."""
        where = f"data directory {self.path}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return MachineNotReady(f"{where}: no space left; free some, or give another with --data-dir")
        if error.errno in (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS):
            return ConfigError(f"{where}: its file system has no file locks; give a local one with --data-dir")
        reason = error.strerror or str(error)
        return ConfigError(f"{where}: cannot be used ({reason}); give another with --data-dir")
