"""`mesh demo`: three sites, one real model over all three, one of them killed in mid-sentence.

It is like the drill `kill-stage`, but shows the answer as it comes. Only the distance is simulated: three daemons run
on loopback, each with a device too small for the model, and add the round trips between three cloud regions
themselves. The tokens are compared with a run of the whole model in one process, or where llama.cpp computes with an
undisturbed run of the same job. The demo succeeds only if all are equal.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import trio

import mesh
from mesh.cli.models.offline import model_from
from mesh.cli.tables import say, show_layout, show_topology, table
from mesh.client import aio
from mesh.errors import JobFailed, MeshError
from mesh.names.forms import last_part, without_snapshots
from mesh.processes.libraries import has_pytorch
from mesh.protocol.job_states import JobState
from mesh.protocol.values import JobStatus
from simulations.drills.roles import Role, cast
from simulations.processes import ending_on_signals
from simulations.reference import reference_tokens
from simulations.regions import matrix
from simulations.rig.answers import IDLE_S, Answer, Question, ask
from simulations.rig.ground import MODEL, READY_S, DrillSites, ground, memory_for, model_folder
from simulations.rig.prompts import COUNTING

#: The demo's client connects to the first one. That site owns the job, so it must survive.
REGIONS = ("frankfurt", "london", "virginia")
#: The model needs 621 MiB of float32 weights and 90 MiB of KV cache. Four fifths of three such devices hold that (the
#: rest is kept back for the loss of a site), four fifths of two do not, and the whole of two does.
DEVICE = "cpu,threads=1,memory=400MiB"
#: For llama.cpp the devices are sized to this context, and have no room for a draft model.
CONTEXT = 2048
GGML_CONSTRAINTS = {"context": CONTEXT, "draft": "off"}
PROMPT = "Tell a short story about a lighthouse."
#: Tokens before the kill: enough for a steady rate, few enough that most of the answer is still to come.
KILL_AFTER = 24
#: A wait for a token that is this many times the usual one is shown as the recovery.
STALLED = 2.5
READY_TIMEOUT_S = 180.0


def _by_llama_cpp(model: Path) -> bool:
    return model.is_file() or not has_pytorch()


def command(arguments: Sequence[str]) -> int:
    """Run the demo as `mesh demo ARGUMENTS`. Returns 0 only if the tokens equal the reference's."""
    options = _parser().parse_args(list(arguments))
    model = model_folder(options.model)
    is_ggml = _by_llama_cpp(model)
    text = COUNTING if is_ggml and options.prompt == PROMPT else options.prompt
    messages = [{"role": "user", "content": text}]
    request = Question(text if text == COUNTING else messages, options.max_tokens, ends=True)
    device, settings = DEVICE, dict[str, Any](transport=options.transport)
    if is_ggml:
        memory_bytes, settings["reserve"] = memory_for(model_from(str(model)), len(REGIONS), 1, CONTEXT, dtype=None)
        device = f"cpu,threads=1,memory={memory_bytes}B"
    _title(f"Three sites on this machine, as far apart as {', '.join(REGIONS)}")
    started = time.monotonic()
    with ending_on_signals(), ground(matrix(REGIONS), device, identities=False, **settings) as found:
        say(f"They found and measured each other {time.monotonic() - started:.1f} s after they were started.")
        outcome = trio.run(_run, found, model, request, text)
    if outcome.answer.error:
        raise JobFailed(f"the answer broke off after {len(outcome.answer.tokens)} tokens: {outcome.answer.error}")
    if not is_ggml:
        _title("The whole model in one process, for comparison (transformers, float32, greedy)")
        asked = {"prompt": request.prompt, "max_tokens": options.max_tokens}
        (outcome.answer.expected,) = reference_tokens(str(model), [asked])
    if options.json is not None:
        options.json.write_text(json.dumps(outcome.to_dict(), indent=2) + "\n")
    _summary(outcome, "an undisturbed run" if is_ggml else "the whole model")
    return 1 if outcome.faults else 0


@dataclass(frozen=True, slots=True)
class DemoOutcome:
    """The results of the demo."""

    plan: mesh.Plan
    last: JobStatus
    answer: Answer
    killed: str
    #: How many tokens had arrived when the site was killed.
    killed_at: int
    sites: list[dict[str, Any]]
    ready_s: float

    @property
    def stall(self) -> tuple[float, int]:
        """The longest wait for a token after the kill, in seconds, and the index of that token."""
        gaps = enumerate(pairwise(self.answer.arrivals), 1)
        after = ((later - earlier, token) for token, (earlier, later) in gaps if token >= self.killed_at)
        return max(after, default=(0.0, len(self.answer.arrivals)))

    @property
    def faults(self) -> list[str]:
        """All that went wrong."""
        found = {
            self.answer.fault: self.answer.fault != "",
            "no answer was under way when it happened": not 0 < self.killed_at < len(self.answer.tokens),
            f"the job is {self.last.state} at the end, not ready": self.last.state != JobState.READY,
            f"the job still uses {self.killed}": self.last.plan is not None and self.killed in self.last.plan.sites,
        }
        return [fault for fault, is_so in found.items() if is_so]

    @property
    def tokens_per_s(self) -> float:
        """Decode rate over the three sites, before the kill."""
        return _rate(self.answer.arrivals[: self.killed_at])

    @property
    def tokens_per_s_after(self) -> float:
        """Decode rate over the remaining sites, after the longest wait."""
        return _rate(self.answer.arrivals[self.stall[1] :])

    def to_dict(self) -> dict[str, Any]:
        """The document that `--json` writes."""
        after, answer = self.last.plan, self.answer
        return {
            "sites": self.sites,
            "plan": self.plan.to_dict(),
            "plan_after": None if after is None else after.to_dict(),
            "text": answer.text,
            "tokens": answer.tokens,
            "tokens_per_s": self.tokens_per_s,
            "tokens_per_s_after": self.tokens_per_s_after,
            "killed_site": self.killed,
            "killed_after_tokens": self.killed_at,
            "stall_s": self.stall[0],
            "submit_to_ready_s": self.ready_s,
            "reference_tokens": list(answer.expected),
            "matches_reference": not answer.fault,
        }


async def _run(found: DrillSites, model: Path, request: Question, title: str) -> DemoOutcome:
    is_ggml = await trio.to_thread.run_sync(_by_llama_cpp, model)
    async with aio.Mesh(found.fleet.address(found.owner)) as client:
        snapshot = await client.topology()
        show_topology(snapshot)
        _title(f"{last_part(without_snapshots(str(model)))} over them{'' if is_ggml else ', in float32'}")
        started = time.monotonic()
        job = await client.submit(model, "auto", GGML_CONSTRAINTS if is_ggml else {"dtype": "float32"})
        try:
            await job.wait(READY_TIMEOUT_S)
            ready_s = time.monotonic() - started
            assert job.plan is not None, "a ready job has a plan"
            show_layout(plan := job.plan)
            say(f"Ready {ready_s:.1f} s after it was submitted.")
            if is_ggml:
                _title("An undisturbed run, for comparison")
                whole = await job.generate(request.prompt, max_tokens=request.max_tokens)
                request = replace(request, expected=whole.token_ids)
            _title(title)
            narrator = _Narrator(found, cast(plan, found.owner)[Role.LAST], Answer(request.expected))
            await ask(job, request, narrator.answer, narrator.hear, idle_timeout_s=IDLE_S)
            print(flush=True)
            with contextlib.suppress(MeshError):  # the job's state shows the failure
                await job.wait(READY_S)
            last = await job.refresh()
        finally:
            with trio.CancelScope(shield=True):
                await job.cancel()
    return DemoOutcome(plan, last, narrator.answer, narrator.victim, narrator.killed_at, _sites(snapshot), ready_s)


@dataclass(slots=True)
class _Narrator:
    """Prints the answer as it streams, and kills the `victim` in between."""

    sites: DrillSites
    victim: str
    answer: Answer
    killed_at: int = 0
    heard_s: float = 0.0
    usual_s: float = 0.0

    def hear(self, text: str) -> None:
        """Print a chunk of the model's answer. If the chunk ends the stall, first print how long that lasted."""
        arrivals = self.answer.arrivals
        before_s, self.heard_s = self.heard_s, arrivals[-1] if arrivals else 0.0
        # Tokens that arrive right after the kill were already in flight; the stall comes after them.
        if self.usual_s and (wait_s := self.heard_s - before_s) > STALLED * self.usual_s:
            self.usual_s = 0.0
            print(f"--- goes on {wait_s:.1f} s after the last token", flush=True)
        print(text, end="", flush=True)
        if not self.killed_at and len(arrivals) >= KILL_AFTER:
            self.killed_at, self.usual_s = len(arrivals), (arrivals[-1] - arrivals[0]) / (len(arrivals) - 1)
            print(f"\n--- kill -9 {self.victim}, {self.killed_at} tokens in", flush=True)
            self.sites.fleet.kill(self.victim)


def _summary(outcome: DemoOutcome, reference: str) -> None:
    plan, answer, after = outcome.plan, outcome.answer, outcome.last.plan
    recoveries = outcome.last.recoveries
    rows = [
        ["ring before", " -> ".join(plan.ring)],
        ["ring after", " -> ".join(after.ring) if after else "-"],
        ["tokens", str(len(answer.tokens))],
        ["tokens/s before", f"{outcome.tokens_per_s:.1f} (predicted {plan.predicted.tokens_per_s:.1f})"],
        ["tokens/s after", f"{outcome.tokens_per_s_after:.1f}"],
        ["killed", f"{outcome.killed} after {outcome.killed_at} tokens"],
        ["stall", f"{outcome.stall[0]:.1f} s"],
        [f"tokens against {reference}", "equal" if not answer.fault else f"DIFFERENT: {answer.fault}"],
        *(["FAILED", fault] for fault in outcome.faults),
        *(["rounding may differ", each["inexact"]] for each in recoveries if answer.fault and "inexact" in each),
    ]
    print()
    table(["summary", ""], rows)
    sys.stdout.flush()


def _sites(snapshot: mesh.Snapshot) -> list[dict[str, Any]]:
    """Describe each site of the snapshot as JSON, with its devices and its measured round trips in ms."""
    document = snapshot.to_dict()
    links = document["links"]
    return [
        {
            **site,
            "rtt_ms": {link["target"]: link["rtt_s"] * 1e3 for link in links if link["source"] == site["name"]},
        }
        for site in document["sites"]
    ]


def _rate(moments: Sequence[float]) -> float:
    span = moments[-1] - moments[0] if len(moments) > 1 else 0.0
    return (len(moments) - 1) / span if span > 0 else 0.0


def _title(text: str) -> None:
    say(f"\n== {text}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="mesh demo", description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path, metavar="FILE", help="write what was seen as JSON")
    parser.add_argument("--model", metavar="MODEL", help=f"folder, .gguf file or Hugging Face id [default: {MODEL}]")
    parser.add_argument("--prompt", default=PROMPT, help="what to ask [default: a story; with llama.cpp, to count]")
    parser.add_argument("--max-tokens", type=int, default=96, metavar="N", help="length of the answer [default: 96]")
    parser.add_argument("--transport", choices=("auto", "tcp", "ucx"), default="auto", help="how tensors travel")
    parser.add_argument("--debug", action="store_true", help="show a stack trace with an error")
    return parser
