"""The training client for scripts and notebooks: submits a program and reports its progress."""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, runtime_checkable

from mesh.client.blocking import Mesh
from mesh.client.handle import Handle, watch_ended
from mesh.client.spec import constraints_document, model_name
from mesh.errors import ConfigError, DeadlineExceeded, RequestError
from mesh.protocol.job_states import ENDED
from mesh.protocol.values import JobStatus
from mesh.rpc.channel import ASK_S, CANCEL_S, PUBLISH_S
from mesh.wire.v1 import mesh_pb2 as pb
from topology.units import parse_bytes

if TYPE_CHECKING:
    from topology.constraints import Constraints

logger = logging.getLogger(__name__)

#: The maximum duration of one watch call, which is then repeated.
WATCH_S: Final = 3600.0


@runtime_checkable
class Ref(Protocol):
    """A reference to data at a site, such as `mesh.put` returns."""

    @property
    def site(self) -> str:
        """The site that stores the data."""

    @property
    def path(self) -> str:
        """The data's absolute path at its site; empty if the data is not a file or folder."""


@dataclass(frozen=True, slots=True)
class TrainingProgress:
    """The progress of a training job: `round` of `rounds` are complete."""

    round: int = 0
    rounds: int = 0
    #: The mean training loss over all tokens of the last round; None until a round is complete.
    loss: float | None = None
    #: The tokens trained on so far.
    tokens: int = 0
    #: The throughput of the last round, which took `round_s` seconds.
    tokens_per_s: float = 0.0
    round_s: float = 0.0
    #: The bytes that the sites have sent each other.
    sent_bytes: int = 0
    #: The sites that take part now.
    sites: tuple[str, ...] = ()
    #: Each site's `steps` and `tokens` in the last round.
    took_part: Mapping[str, Mapping[str, int]] | None = None
    #: The sites that the last round did not wait for.
    late: tuple[str, ...] = ()
    #: Why each other site does not take part.
    left_out: Mapping[str, str] | None = None
    #: The sites that sent invalid data.
    blamed: Mapping[str, str] | None = None
    #: With the option `noise`: each site's differential privacy epsilon so far.
    epsilon: Mapping[str, float] | None = None
    #: `[round, loss]` of the last 100 rounds.
    history: tuple[tuple[int, float], ...] = ()
    strategy: str = ""
    #: The predicted duration of the next round: at first from the sites' first steps and links, then from measured
    #: rounds.
    predicted_round_s: float = 0.0
    #: The predicted traffic of one round.
    predicted_sent_bytes: int = 0
    #: Why the `strategy` was chosen.
    why: str = ""
    #: The latest mean loss on held-out data.
    held_out_loss: float | None = None
    #: Each site's `round`, `tokens` and `loss` on held-out data.
    held_out: Mapping[str, Mapping[str, float]] | None = None
    #: `[round, loss]` on held-out data.
    held_out_history: tuple[tuple[int, float], ...] = ()
    #: Warnings about what is probably unintended.
    warnings: tuple[str, ...] = ()
    #: The devices on which each site trains.
    site_devices: Mapping[str, list[str]] | None = None
    #: With a pipeline: each stage's `site`, `device`, layers from `start` to before `end`, `dtype` and `memory_bytes`.
    stages: tuple[Mapping[str, Any], ...] = ()
    #: With a pipeline: the step after which all stages have last copied the adapters. A loss goes back no further.
    copied_step: int = 0

    @classmethod
    def of(cls, report: Mapping[str, Any]) -> TrainingProgress:
        """Read the progress in a training's status.

        Args:
            report: The `JobStatus.report` of a training. Unknown keys are ignored.

        Returns:
            The progress, with defaults for what the report lacks.
        """
        known: dict[str, Any] = {field.name: report[field.name] for field in fields(cls) if field.name in report}
        known |= {key: tuple(value) for key, value in known.items() if isinstance(value, list)}
        return cls(**known)


def train(
    program: str | Path = "",
    strategy: str = "auto",
    constraints: Mapping[str, Any] | Constraints | None = None,
    data: str | Path | Ref | Mapping[str, str | Path | Ref] = "",
    *,
    rounds: int,
    model: str | Path = "",
    memory: str = "1GiB",
    resume: str = "",
    name: str = "",
    peer: str | None = None,
    token: str | None = None,
    **options: Any,
) -> Training:
    """Train one model at several sites, each on its own data. The sites must allow training.

    Args:
        program: `FILE.py:FUNCTION`. Each site calls the function with its entry of `data`. The function returns a
            `torch.nn.Module` that computes the loss of a batch, an iterable of batches, and an optimiser. Schedulers
            and held-out batches may follow. With a `model` you need no program, or it returns the texts.
        strategy: How the sites agree on one model: "diloco", "streaming", "sparse", "data_parallel" or "pipeline".
            "auto" chooses by predictions for the measured links.
        constraints: Where the training may run, with the keys of `Constraints`.
        data: For each site that takes part, a path there or a reference from `mesh.put`. If you give one string, every
            site that the constraints allow gets it and takes part.
        rounds: How often the sites agree on one model.
        model: A language model to train, named as for `mesh.submit`. The data is then a text file, or JSON or CSV rows
            with texts or conversations. Sites without the model fetch it. With the option `lora`, a model that no site
            can hold is trained through a pipeline of sites.
        memory: What the training needs on one device. If a site's devices have less, they share it.
        resume: The id of an earlier training, from whose checkpoint this one starts.
        name: A further name for the job.
        peer: The `HOST:PORT` of the peer to submit to, as for `mesh.connect`.
        token: Your access token, as for `mesh.connect`.
        **options: `steps`, `lora`, `bits` and the other fields of `mesh.training.options.TrainingOptions`.

    Returns:
        The training's handle, at once. Call `Training.wait` to wait for the last round.

    Raises:
        RequestError: An argument is malformed, or the program cannot be read.
        NotAllowed: You may not start this training.
        PeerUnreachable: No peer answers.

    Example:
        training = mesh.train("train.py:make", data={"here": "/data/a.txt", "there": "/data/b.txt"}, rounds=5)
        print(training.wait().progress().loss)
    """
    file = ""
    function = ""
    text = b""
    if program or not model:
        file, function, text = _read_program(str(program))
    try:
        memory_bytes = parse_bytes(memory)
    except (ConfigError, ValueError) as error:
        raise RequestError(f"memory={memory!r:.80}: {error}") from None
    settings = {
        "name": Path(file or model_name(model)).name,
        "function": function,
        "model": model_name(model) if model else "",
        "data": _data_by_site(data),
        "memory_bytes": memory_bytes,
        "resume": resume,
        "options": {"strategy": strategy, "rounds": rounds, **{key: _plain(value) for key, value in options.items()}},
    }
    spec = pb.TrainSpec(
        program=text,
        asked_json=json.dumps(settings),
        constraints_json=json.dumps(constraints_document(constraints), sort_keys=True),
        name=name,
    )
    mesh = Mesh(peer, token=token)
    return Training(mesh, JobStatus.from_wire(mesh._ask("Train", mesh._identified(spec), "train")))


def _plain(option: object) -> object:
    return str(option) if isinstance(option, Path) else option


def _data_by_site(data: object) -> str | dict[str, str]:
    """Normalise `data` to one string for all sites, or to a string by site. Raises RequestError."""
    if isinstance(data, Ref):
        data = {data.site: data}
    if isinstance(data, Mapping):
        return {str(site): _data_path(entry, site) for site, entry in data.items()}
    return _data_path(data, "")


def _data_path(data: object, site: str) -> str:
    if isinstance(data, str | Path):
        return str(data)
    if not isinstance(data, Ref):
        raise RequestError(f"data is a path or a reference of mesh.put, or maps sites to such, not {data!r:.80}")
    if data.site != site:
        raise RequestError(f"the data for {site} lies at {data.site}: a site trains on its own data only")
    if not data.path:
        raise RequestError(f"the data for {site} is an object, which a restart would lose: put the path of a file")
    return data.path


def _read_program(program: str) -> tuple[str, str, bytes]:
    """Parse `FILE.py:FUNCTION` into the file name, the function name and the file's content. Raises RequestError."""
    file, _, function = program.rpartition(":")
    if not file or not function:
        raise RequestError(f"program {program!r:.200}: write FILE.py:FUNCTION")
    try:
        return file, function, Path(file).expanduser().read_bytes()
    except (OSError, RuntimeError) as error:
        raise RequestError(f"the program {file}: {getattr(error, 'strerror', None) or error}") from None


class Training(Handle):
    """The handle of a training, as `mesh.train` returns it.

    Neither dropping the handle nor Ctrl-C ends the training: `cancel` does. Each call may raise the errors that all
    calls of `mesh.Mesh` have.

    Args:
        mesh: The client that makes the handle's calls.
        status: A status of the training, such as one from `Mesh.jobs`.
    """

    def __init__(self, mesh: Mesh, status: JobStatus) -> None:
        super().__init__(status)
        #: The client that makes the handle's calls.
        self.mesh = mesh
        self._warned: set[str] = set()

    @property
    def status(self) -> str:
        """The job's state now (asks the peer): loading, ready, recovering, finished, failed or cancelled."""
        return next(iter(self.watch(ASK_S))).state

    def progress(self) -> TrainingProgress:
        """Ask how far the training is.

        Returns:
            Its round, its loss and its other figures.
        """
        return TrainingProgress.of(next(iter(self.watch(ASK_S))).report)

    def watch(self, timeout_s: float = math.inf) -> Iterator[JobStatus]:
        """Follow the training until it ends.

        Args:
            timeout_s: How long to follow it, in seconds.

        Yields:
            The current status, and then one for every change. `TrainingProgress.of` reads its `report`.

        Raises:
            DeadlineExceeded: The training has not ended after `timeout_s`.
        """
        until = time.monotonic() + timeout_s
        while self._last.state not in ENDED:
            left_s = until - time.monotonic()
            if left_s <= 0:
                raise self._timeout_error(timeout_s)
            try:
                with closing(self.mesh._watch(self._reference, min(left_s, WATCH_S))) as states:
                    for status in states:
                        self._last = status
                        self._warn(status)
                        yield status
                if self._last.state not in ENDED:
                    raise watch_ended(self.id, self.mesh.address)
            except DeadlineExceeded:
                continue
        yield self._last

    def _warn(self, status: JobStatus) -> None:
        for warning in status.report.get("warnings", ()):
            if warning not in self._warned:
                self._warned.add(warning)
                logger.warning("warning: %s", "".join(filter(str.isprintable, warning)))

    def wait(self, timeout_s: float = math.inf) -> Self:
        """Wait until all rounds are over.

        Args:
            timeout_s: The longest wait, in seconds.

        Returns:
            This handle.

        Raises:
            DeadlineExceeded: The time is over. The training goes on.
            MeshError: The training has failed or was cancelled. You get its own error.
        """
        for status in self.watch(timeout_s):
            if status.failure is not None:
                raise status.failure
        return self

    def publish(self, name: str) -> str:
        """Turn the last checkpoint into a model that you can serve with `mesh.submit(name)`.

        The trained module must be or contain a transformers model. Its LoRA adapter is merged, and is also published by
        itself as `NAME-lora`.

        Args:
            name: The model's name. It replaces an earlier model of that name. Only this peer and the site that stores
                the model know it.

        Returns:
            `root:` and the hash of the model's content, which names it at all sites.

        Raises:
            RequestError: The name cannot be used, or the training has nothing to publish.
            ModelError: No model can be made of the checkpoint.
        """
        spec = pb.PublishSpec(job=self.id, name=name)
        published = self.mesh._ask_document("Publish", spec, "publish", PUBLISH_S, anywhere=False)
        return f"root:{published['root']}"

    def cancel(self) -> None:
        """End the job. The sites keep their last checkpoint."""
        self._last = JobStatus.from_wire(self.mesh._ask("Cancel", pb.JobRef(job=self.id), "cancel", CANCEL_S))
