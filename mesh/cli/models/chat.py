"""The chat commands: `run` loads a model if necessary, and `serve` serves one to tools."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.frame import Debug, Peer, note, printable
from mesh.cli.interrupt import INTERRUPT
from mesh.cli.models.chat_hold import ChatHold
from mesh.cli.models.jobs import note_cut, note_resolved, prompt_from
from mesh.cli.models.modelfile import modelfile_options
from mesh.cli.models.plan import ConstraintsOption, Model, Strategy
from mesh.cli.models.timings import Timings, show_timings
from mesh.cli.pauses import reporting_pauses
from mesh.cli.progress import KEEP_ALIVE_S, Timeout, drop, load_or_drop, load_or_leave, ring_of, submitting
from mesh.errors import NO_CHAT_TEMPLATE, DeadlineExceeded, MeshError, ModelError, PlanError, RequestError
from mesh.names.forms import is_path, last_part, repository_of
from mesh.protocol.job_states import ENDED, JobState

if TYPE_CHECKING:
    from types import FrameType

    from mesh.client.blocking import Job, Mesh, Stream
    from mesh.client.job_names import Lookup
    from mesh.protocol.options import Prompt
    from mesh.protocol.values import JobStatus

#: The timeout of one watch call on a served job; the watch is then restarted.
WATCH_S = 3600.0
#: The keep-alive of a protected job that is to be unloaded at once. With none at all it would end.
UNLOAD_S = 0.001

Message = Annotated[
    str | None, typer.Argument(metavar="MESSAGE", help="Answer this and end; - is stdin [default: a conversation].")
]
System = Annotated[str, typer.Option(metavar="TEXT", help="What the model is told first, such as who it is.")]
MaxTokens = Annotated[
    int | None, typer.Option(metavar="N", min=1, help="The longest answer, in tokens [default: no limit].")
]
Temperature = Annotated[float, typer.Option(help="0 is greedy: always the likeliest token.")]


class Thinking(StrEnum):
    """The values of `--think`, as in ollama."""

    TRUE, FALSE, LOW, MEDIUM, HIGH = "true", "false", "low", "medium", "high"


Think = Annotated[
    Thinking | None,
    typer.Option(
        metavar="[=HOW]",
        case_sensitive=False,
        help="Reason first: --think, --think=false, or low, medium or high [default: as the model likes].",
    ),
]


def thinking(think: Thinking | None) -> bool | str | None:
    """Convert `--think` to the client's option `think`."""
    return think and {Thinking.TRUE: True, Thinking.FALSE: False}.get(think, str(think))


def run(
    command: typer.Context,
    model: Model,
    message: Message = None,
    *,
    system: System = "",
    max_tokens: MaxTokens = None,
    temperature: Temperature = 0.0,
    think: Think = None,
    timings: Timings = False,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the model loaded until `mesh cancel`.")] = False,
    keep_alive: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, max=1e6, help="How long it stays loaded without requests.")
    ] = KEEP_ALIVE_S,
    strategy: Strategy = "auto",
    constraint: ConstraintsOption = None,
    timeout_s: Timeout = None,
    peer: Peer = None,
    debug: Debug = False,
) -> None:
    """Chat with a model, and load it first if it is not served yet.

    It stays loaded for a while, so that the next run answers at once. `mesh cancel` unloads it. MODEL may also be the
    name of a model that is served, or one that `mesh serve --name` gave. The path of an image in a message attaches
    that image.

    Example: mesh run smollm2:135m "Why is the sky blue?"
    """
    from mesh.cli.site.background import ensure_peer

    question, address = _single_message(message), ensure_peer(peer)  # before the imports: see `ensure_peer`
    from mesh.cli.constraints import parse
    from mesh.cli.named import job_with_adapter, protected_job, protects
    from mesh.client.blocking import Mesh
    from mesh.client.spec import model_name

    with Mesh(address) as mesh:
        INTERRUPT.handle_termination()
        options = {"max_tokens": max_tokens, "temperature": temperature, "timings": timings, "think": thinking(think)}
        constraints = parse(constraint or [])
        reuses = strategy == "auto" and not keep
        options |= modelfile_options(mesh, model_name(model), command)
        lookup = mesh.lookup(model_name(model))
        if lookup.tie and not constraints:
            raise ModelError(lookup.tie)
        named = None if constraints else _named(mesh, model, lookup)
        growing = _growing(mesh, lookup, constraints) if reuses else None
        is_protected = protects(constraints)
        if not (named or is_protected):
            wants_held = keep and lookup.protected is not None and _is_on_demand(mesh, lookup.protected)
            only_grows = growing is not None and lookup.protected is not None and growing.id == lookup.protected.id
            wants_own = strategy != "auto" or wants_held or (bool(constraints) and not only_grows)
            named = protected_job(mesh, lookup, wants_own=wants_own)
        if growing:
            options["num_ctx"] = constraints.pop("context")
        elif reuses and not (named or constraints):
            named = _serving(mesh, model, lookup)
        # An on-demand job of this peer is left to a submission, which holds it during the chat.
        if growing and not (growing.last.keep_alive_s and growing.last.owner == mesh.status()["site"]):
            named = named or growing
        if named:
            note(f"{model} is job {named.id} of {named.last.owner}")
            _talk(named, question, system, options)
            return
        if reuses and not constraints and (adapted := job_with_adapter(mesh, lookup)):
            job, choice = adapted
            note(f"{model} is an adapter of job {job.id} of {job.last.owner}")
            _talk(job, question, system, {**options, **choice})
            return
        note_unfit_build(mesh)
        try:
            with submitting(model, kept=keep):
                job = mesh.submit(model, strategy, constraints, foreground=not keep)
        except (PlanError, ModelError) as error:
            # A mistyped path must not fall back to a job whose model has the same base name.
            is_mistake = isinstance(error, ModelError) and is_path(model_name(model))
            served = None if constraints or is_mistake else _served(mesh, model)
            if served is not None:
                served.tokenize("?")  # a refusal must not follow a note that the job answers
                why = (
                    "there is no room to load" if isinstance(error, PlanError) else "this site lacks the files to load"
                )
                note(f"{why} {model} again: job {served.id} of {served.last.owner} answers")
                _talk(served, question, system, options)
                return
            if not (model := _accepted_instead(error)):
                raise
            with submitting(model, kept=keep):
                job = mesh.submit(model, strategy, constraints, foreground=not keep)
        note_resolved(model, job)
        if keep:
            load_or_leave(job, timeout_s)
            _talk(job, question, system, options)
            note(f"job {job.id} continues; `mesh cancel {job.id}` ends it")
            return

        def loaded(job: Job) -> Job:
            load_or_drop(job, timeout_s, keep_alive or KEEP_ALIVE_S)
            return job

        hold = ChatHold(
            loaded(job),
            acquire=lambda: loaded(mesh.submit(model, strategy, constraints, foreground=True)),
            release=lambda job: drop(job, keep_alive or (UNLOAD_S if is_protected else 0.0)),
        )
        try:
            _talk(job, question, system, options, hold if keep_alive else None)
        finally:
            hold.release()


def serve(
    model: Model,
    *,
    name: Annotated[str, typer.Option(metavar="ALIAS", help="Another name for it, for tools that insist on one.")] = "",
    strategy: Strategy = "auto",
    constraint: ConstraintsOption = None,
    timeout_s: Timeout = None,
    peer: Peer = None,
    debug: Debug = False,
) -> None:
    """Serve a model to tools that speak OpenAI's API, until Ctrl-C.

    `mesh submit` serves it in the background.

    Example: mesh serve smollm2:135m --name gpt-4o
    """
    from mesh.cli.constraints import parse
    from mesh.cli.site.background import ensure_peer
    from mesh.client.blocking import Mesh

    with Mesh(ensure_peer(peer)) as mesh:
        INTERRUPT.handle_termination()
        note_unfit_build(mesh)
        with submitting(model, kept=False):
            job = mesh.submit(model, strategy, parse(constraint or []), name=name, foreground=True)
        note_resolved(model, job)
        load_or_drop(job, timeout_s)
        try:
            api = mesh.status().get("http")
            called = name or last_part(job.model)
            print(printable(f"{called} is served by {ring_of(job)}, as job {job.id}"))
            print(f"point tools at {api}/v1" if api else "this peer has no HTTP port: ask another one of the mesh")
            print("ready", flush=True)
            for state in _changes(job):
                print(printable(state), flush=True)
        finally:
            drop(job)


def note_unfit_build(mesh: Mesh) -> None:
    """Say if the peer's llama.cpp does not reach a GPU there or is slow on its CPU, and what to do about it."""
    from mesh.devices.notices import LLAMA_CPP

    status = mesh.status()
    for device in status.get("devices") or ():
        for what, found, advice in device.get("notices", ()):
            if what == LLAMA_CPP:
                note(f"{what} at {status['site']}: {found}; {advice or 'run `mesh kernels`'}")


def _accepted_instead(error: MeshError) -> str:
    """Offer the quantised file that an error names, on a terminal. Returns its name if the user agrees, else ""."""
    from mesh.names.quantised import suggested

    if not (name := suggested(error)) or not (sys.stdin.isatty() and sys.stderr.isatty()):
        return ""
    note(str(error))
    print(f"download and run {name}? [y/N] ", end="", file=sys.stderr, flush=True)
    return name if sys.stdin.readline().strip().lower() in ("y", "yes") else ""


def _named(mesh: Mesh, model: str, lookup: Lookup) -> Job | None:
    """The job whose id or given name is `model`. A file or folder of that name takes precedence."""
    from mesh.client.blocking import Job
    from mesh.client.spec import model_name
    from mesh.names.rules import is_among

    jobs = (job for job in lookup.called if job.state not in ENDED)
    return next((Job(mesh, job) for job in jobs if is_among(model_name(model), (job.id, *job.names))), None)


def _is_on_demand(mesh: Mesh, job: JobStatus) -> bool:
    """Whether no submission holds a job, which only its owner tells."""
    from mesh.client.blocking import Job

    return bool(Job(mesh, job).refresh().keep_alive_s)


def _serving(mesh: Mesh, model: str, lookup: Lookup) -> Job | None:
    """A running job that serves the short name `model`, and that this user may use.

    One with an idle timeout is left to a submission, which holds it, unless that would copy another site's own file.
    """
    from mesh.client.blocking import Job
    from mesh.client.spec import model_name

    if "/" in model_name(model) or not lookup.serving:
        return None
    here = mesh.status()["site"]
    # A submission joins a job that this peer is loading, and shows its progress. Another peer's it would duplicate.
    jobs = [job for job in lookup.serving if job.state in (JobState.READY, JobState.RECOVERING) or job.owner != here]
    for job in filter(_may_use, (Job(mesh, each) for each in jobs)):
        with suppress(MeshError):
            if not job.refresh().keep_alive_s or (not repository_of(job.model) and job.last.owner != here):
                return job
    return None


def _growing(mesh: Mesh, lookup: Lookup, constraints: dict[str, Any]) -> Job | None:
    """A job of the name whose context follows this user's requests, if the constraints only ask for a longer context.

    A submission would start a second copy of another peer's job, because peers forward no submissions.
    """
    from mesh.client.blocking import Job

    context = constraints.get("context")
    if lookup.tie or len(constraints) > 1 or not isinstance(context, int):
        return None
    for job in (Job(mesh, each) for each in lookup.serving):
        with suppress(MeshError):
            plan = job.last.plan if job.refresh().context_may_grow else None
            if plan and plan.elastic and plan.elastic.context <= context <= plan.model.context and _may_use(job):
                return job
    return None


def _may_use(job: Job) -> bool:
    """Whether the job's owner, who alone knows all its grants, takes this user's requests."""
    try:
        job.tokenize("?")
    except MeshError:
        return False
    return True


def _served(mesh: Mesh, model: str) -> Job | None:
    """Find a live job that serves `model`, whichever peer owns it.

    Submitting the model would not find it, because a submission only reuses jobs that its own peer owns.
    """
    from mesh.client.blocking import Job
    from mesh.client.spec import model_name

    lookup = mesh.lookup(model_name(model))
    return Job(mesh, lookup.serving[0]) if lookup.serving and not lookup.tie else None


def _changes(job: Job) -> Iterator[str]:
    """Yield each new state of a served job until the job ends, then raise its error."""
    from mesh.client.handle import watch_ended

    last = job.last
    while True:
        try:
            for status in job.watch(WATCH_S):
                if status.failure is not None:
                    raise status.failure
                if status.state != last.state:
                    yield status.state
                last = status
        except DeadlineExceeded:
            continue  # no update within `WATCH_S`: watch again
        raise watch_ended(job.id, job.mesh.address)


def _single_message(message: str | None) -> str | None:
    """Read the single message to answer from the command line or a pipe; None means an interactive chat."""
    if message is None and not sys.stdin.isatty():
        message = "-"
    if message is None:
        return None
    text = prompt_from(message)
    if not text.strip():
        raise RequestError("there is no message: give it as MESSAGE, or on standard input")
    return text


def _talk(
    job: Job, message: str | None, system: str, options: dict[str, Any], hold: ChatHold[Job] | None = None
) -> None:
    history: list[dict[str, Any]] = [{"role": "system", "content": system}] if system else []
    if message is not None:
        _answer(job, [*history, _user_message(job, message)], options)
        return
    INTERRUPT.hand_over()  # Ctrl-C ends an answer here, not the command
    from mesh.cli.models.chat_input import typed_messages  # prompt_toolkit takes a tenth of a second to import

    note(f"chat with {job.model}\n/help lists the commands, /bye or Ctrl-D ends")
    typing = typed_messages(history, options)
    for typed in typing if hold is None else hold.waiting_for(typing):
        job = job if hold is None else hold.job()
        messages = [*history, _user_message(job, typed)]
        try:
            text = _answer(job, messages, options)
        except RequestError as error:
            note(f"error: {error}; /clear begins anew")
            continue
        history[:] = [*messages, {"role": "assistant", "content": text}]


def _user_message(job: Job, text: str) -> dict[str, Any]:
    """Build the message for a typed text. A model that reads images gets those whose paths are in the text."""
    from mesh.cli.models.chat_images import parts_of

    parts = parts_of(text)
    images = [part["image"] for part in parts if part["type"] == "image"]
    plan = job.refresh().plan if images else None
    sees = plan is not None and plan.model.vision_elements > 0
    for image in images:
        note(f"added the image {image}" if sees else f"{job.model} reads only text, so it does not see {image}")
    return {"role": "user", "content": parts if sees else text}


def _answer(job: Job, messages: list[dict[str, Any]], options: dict[str, Any]) -> str:
    """Stream the model's reply, and return its answer without the reasoning. Without a chat template, the model
    continues the last message.
    """
    try:
        return _stream(job, messages, options)
    except RequestError as error:
        if error.reason != NO_CHAT_TEMPLATE:
            raise
    note(f"{job.model} has no chat template, so it continues your text; `mesh generate` does that with more options")
    return _stream(job, messages[-1]["content"], {**options, "think": None})


def _stream(job: Job, prompt: Prompt, options: dict[str, Any]) -> str:
    from mesh.cli.models.chat_output import ReplyPrinter

    printer = ReplyPrinter(raw=isinstance(prompt, str))
    with job.stream(prompt, **options) as stream, _stoppable(stream):
        for chunk in reporting_pauses(job, stream):
            printer.add(chunk.text, stream.reasoning_end)
        printer.finish()
    note_cut(stream.generation)
    if options["timings"]:
        show_timings(stream.generation)
    return printer.answer


@contextmanager
def _stoppable(stream: Stream) -> Iterator[None]:
    """Make Ctrl-C stop only the reply `stream` within the `with` block, instead of raising KeyboardInterrupt.

    Does nothing if another SIGINT handler is installed, such as the one that exits the command.
    """
    former = signal.getsignal(signal.SIGINT)
    if former is not signal.default_int_handler or threading.current_thread() is not threading.main_thread():
        yield
        return

    def stop(number: int, frame: FrameType | None) -> None:
        # In a thread of its own: the signal may have come while the stream holds its lock.
        threading.Thread(target=stream.close, name="mesh-stop", daemon=True).start()

    signal.signal(signal.SIGINT, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, former)
