"""`python -m benchmarks.train`: a small GPT over bytes, trained by three unequal sites and on one machine.

Each site has a third of the text of Python's standard library. Both runs start from the same model, pre-trained on all
of the text for `--warm` steps, and train on as many tokens. The baseline on one machine takes each step along the mean
gradient of all three texts, as data parallelism does. The traffic that this would cause between the sites is computed,
not measured. The losses are on held-out text.

It runs `diloco` and `streaming` with the seeds 0 and 1, on real peers over emulated links, and also compares the
seconds of each round with the prediction before it. With `--inside` the sites are in this process, and no times are
measured.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Any

import torch
from safetensors.torch import load_file

import mesh
from benchmarks.command import command
from benchmarks.train import inside, program
from benchmarks.train.texts import held_out_loss, together, write_texts
from mesh.cli.tables import say, table
from mesh.client.training import TrainingProgress
from mesh.common.atomic_file import replacing
from mesh.training.arithmetic.codes import length
from mesh.training.options import TrainingOptions
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

#: The sites, and how long each sleeps in a step to emulate a slower device. So two cores are enough for all.
PAUSES_S = {"a": 0.02, "b": 0.04, "c": 0.08}
#: Round trips between them: Frankfurt, London, Virginia.
RTTS_MS = {frozenset("ab"): 14.0, frozenset("ac"): 89.0, frozenset("bc"): 76.0}
TIMEOUT_S = 900.0
#: The options of each strategy. With this many steps `diloco` sends less than a hundredth of what data parallelism
#: would, and `streaming` less than a five-hundredth, though the slower sites take fewer steps.
#: `sparse` sends less than a thousandth. Its defaults were chosen with the seed 100.
USUAL = {
    "data_parallel": {"rounds": 10, "steps": 30},
    "diloco": {"rounds": 10, "steps": 44, "bits": 8},
    "streaming": {"rounds": 15, "steps": 44, "bits": 4},
    "sparse": {"rounds": 10, "steps": 44},
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results. A MeshError prints one line, and gives exit code 1."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--inside", action="store_true", help="in one process: losses and bytes, no times")
    parser.add_argument("--seed", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--warm", type=int, default=300, metavar="STEPS", help="steps before the sites begin")
    parser.add_argument("--strategy", nargs="+", default=["diloco", "streaming"], choices=list(USUAL))
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--steps", type=int, help="of the fastest site in a round")
    parser.add_argument("--bits", type=int, choices=(32, 8, 4), help="a number for what the sites send")
    parser.add_argument("--fragments", type=int, help="each round is about one of so many parts of the model")
    parser.add_argument("--density", type=float, help="the share of the model that `sparse` sends in a round")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each stage there, and go on from those in it")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    sites = nullcontext() if options.inside else _fleet()
    try:
        with ending_on_signals(), tempfile.TemporaryDirectory() as folder, sites as fleet:
            runs = list(measure(Path(folder), fleet, options))
    except mesh.MeshError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps({"runs": runs}, indent=2))
    else:
        say(f"{runs[0]['parameters']} parameters, after {options.warm} steps together")
        keys = [key for key, value in runs[0].items() if isinstance(value, float)]
        rows = [[key.replace("_", " "), *(f"{run[key]:.4g}" for run in runs)] for key in keys]
        heads = [f"{run['strategy']}, seed {run['seed']}" for run in runs]
        table(["figure", *heads], rows, right=range(1, len(runs) + 1))
    return 0


def measure(folder: Path, fleet: Fleet | None, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """The figures of each seed and strategy. Without a `fleet` the sites are in this process."""
    texts, held_out = write_texts(folder)
    given = {name: getattr(options, name) for name in ("rounds", "steps", "bits", "fragments", "density")}
    given = {name: value for name, value in given.items() if value is not None}

    def warmed(seed: int) -> dict[str, torch.Tensor]:
        torch.manual_seed(seed)
        module = program.Gpt()
        together(module, texts, options.warm, seed)
        return module.state_dict()

    def across(asked: Mapping[str, Any], seed: int) -> tuple[tuple[Any, ...], dict[str, Any]]:
        times: dict[str, Any] = {}
        trained = inside.train(folder, asked, seed) if fleet is None else _sites(fleet, folder, asked, times)
        return tuple(trained), times

    for seed in options.seed:
        warm = program.Gpt()
        warm.load_state_dict(_kept(options.keep, ["warm", seed, options.warm], partial(warmed, seed)))
        torch.save(warm.state_dict(), folder / "warm.pt")
        for strategy in options.strategy:
            asked = {"strategy": strategy, **USUAL[strategy], **given}
            name = ["inside" if fleet is None else "peers", seed, options.warm, *chain(*asked.items())]
            trained, times = _kept(options.keep, name, partial(across, asked, seed))
            compared = _compared(deepcopy(warm), texts, held_out, inside.Trained(*trained), asked=asked, seed=seed)
            yield {"seed": seed, **asked, **compared, **times}


def _kept(folder: Path | None, name: Sequence[object], compute: Callable[[], Any]) -> Any:
    """Return the result of a stage: from its file in `folder` if there is one, else computed and written there."""
    if folder is None:
        return compute()
    file = folder / f"{'-'.join(map(str, name))}.pt"
    if not file.exists():
        folder.mkdir(parents=True, exist_ok=True)
        result = compute()
        with replacing(file) as written:
            torch.save(result, written)
    return torch.load(file)


def _compared(
    module: torch.nn.Module,
    texts: Sequence[torch.Tensor],
    held_out: torch.Tensor,
    trained: inside.Trained,
    *,
    asked: Mapping[str, Any],
    seed: int,
) -> dict[str, Any]:
    """Train the sites' initial `module` on one machine on as many tokens, and compare loss and traffic."""
    before = held_out_loss(module, held_out)
    steps = round(trained.tokens / (len(texts) * program.BATCH * (program.CONTEXT + 1)))
    together(module, texts, steps, seed + 1)
    parallel = held_out_loss(module, held_out)
    module.load_state_dict(trained.state)
    across = held_out_loss(module, held_out)
    parameters = sum(each.numel() for each in module.parameters())
    sent = 2 * (len(texts) - 1) * 4 * parameters * steps
    # A site reports its sent bytes a round late, so the last round, which covers the whole model, is missing.
    last = 2 * (len(texts) - 1) * length(TrainingOptions.parse(asked).bits, parameters)
    if asked["strategy"] == "sparse":  # all its rounds have one size, with their heads and frames
        whole = len(texts) * (len(texts) - 1) * TrainingOptions.parse(asked).agreed_bytes(parameters)
        last = max(whole, trained.sent_bytes // max(1, asked["rounds"] - 1))
    sent_across = trained.sent_bytes + last
    return {
        "parameters": parameters,
        "tokens": trained.tokens,
        "loss_before": before,
        "loss_data_parallel": parallel,
        "loss_across_sites": across,
        "loss_ratio": across / parallel,
        "sent_mb_data_parallel": sent / 1e6,
        "sent_mb_across_sites": sent_across / 1e6,
        "sent_ratio": sent / sent_across,
    }


@contextmanager
def _fleet() -> Iterator[Fleet]:
    """The three sites as real peers."""
    specs = [SiteSpec(name, ("cpu,threads=1,memory=1536MiB",)) for name in PAUSES_S]
    with Fleet(specs, rtts_ms=RTTS_MS, settings={"training": "on"}) as fleet:
        wait_converged(fleet, "a", TIMEOUT_S)
        yield fleet


def _sites(fleet: Fleet, folder: Path, asked: Mapping[str, Any], times: dict[str, Any]) -> inside.Trained:
    """Train on three real sites. Returns the result with one site's model, and adds the round times to `times`."""
    job = mesh.train(
        f"{program.__file__}:make",
        data={name: f"{folder} {name} {pause_s}" for name, pause_s in PAUSES_S.items()},
        memory="512MiB",
        clip=1.0,  # as the single process that it is compared with
        peer=fleet.address("a"),
        **asked,
    )
    rounds: list[tuple[int, float, float]] = []  # with what was predicted before each
    predicted_s = 0.0
    for status in job.watch(TIMEOUT_S):
        if status.failure is not None:
            raise status.failure
        now = TrainingProgress.of(status.report)
        if now.round_s and (not rounds or now.round > rounds[-1][0]):
            rounds.append((now.round, now.round_s, predicted_s))
        predicted_s = now.predicted_round_s
    file = fleet.data_dir("a") / "training" / job.id / "checkpoint.safetensors"
    tensors = {name.removeprefix("model."): each for name, each in load_file(file).items() if "model." in name[:6]}
    times |= {
        "round_s_median": median(seconds for _, seconds, _ in rounds),
        "first_round_s": rounds[0][1],
        "first_round_s_predicted": rounds[0][2],
        "prediction_error_median": median(abs(said / seconds - 1) for _, seconds, said in rounds[1:]),
        "took_part": now.took_part,
        "late": now.late,
    }
    return inside.Trained(now.tokens, now.sent_bytes, tensors)


if __name__ == "__main__":
    command(main)
