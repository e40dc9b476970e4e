"""Compares how exact a quantised model's answers stay through a recovery, with lossless and with encoded links.

    python -m benchmarks.jobs.exactness [--model FILE.gguf] [--count N]

Two jobs have a stage at each of three sites. Each gives a greedy answer undisturbed, and again while a site is killed.
"""

from __future__ import annotations

import argparse
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import mesh
from benchmarks.command import command
from benchmarks.compute.llama_cpp import DEFAULT_MODEL
from benchmarks.jobs.chats import PROMPTS
from benchmarks.jobs.linked_sites import DEVICE, TIMEOUT_S
from mesh.cli.tables import say
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged
from topology.constraints import DEFAULT_CODE, LOSSLESS

SITES, CODES = ("a", "b", "c"), (LOSSLESS, DEFAULT_CODE)
TOKENS: Final = 128
KILL_AT: Final = 32


def _trial(
    fleet: Fleet, model: Path, prompt: str, code: str, *, ready: threading.Barrier, kill: threading.Barrier
) -> str:
    with mesh.connect(fleet.address("a")) as client:
        job = client.submit(model, "auto", {"stages": len(SITES), "codes": code, "draft": "off", "context": 512})
        job.wait(TIMEOUT_S)
        assert job.plan is not None
        encoded = sum(bool(stage.code) for stage in job.plan.stages)
        ask = partial(job.stream, [{"role": "user", "content": prompt}], temperature=0, ignore_eos=True)
        list(ask(max_tokens=1))  # so that both answers begin from the prefix cache
        undisturbed, texts = [chunk.text for chunk in ask(max_tokens=TOKENS)], []
        ready.wait(TIMEOUT_S)
        for chunk in ask(max_tokens=TOKENS):
            texts.append(chunk.text)
            if len(texts) == KILL_AT:
                kill.wait(TIMEOUT_S)
        job.cancel()
    same = next((at for at, text in enumerate(texts) if [text] != undisturbed[at : at + 1]), len(texts))
    return f"{code}, {encoded} cuts encoded: {same} of {len(texts)} tokens the same"


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.jobs.exactness", description=__doc__)
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL, metavar="FILE.gguf")
    parser.add_argument("--count", type=int, default=6, metavar="N", help="prompts")
    options = parser.parse_args()
    with ending_on_signals(), Fleet([SiteSpec(site, (DEVICE,)) for site in SITES]) as fleet:
        ready, kill = threading.Barrier(len(CODES)), threading.Barrier(len(CODES), lambda: fleet.kill("c"))
        for prompt in PROMPTS[: options.count]:
            wait_converged(fleet, "a", TIMEOUT_S)
            with ThreadPoolExecutor(len(CODES)) as pool:
                trial = partial(_trial, fleet, options.model.resolve(), prompt, ready=ready, kill=kill)
                say("; ".join(pool.map(trial, CODES)))
            fleet.start("c")
    return 0


if __name__ == "__main__":
    command(main)
