"""The commands for jobs: `submit`, `generate`, `ps`, `cancel`, `grant`."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer, note, print_json, printable
from mesh.cli.interrupt import INTERRUPT
from mesh.cli.models.modelfile import modelfile_options
from mesh.cli.models.on_request import named_job
from mesh.cli.models.plan import ConstraintsOption, Model, Strategy
from mesh.cli.models.timings import Timings, show_timings
from mesh.cli.models.updates import AcceptPause, Widen, note_update, note_updated
from mesh.cli.pauses import reporting_pauses
from mesh.cli.progress import Timeout, drop, load_or_drop, load_or_leave, ring_of, submitting
from mesh.errors import ConfigError, MeshError, RequestError
from mesh.protocol.job_states import ENDED, JobState
from topology.units import format_bytes

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.protocol.options import Options, Prompt
    from mesh.protocol.values import Generation, JobStatus

JobArgument = Annotated[str, typer.Argument(metavar="JOB", help="A job's id or name, or its model's name.")]

#: How long `mesh submit` waits to learn the size of a job's spare copies.
SPARES_KNOWN_S = 2.0


def submit(
    model: Model,
    *,
    strategy: Strategy = "auto",
    constraint: ConstraintsOption = None,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the weights are loaded.")] = True,
    share: Annotated[
        bool, typer.Option("--share/--no-share", help="Use a job that already serves this model, or load it again.")
    ] = True,
    users: Annotated[
        list[str] | None, typer.Option("--for", metavar="NAME", help="Only you and this user may use it; repeatable.")
    ] = None,
    name: Annotated[str, typer.Option(metavar="NAME", help="Serve it under this name, or update what has it.")] = "",
    accept_pause: AcceptPause = False,
    widen: Widen = False,
    check_index: Annotated[
        str, typer.Option(metavar="INDEX", help="Refuse if the plan is not the one that `mesh plan` showed.")
    ] = "",
    timeout_s: Timeout = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Start a job that serves a model, and print its id.

    Example: mesh submit smollm2:135m --constraint max_sites=2
    """
    from mesh.cli.constraints import parse
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        with submitting(model, kept=True):
            job = mesh.submit(
                model,
                strategy,
                parse(constraint or []),
                share=share,
                users=users or [],
                name=name,
                index=check_index,
                accept_pause=accept_pause,
                widen=widen,
            )
        if not json:
            note_resolved(model, job)
        if job.update is not None and job.update["action"] != "create":
            note_update(job.update)
        elif job.shared:
            note(f"already served as job {job.id}; --no-share begins another")
        if wait:
            load_or_leave(job, timeout_s)
            note_updated(job)
        if json:
            print_json(job.last.to_dict())
            return
        if wait and (plan := job.last.plan) is not None:
            shape = "one device at" if plan.strategy == "single" else f"{plan.strategy} over"
            note(f"{shape} {ring_of(job)}, {plan.predicted.token_ms:.1f} ms a token predicted")
        for reason in job.last.plan.why if job.last.plan and not job.shared else ():
            if reason.startswith("survive="):  # see topology.survival.reasons
                note(printable(reason))
        _note_spare_copies(job)
        print(printable(job.id), flush=True)


def _note_spare_copies(job: Job) -> None:
    """Say how much sites will copy for a job. Its owner knows that a moment after its plan."""
    status, deadline = job.last, time.monotonic() + SPARES_KNOWN_S
    with suppress(MeshError):  # the job is there, and its id has to be printed
        while not status.survival and status.plan and len(status.plan.sites) > 1 and time.monotonic() < deadline:
            time.sleep(SPARES_KNOWN_S / 20)
            status = job.refresh()
    if size := status.survival.get("spare_bytes"):
        note(
            f"sites will copy {format_bytes(size)} of spare weights in the background, for the loss of a site; "
            f"-c spare_weights=false prevents that"
        )


def generate(
    command: typer.Context,
    job: Annotated[
        str, typer.Argument(metavar="JOB", help="A job's id or name, or its model's name. With --model: the prompt.")
    ],
    prompt: Annotated[str | None, typer.Argument(metavar="PROMPT", help="The text to continue; - is stdin.")] = None,
    *,
    model: Annotated[
        str | None, typer.Option("--model", metavar="MODEL", help="Submit this model for the prompt, then cancel it.")
    ] = None,
    keep: Annotated[bool, typer.Option("--keep", help="With --model: leave the job running.")] = False,
    strategy: Strategy = "auto",
    constraint: ConstraintsOption = None,
    timeout_s: Timeout = None,
    chat: Annotated[bool, typer.Option("--chat", help="The prompt is a user's message to a chat model.")] = False,
    max_tokens: Annotated[
        int | None, typer.Option(help="Generate at most so many tokens [default: 128, and no limit with --chat].")
    ] = None,
    temperature: Annotated[float, typer.Option(help="0 is greedy.")] = 0.0,
    top_p: Annotated[float, typer.Option(help="1 is off.")] = 1.0,
    top_k: Annotated[int, typer.Option(help="0 is off.")] = 0,
    seed: Annotated[int | None, typer.Option(help="Fixes the random numbers of sampling [default: random].")] = None,
    stop: Annotated[list[str] | None, typer.Option(metavar="TEXT", help="End before this text; repeatable.")] = None,
    ignore_eos: Annotated[bool, typer.Option("--ignore-eos", help="Go on after the end-of-text token.")] = False,
    timings: Timings = False,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Continue a text, with every option of sampling. It streams to stdout; Ctrl-C cancels the request.

    Example: mesh generate smollm2:135m "The sea is" --max-tokens 16
    """
    from mesh.cli.constraints import parse
    from mesh.cli.named import protected_job, protects
    from mesh.client.blocking import Mesh
    from mesh.client.spec import model_name
    from mesh.protocol.options import generate_request

    if (model is None) == (prompt is None):
        mistake = "Missing argument 'PROMPT'" if prompt is None else "Quote a prompt that has spaces"
        raise ConfigError(f"{mistake}: give JOB and PROMPT, or --model MODEL and PROMPT (see `mesh generate --help`)")
    text = prompt_from(job if prompt is None else prompt)
    chat_or_text: Prompt = [{"role": "user", "content": text}] if chat else text
    options: Options = {
        "max_tokens": max_tokens,
        "temperature": temperature,
        "top_p": top_p,
        "top_k": top_k,
        "seed": seed,
        "stop": stop or [],
        "ignore_eos": ignore_eos,
        "timings": timings,
    }
    generate_request("", chat_or_text, options)  # report a bad prompt or option before the peer is asked
    with Mesh(peer) as mesh:
        options.update(modelfile_options(mesh, job if model is None else model, command))
        if model is None:
            with named_job(mesh, job, timeout_s) as (named, choice):
                _generate(named, chat_or_text, {**options, **choice}, json=json)
            return
        constraints = parse(constraint or [])
        wants_own = keep or strategy != "auto" or bool(constraints)
        if not protects(constraints) and (
            protected := protected_job(mesh, mesh.lookup(model_name(model)), wants_own=wants_own)
        ):
            _generate(protected, chat_or_text, options, json=json)
            return
        INTERRUPT.handle_termination()
        with submitting(model, kept=keep):
            own = mesh.submit(model, strategy, constraints, foreground=not keep)
        if keep:
            load_or_leave(own, timeout_s)
        else:
            load_or_drop(own, timeout_s)
        try:
            _generate(own, chat_or_text, options, json=json)
        finally:
            if keep:
                note(f"job {own.id} goes on; `mesh cancel {own.id}` ends it")
            else:
                drop(own)


def ps(
    *,
    ended: Annotated[bool, typer.Option("--all", "-a", help="Also jobs that have ended, and why.")] = False,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """List the jobs of the mesh.

    Which model runs where, for whom, and in which state.

    Example: mesh ps --watch
    """

    def wanted(jobs: list[JobStatus]) -> list[JobStatus]:
        return [job for job in jobs if ended or job.state not in ENDED]

    def show(jobs: list[JobStatus]) -> None:
        from mesh.cli.tables import say
        from mesh.cli.view.jobs import show_jobs

        show_jobs(wanted(jobs))
        failed = 0 if ended else sum(job.state == JobState.FAILED for job in jobs)
        if failed:
            say(f"{failed} failed: `mesh ps --all` says why")

    def document(jobs: list[JobStatus]) -> dict[str, Any]:
        return {"jobs": [job.to_dict() for job in wanted(jobs)]}

    def ask(mesh: Mesh) -> list[JobStatus]:
        return [_with_progress(mesh, job) for job in mesh.jobs()]

    answer(peer, ask, show, document, json=json, watch=watch)


def cancel(job: JobArgument, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """End a job and free its devices.

    Example: mesh cancel smollm2:135m
    """
    from mesh.cli.members.administrator import Administrator
    from mesh.cli.named import job_named
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        status = Administrator(mesh, "cancel").change(job_named(mesh, job), job, lambda found: found.cancel())
        if json:
            print_json(status.to_dict())
            return
        note(f"job {status.id} is {status.state}")


def grant(
    job: JobArgument,
    users: Annotated[list[str], typer.Argument(metavar="NAME...", help="Names in tokens, local@SITE, or @members.")],
    *,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Let other users send requests to your job.

    Example: mesh grant smollm2:135m alice bob
    """
    from mesh.cli.members.administrator import Administrator
    from mesh.cli.named import job_named
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        status = Administrator(mesh, "grant").change(job_named(mesh, job), job, lambda found: found.grant(*users))
        if json:
            print_json(status.to_dict())
            return
        note(f"job {status.id} may be used by {', '.join(status.granted)}")


def prompt_from(text: str) -> str:
    """A prompt from the command line, or standard input for "-". Raises RequestError."""
    if text != "-":
        return text
    try:
        return sys.stdin.read()
    except UnicodeDecodeError as error:
        raise RequestError(f"the prompt on standard input is not {error.encoding} at byte {error.start}") from None


def note_resolved(typed: str, job: Job) -> None:
    """If the user typed a short name, print the model that it resolved to."""
    from mesh.names.catalog import catalog
    from mesh.names.forms import split_quantisation

    if "/" not in typed and typed != job.model and not typed.startswith("."):
        note(f"{typed} is {job.model}")
    elif entry := next((each for each in catalog() if split_quantisation(typed)[0] in each.names), None):
        note(f"{typed} is a site's own model of that name, not the catalog's {entry.model}: see `mesh list`")


def note_cut(generation: Generation) -> None:
    """Print a note if a limit, and not the model, has ended the answer."""
    if full := generation.full_context:
        note(f"ended because the job's context of {full} tokens is full; submit it with a larger context for more")
    elif generation.finish_reason == "length":
        note(f"the answer was cut off after {len(generation.token_ids)} tokens; --max-tokens allows more")


def _with_progress(mesh: Mesh, job: JobStatus) -> JobStatus:
    """Return a job's status with its loading progress, fetched if necessary: gossip carries only a job's state."""
    if (
        job.state in (JobState.FETCHING, JobState.LOADING)
        and not job.total_bytes
        and not job.workload
        and job.plan_document is None
    ):
        with suppress(MeshError):
            return mesh.job(job.id).last
    return job


def _generate(job: Job, prompt: Prompt, options: Options, *, json: bool) -> None:
    began_s = time.monotonic()
    with job.stream(prompt, **options) as stream:
        if json:
            print_json({"job": job.id, **stream.result().to_dict()})
            note_cut(stream.generation)
            return
        clean = printable if sys.stdout.isatty() else str
        for chunk in reporting_pauses(job, stream):
            sys.stdout.write(clean(chunk.text))
            sys.stdout.flush()
        print(flush=True)
        note_cut(stream.generation)
        if not stream.generation.text and isinstance(prompt, str):
            note("the model has nothing to add; to have a chat model answer, give --chat")
        if options["timings"]:
            show_timings(stream.generation)
        elif sys.stderr.isatty():
            note(_summary(stream.generation, time.monotonic() - began_s))


def _summary(generation: Generation, elapsed_s: float) -> str:
    tokens = len(generation.token_ids)
    rate = generation.timings.get("decode_tokens_per_s")
    speed = f"{rate:.1f} tokens/s" if isinstance(rate, (int, float)) else f"{elapsed_s:.1f} s"
    seed = f", seed {generation.seed}" if generation.seed else ""
    return f"{tokens} tokens, {speed}, ended by {generation.finish_reason}{seed}"
