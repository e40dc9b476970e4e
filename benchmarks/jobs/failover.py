"""Measures how long a stream stalls when a site of its ring is killed or drained.

    python -m benchmarks.jobs.failover [--text 64] [--text 3000] [--stage 1] [--full | --standby | --mirror | --auto]
                                       [--drain]

Three stages are on three sites, a fourth site is free, and a fifth one owns the job and computes nothing. They are 10
ms apart. With `--full` there is no fourth site, so the two that are left take over the layers, for which they just
have the memory. With `--standby` the fourth site holds the weights of the stage that is killed, and with `--mirror`
it also mirrors that stage's KV cache. `--auto` leaves that to the planner; without it, the job gets no mirror by
itself. Each prompt is first answered without a fault, and must get the same tokens when a site dies after a few of
them. With `--drain` the site is drained instead. The table splits the stall into the steps of the recovery report, of
which `--json` has all. Every site has the model's files and has imported torch, as a peer does when it starts.
"""

from __future__ import annotations

import argparse
import itertools
import json
import time
from pathlib import Path
from typing import Any, Final

import mesh
from benchmarks.command import command
from mesh.cli.tables import say, table
from simulations.processes import DrillError, Fleet, SiteSpec, ending_on_signals, wait_converged
from simulations.rig.ground import rest
from simulations.rig.prompts import prompt_of

DEFAULT_MODEL = Path(__file__).resolve().parents[2] / ".models" / "SmolLM2-135M-Instruct"
OWNER: Final = "owner"
SITES: Final = ("frankfurt", "london", "paris", "zurich")
RTT_MS: Final = 10.0
#: The job needs three such devices. Two hold the model and its context only with what they keep in reserve.
DEVICE: Final = "cpu,threads=1,memory=480MiB,flops=50e9,bandwidth=10e9"
CONTEXT: Final = 4096
#: The owner's device, which is too small for any layer.
SMALL: Final = "cpu,threads=1,memory=8MiB,flops=50e9,bandwidth=10e9"
NEW_TOKENS, KILL_AFTER = 32, 12
#: A longer answer for drains: the job leaves a site only once others have its weights and KV caches.
DRAINED_TOKENS: Final = 100
#: How long an answer may get before the planner's own mirror has to be ready.
MIRRORED_TOKENS: Final = 800
TIMEOUT_S: Final = 180.0
#: The steps of a recovery report that the table shows. The last one is the prefill.
STEPS: Final = ("noticed", "planned", "loaded", "connected", "first_token")


def main() -> int:
    """Measure and print. Exit code 1 if a token differs."""
    options = _parser().parse_args()
    with ending_on_signals():
        results = [each for _ in range(options.rounds) for each in _measure(options)]
    if options.json:
        print(json.dumps(results))
    else:
        table(
            ["prompt", "stage", "stall s", *(f"{step} ms" for step in STEPS), "moved", "tokens"], [*map(_row, results)]
        )
    return 0 if all(result["equal"] for result in results) else 1


def _row(result: dict[str, Any]) -> list[str]:
    report = result["account"]
    return [
        str(result["text"]),
        str(result["stage"]),
        f"{result['stall_s']:.2f}",
        *(str(report.get("ms", {}).get(step, "")) for step in STEPS),
        " + ".join(str(end - start) for start, end in report.get("moved", {}).values()),
        "equal" if result["equal"] else "DIFFERENT",
    ]


def _measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    names = SITES[:3] if options.full else SITES
    settings = {"preload": True, "models": str(options.model.resolve().parent)}
    sites = [SiteSpec(OWNER, (SMALL,)), *(SiteSpec(name, (DEVICE,), settings=settings) for name in names)]
    pairs = {frozenset(pair): RTT_MS for pair in itertools.combinations((OWNER, *names), 2)}
    results = []
    with Fleet(sites, rtts_ms=pairs, settings={"transport": "tcp"}) as fleet:
        standby = options.standby or options.mirror
        stages = options.stage or ([-1] if standby or options.auto else [0, 1, 2])
        for text, stage in itertools.product(options.text or [64, 3000], stages):
            for site in names:
                if not fleet.alive(site):
                    fleet.start(site)
            wait_converged(fleet, OWNER, TIMEOUT_S)
            constraints: dict[str, Any] = {"dtype": "float32", "context": CONTEXT}
            if not options.auto:
                constraints |= {"standbys": int(standby), "mirror": options.mirror}
            constraints["draft"] = "off"  # an answer that repeats itself would be over before the fault
            client = mesh.connect(fleet.address(OWNER))
            job = client.submit(str(options.model.resolve()), "auto", constraints)
            try:
                job.wait(TIMEOUT_S)
                rest(fleet)
                if options.auto:
                    _decode_until_mirrored(job, prompt_of(text))
                plan = job.refresh().plan
                assert plan is not None, "a ready job has a plan"
                killed = stage if stage >= 0 else plan.standbys[0].stage
                results.append(
                    {"text": text, "stage": killed, **_lose(fleet, job, prompt_of(text), killed, drain=options.drain)}
                )
            finally:
                if options.log:
                    say(fleet.log(OWNER))
                job.cancel()
    return results


def wait_standing_by(job: mesh.Job) -> None:
    """Wait until a standby has loaded its weights and, if it is a mirror, has caught up with its stage."""
    next(status for status in job.watch(TIMEOUT_S) if status.standing_by)


def _decode_until_mirrored(job: mesh.Job, prompt: str) -> None:
    with job.stream(prompt, max_tokens=MIRRORED_TOKENS, ignore_eos=True, idle_timeout_s=TIMEOUT_S) as stream:
        if not any(job.refresh().standing_by for _ in stream):
            raise DrillError(f"the job has no mirror after {MIRRORED_TOKENS} tokens: try a longer --text")


def _lose(fleet: Fleet, job: mesh.Job, prompt: str, stage: int, *, drain: bool) -> dict[str, Any]:
    tokens = DRAINED_TOKENS if drain else NEW_TOKENS
    expected = job.generate(prompt, max_tokens=tokens, ignore_eos=True).token_ids
    plan = job.plan
    assert plan is not None, "a ready job has a plan"
    if plan.standbys:
        wait_standing_by(job)
    arrivals: list[float] = []
    killed = 0
    site = plan.stages[stage].rank0.site
    with job.stream(prompt, max_tokens=tokens, ignore_eos=True, idle_timeout_s=TIMEOUT_S) as stream:
        for _ in stream:
            arrivals.append(time.monotonic())
            if not killed and len(arrivals) >= KILL_AFTER:
                killed = len(arrivals)
                if drain:
                    mesh.connect(fleet.address(site)).drain()
                else:
                    fleet.kill(site)
    generation = stream.generation
    accounts = job.refresh().recoveries
    if drain:
        mesh.connect(fleet.address(site)).drain(False)
    gaps = [later - earlier for earlier, later in itertools.pairwise(arrivals[killed - 1 :])]
    return {
        "stall_s": max(gaps),
        "recoveries": generation.timings["recoveries"],
        "equal": generation.token_ids == expected,
        "layers": [_layers(plan), _layers(job.plan or plan)],
        "account": accounts[-1] if accounts else {},
    }


def _layers(plan: mesh.Plan) -> str:
    return " | ".join(f"{stage.rank0.key} {stage.start}:{stage.end}" for stage in plan.stages)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.failover",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL)
    parser.add_argument("--text", type=int, action="append", help="tokens of the prompt; default 64 and 3000")
    parser.add_argument("--stage", type=int, action="append", choices=(0, 1, 2), help="which to kill; default each")
    parser.add_argument("--full", action="store_true", help="no site is free")
    parser.add_argument("--standby", action="store_true", help="the fourth site holds weights in advance")
    parser.add_argument("--mirror", action="store_true", help="and follows the stage")
    parser.add_argument("--auto", action="store_true", help="the planner places a mirror by itself")
    parser.add_argument("--drain", action="store_true", help="the site is drained, not killed")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--log", action="store_true", help="print what the owner's peer logged")
    return parser


if __name__ == "__main__":
    command(main)
