"""Which model files other sites may list, load and fetch, and whose downloads get this site's `HF_TOKEN`.

Terms:

- A site's *own* files are those that it did not receive. A *copy* is what it has in its cache of weights.
- A file is *shared* or *private*. The setting `withhold` keeps either kind from all sites.
- A job's *key* is a secret that its owner sends with each `WeightsOffer`, and so only to the job's sites: those that
  compute, verify, keep a spare copy or may take over.

Rules:

1. Own files are shared if they are in `models` or `model_stores`, were published here, or are in a repository of the
   Hugging Face cache that Isthmus has downloaded. All others are private.
2. A copy is shared once it is known to be of a shared file, or of a download: from an offer, or because a site lists
   it. All others are private, also those that an earlier release has left.
3. A site lists only what is shared, and loads only that by a name or a root. Its administrators may name any own file,
   but only by its path if its last job was protected: a request for its name would load it without that protection.
4. A private file goes only to a site that has the key of a job which names it, and only until that job ends. For an own
   file that must be a job to which this site has offered it. Copies stay afterwards, so that the file need not travel
   again for its next job, but nobody sees or uses them.
5. Plans depend on who has which layers. So gossip has those of a private file too, without its name, and under a `tag`
   that only its home and the sites of its live jobs recognise.
6. A site's `HF_TOKEN` is used only for the jobs that were submitted there.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Final, Literal

import trio
from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode, encode
from mesh.daemon.jobs.ids import id_is_of

logger = logging.getLogger(__name__)

KEY_BYTES: Final = 16
#: How many jobs and copies are remembered. The oldest are forgotten, which shares nothing.
MAX_JOBS, MAX_COPIES = 1024, 4096


class _JobFiles(Struct):
    """The files that one key opens: their names, by root hash."""

    job: str
    is_submitted_here: bool = False
    offered: dict[bytes, str] = {}
    received: dict[bytes, str] = {}


class _Record(Struct):
    version: Literal[1]
    #: By key.
    jobs: dict[bytes, _JobFiles]
    #: Whether each copy is shared, by root hash.
    copies: dict[bytes, bool]
    #: The real paths of the own files whose last job was protected.
    protected: frozenset[str] = frozenset()


def tag(secret: bytes) -> bytes:
    """What gossip has in place of a private file's root hash, or of its content id until it is hashed (rule 5)."""
    return blake2b(secret, digest_size=32, person=b"private model").digest()


def is_shared_file(paths: Iterable[str], offered: Collection[str], folders: Iterable[Path]) -> bool:
    """Whether an own file, which has all these `paths`, is among the `offered` files or below `folders` (rule 1)."""
    return any(path in offered or any(map(Path(path).is_relative_to, folders)) for path in paths)


class FileSharing:
    """A site's keys of jobs, and its knowledge of which copies are shared. Both outlast a restart in `file`."""

    def __init__(self, site: str, file: Path | None = None) -> None:
        #: Returns the ids of the jobs of the mesh that have not ended.
        self.live_jobs: Callable[[], Collection[str]] = tuple
        #: Returns whether this peer is a job's owner now.
        self.owns: Callable[[str], bool] = lambda job: False
        self._site = site
        self._file = file
        self._record = _read(file)
        self._saved = encode(self._record)
        self._saving = trio.Lock()

    def is_shared_copy(self, root: bytes) -> bool:
        """Whether a copy is shared (rule 2)."""
        return self._record.copies.get(root, False)

    def is_private_copy(self, root: bytes) -> bool:
        """Whether an offer has said that a model is private, and nothing has said otherwise since."""
        return not self._record.copies.get(root, True)

    def note_copy(self, root: bytes, *, is_shared: bool) -> None:
        """Record what is known of a copy. What was shared once stays so, because any site may have it by now."""
        copies = self._record.copies
        copies[root] = copies.pop(root, False) or is_shared
        if len(copies) > MAX_COPIES:
            del copies[next(iter(copies))]

    def was_protected(self, path: str) -> bool:
        """Whether the last job of the own file with this real path was protected (rule 3)."""
        return path in self._record.protected

    def note_protection(self, last_jobs: Mapping[str, bool]) -> None:
        """Record, by the real paths of own files, whether the last job of each was protected."""
        former = self._record.protected.difference(last_jobs)
        self._record.protected = former.union(filter(last_jobs.get, last_jobs))

    def offer(self, job: str, root: bytes, name: str) -> bytes:
        """Let the sites of a job that this peer owns fetch a file. Returns the job's key."""
        key = self.key_of(job) or secrets.token_bytes(KEY_BYTES)
        files = self._files_of(job, key)
        files.offered[root] = name
        files.is_submitted_here = self.is_submitted_here(job)
        return key

    def note_offer(self, job: str, key: bytes, root: bytes, name: str) -> None:
        """Record a file of a job that this site serves, so that the job's other sites can fetch this site's copy."""
        if job and key and (files := self._files_of(job, key)).job == job:
            files.received[root] = name

    def _files_of(self, job: str, key: bytes) -> _JobFiles:
        jobs = self._record.jobs
        files = jobs.setdefault(key, _JobFiles(job))
        if len(jobs) > MAX_JOBS:
            live = self.live_jobs()
            del jobs[min(jobs, key=lambda each: each == key or jobs[each].job in live)]
        return files

    def key_of(self, job: str) -> bytes:
        """A job's key; empty if this site is none of its sites."""
        return next((key for key, files in self._record.jobs.items() if files.job == job), b"")

    def has_offer(self, job: str, root: bytes) -> bool:
        """Whether a file is known to be one of a job's."""
        return any(files.job == job and root in files.offered | files.received for files in self._record.jobs.values())

    def opens(self, key: bytes, root: bytes, *, is_copy: bool) -> bool:
        """Whether a site with this key may fetch a private file (rule 4)."""
        if (files := self._record.jobs.get(key)) is None:
            return False
        return (root in files.offered or (is_copy and root in files.received)) and files.job in self.live_jobs()

    def in_use(self) -> dict[bytes, str]:
        """The names of the files of the live jobs that this site is a site of, by root hash."""
        live = self.live_jobs() if self._record.jobs else ()
        jobs = (files for files in self._record.jobs.values() if files.job in live)
        return {root: name for files in jobs for root, name in (files.received | files.offered).items()}

    def is_submitted_here(self, job: str) -> bool:
        """Whether downloads for a job may use this site's token (rule 6). An id alone is easily forged."""
        was_owned = any(files.job == job and files.is_submitted_here for files in self._record.jobs.values())
        return was_owned or (self.owns(job) and id_is_of(job, self._site))

    def relays_with_token(self, key: bytes) -> bool:
        """Whether this site may use its token to relay blocks from the hub to a site with this key (rule 6)."""
        files = self._record.jobs.get(key)
        return files is not None and files.is_submitted_here and files.job in self.live_jobs()

    async def save(self) -> None:
        """Write the changes to disk. A failure is logged, since it only keeps files from sites after a restart."""
        async with self._saving:
            if self._file is None or (packed := encode(self._record)) == self._saved:
                return
            try:
                await trio.to_thread.run_sync(_write, self._file, packed, abandon_on_cancel=True)
                self._saved = packed
            except OSError as error:
                logger.warning("%s cannot be written: %s", self._file, error.strerror)


def _write(file: Path, packed: bytes) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(file, packed)


def _read(file: Path | None) -> _Record:
    try:
        if file is not None:
            return decode(file.read_bytes(), _Record)
    except FileNotFoundError:
        pass
    except (OSError, Malformed) as error:
        logger.warning("%s cannot be read, so copies count as private until a site lists them: %s", file, error)
    return _Record(1, {}, {})
