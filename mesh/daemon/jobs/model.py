"""Inspects a job's model in a subprocess, so that the daemon never imports torch."""

from __future__ import annotations

import logging
import subprocess
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import trio
from msgspec import Struct

from mesh.common.fair_limiter import FairLimiter
from mesh.errors import DeadlineExceeded, MeshError, ModelError, PeerBusy
from mesh.names.entries import ModelFile
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.forms import without_snapshots
from mesh.processes.forking import RunProcess, run_process
from mesh.processes.interpreter import python_module
from mesh.processes.libraries import EXIT_NEEDS_PYTORCH, NO_PYTORCH
from mesh.processes.replies import NoReply, reply_of
from mesh.weights.locate import shown
from topology.model import ModelSpec

logger = logging.getLogger(__name__)

#: An inspection ends once it has not computed for the first time, as when a hub or a disk does not answer, and after
#: the second in any case. Importing transformers takes ten seconds from a cold disk, and minutes on a small board.
INSPECT_IDLE_S, INSPECT_DEADLINE_S = 120.0, 1200.0
#: The maximum number of concurrent inspections, because each imports transformers (400 MiB), and how long others queue.
#: One user gets at most one fewer, so that one user's slow models do not block everybody else.
MAX_INSPECTORS, INSPECT_QUEUE_S = 3, 300.0


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """The result of inspecting a model: its shape, tokenizer folder, end-of-sequence ids, and local path."""

    spec: ModelSpec
    tokenizer: Path
    eos: frozenset[int]
    #: The path that local workers open. For a GGUF file this is a cache folder with the model's settings beside the
    #: file, so that no worker has to import transformers to read them.
    path: str = ""
    #: Identifies the files as they are now. All sites that serve a job of the model have the same content.
    content: str = ""
    #: The model's draft model.
    draft: ModelInfo | None = None
    #: The name by which the draft model was requested.
    named: str = ""
    #: The folder of the model's outline (`mesh.models.remote.outline`) if its weights are still at the hub. Then no
    #: worker opens `path`.
    outline: str = ""
    #: Of a GGUF file at this site: see `mesh.names.fingerprint`.
    fingerprint: Fingerprint = UNKNOWN
    #: Whether this site's `withhold` keeps the weights from other sites.
    is_withheld: bool = False
    #: Whether it is one of this site's private files: see `mesh.daemon.host.weights.sharing`.
    is_private: bool = False
    #: Whether the weights can be fetched from Hugging Face.
    is_at_hub: bool = False
    #: Whether their repository there is gated or private, or may be.
    is_gated: bool = False
    #: The model's own file or folder, if its fingerprint is known.
    file: ModelFile | None = None
    #: The further files that it runs with, except its draft model's: see rule 7 of `mesh.names.rules`.
    companions: tuple[ModelFile, ...] = ()

    def accompanied_by(self, *others: ModelInfo | None) -> ModelInfo:
        """The model with the files of `others` among its companions."""
        files = (other.file for other in others if other is not None and other.file is not None)
        return replace(self, companions=(*self.companions, *files))

    @property
    def contents(self) -> tuple[str, ...]:
        """Its `content`, and that of each of its adapters."""
        return self.content, *(adapter.content for adapter in self.spec.adapters)

    @property
    def all_companions(self) -> tuple[ModelFile, ...]:
        """Its `companions`, and the file of its draft model."""
        return self.accompanied_by(self.draft).companions


class JobModel(Protocol):
    """A job's model: the name that was submitted, and an identifier of its files (empty until they are inspected)."""

    model: str
    content: str


class Inspector(Protocol):
    """A callable that reads a model's files and returns its `ModelInfo`.

    Injected, so that tests need neither files nor a subprocess.
    """

    async def __call__(self, model: str) -> ModelInfo:
        """Read the model's files and return its `ModelInfo`. Raises ModelError with one line on what is wrong."""
        ...


class SubprocessInspector:
    """Inspects a model's files in a subprocess, `python -m mesh.worker.inspect`, which prints one JSON line."""

    def __init__(self, cache: Path, run_process: RunProcess = run_process) -> None:
        self._cache = cache
        self._run_process = run_process
        self._capacity = FairLimiter(MAX_INSPECTORS)

    async def __call__(self, model: str) -> ModelInfo:
        """Inspect `model`; raises ModelError, or DeadlineExceeded if it stalls or exceeds `INSPECT_DEADLINE_S`."""
        # After "--" a name that begins like an option is still a name.
        arguments = ("--cache", str(self._cache), "--", model)
        with trio.move_on_after(INSPECT_QUEUE_S) as queue:
            caller = await self._capacity.acquire()
        if queue.cancelled_caught:
            raise PeerBusy(f"reading the model {model!r} has waited for others for {INSPECT_QUEUE_S:.0f} s: try again")
        run = partial(self._run_process, idle_s=INSPECT_IDLE_S)
        try:
            with trio.fail_after(INSPECT_DEADLINE_S) as scope:
                # GGUF models, cached results and most refusals need not wait seconds for torch and transformers.
                done = await run(python_module("mesh.worker.inspect", NO_PYTORCH, *arguments))
                if done.returncode == EXIT_NEEDS_PYTORCH:
                    done = await run(python_module("mesh.worker.inspect", *arguments))
        except trio.TooSlowError:
            how = f"stood still for {INSPECT_IDLE_S:.0f} s: check that its disk or Hugging Face answers"
            if scope.cancel_called:
                how = f"took more than {INSPECT_DEADLINE_S:.0f} s: submit it again, as the first time takes longest"
            raise DeadlineExceeded(f"reading the model {model!r} {how}") from None
        finally:
            self._capacity.release(caller)
        return _parse(model, done)


class _Inspected(Struct):
    """The reply of `mesh.worker.inspect`. For its fields see `ModelInfo`."""

    spec: dict[str, Any]
    tokenizer: str
    path: str
    eos: frozenset[int]
    content: str = ""
    outline: str = ""
    warning: str = ""


def _parse(model: str, done: subprocess.CompletedProcess[bytes]) -> ModelInfo:
    try:
        found = reply_of(done, _Inspected)
    except NoReply as error:
        raise ModelError(f"the model {model!r} could not be read: the process that read its files {error}") from None
    except MeshError as error:
        raise type(error)(without_snapshots(str(error))) from None
    if found.warning:
        logger.warning("%s", found.warning)
    spec = ModelSpec.from_dict(found.spec)
    if spec.name == Path(found.path).name:  # which in the hub's cache is a commit's hash
        spec = replace(spec, name=shown(found.path))
    return ModelInfo(spec, Path(found.tokenizer), found.eos, found.path, content=found.content, outline=found.outline)
