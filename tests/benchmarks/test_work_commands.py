"""The benchmarks of training and tasks run, at a size that measures nothing."""

import json
from types import SimpleNamespace

import pytest
import torch

from benchmarks.tasks import __main__ as tasks
from benchmarks.train import __main__ as train
from benchmarks.train import program, texts

TINY = ["--json", "--warm", "1", "--rounds", "2", "--steps", "2"]


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(texts, "HELD_OUT", 1)
    monkeypatch.setattr(texts, "sysconfig", SimpleNamespace(get_paths=lambda: {"stdlib": json.__path__[0]}))
    monkeypatch.setattr(program, "BATCH", 1)
    monkeypatch.setattr(program, "LAYERS", 1)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.mark.long
def test_both_strategies_are_compared_with_data_parallelism_for_two_seeds(capsys):
    assert train.main([*TINY, "--inside"]) == 0
    runs = json.loads(capsys.readouterr().out)["runs"]
    wanted = [(seed, *way) for seed in (0, 1) for way in (("diloco", 8), ("streaming", 4))]
    assert [(run["seed"], run["strategy"], run["bits"]) for run in runs] == wanted
    assert all(run["loss_ratio"] > 0 and run["sent_ratio"] > 1 for run in runs)


def test_empty_tasks_are_timed(monkeypatch):
    monkeypatch.setattr(tasks, "EMPTY", 10)
    assert min(tasks.empty().values()) > 0
