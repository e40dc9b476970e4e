"""The matrix of drills: its distances, whose turn it is, and what is made of the runs. No site is started."""

import json
from itertools import combinations, permutations, product

import pytest

from benchmarks.jobs.drills.__main__ import main
from benchmarks.jobs.drills.cells import AIMS, SITES, Cell, apart, drill_of, following, grouped, share
from benchmarks.jobs.drills.results import Results, summary
from simulations.drills.drill import Role

KILL, STOP, MIRRORED = (Cell(name, 3, 64, "off") for name in ("kill-stage", "stop-stage", "kill-mirrored"))


def run(cell, stall_s, **more):
    seen = {"stall_s": stall_s, "turn_s": 0.25, "run_s": 9.0, "drafted": 0, "equal": True, "felt": True, "faults": []}
    return {**cell._asdict(), **seen, **more}


@pytest.mark.parametrize("sites", SITES)
def test_sites_are_10_to_80_ms_apart_and_no_detour_is_shorter(sites):
    ms = apart(sites).rtt_ms
    pairs = [ms[pair] for pair in combinations(range(sites), 2)]
    assert (min(pairs), max(pairs)) == (10, 80) and (ms == ms.T).all()
    assert all(ms[a, c] <= ms[a, b] + ms[b, c] for a, b, c in permutations(range(sites), 3))
    assert sorted(ms.sum(axis=0))[sites // 2] == ms[0].sum()


def test_every_drill_harms_one_site_and_another_in_the_next_run():
    for name, sites in product(AIMS, SITES):
        cell = Cell(name, sites, 64, "on")
        first, second = drill_of(cell, 0), drill_of(cell, 1)
        assert len(first.steps) == 1 and Role.LAST not in first.harmed and second.turn == first.turn + 1
        assert (first.entry in first.harmed) == (name in ("kill-owner", "kill-entry"))
        assert sites - first.standbys >= 2 and bool(first.standbys) == (name == "kill-mirrored")


def test_the_cell_with_the_fewest_runs_is_next():
    assert following([KILL, STOP], {KILL: 2, STOP: 1}, 2) == STOP
    assert following([KILL, STOP], {KILL: 3, STOP: 2}, 2) is None


def test_time_goes_to_the_groups_that_are_behind():
    groups = grouped([MIRRORED, KILL, STOP])
    assert groups == [[MIRRORED], [KILL, STOP]]
    assert share(groups, {}, 20, 30) == 1 / 3
    assert share(groups, {MIRRORED: 5}, 20, 10) == 0
    assert share(groups, {KILL: 20, STOP: 20}, 20, float("inf")) == 1
    assert share(groups, {}, 20, 0) == 0


def test_a_file_that_was_torn_keeps_its_runs_and_takes_more(tmp_path):
    path = tmp_path / "runs.jsonl"
    results = Results(path)
    results.add({"model": "m", "text": 64, "undisturbed": [1, 2]})
    results.add(run(KILL, 1.0))
    path.write_text(path.read_text() + '{"drill": "kill-')
    results.add(run(KILL, 2.0))
    assert results.counts() == {KILL: 2}
    assert (results.undisturbed("m", 64), results.undisturbed("m", 3000)) == ([1, 2], ())


def test_aims_are_held_to_the_runs_in_which_a_client_waited():
    runs = [run(MIRRORED, 0.2), run(MIRRORED, 0.2), run(MIRRORED, 1.1), run(MIRRORED, 0.0, felt=False)]
    found = summary(MIRRORED, runs)
    assert (found["runs"], found["timed"], found["median_s"], found["met"]) == (4, 3, 0.2, False)
    assert summary(MIRRORED, runs[:2])["met"]
    drain = KILL._replace(drill="drain")
    assert [summary(drain, [run(drain, stall_s)])["met"] for stall_s in (0.5, 0.6)] == [True, False]


def test_only_a_fault_fails_the_command(tmp_path, capsys):
    path = tmp_path / "runs.jsonl"
    Results(path).add(run(KILL, 9.0))
    assert main([str(path), "--minutes", "0"]) == 0
    assert "missed" in capsys.readouterr().out
    Results(path).add(run(KILL, 1.0, equal=False, faults=["token 13 is 1, not 2"]))
    assert main([str(path), "--minutes", "0", "--json"]) == 1
    assert sum(cell["different"] for cell in json.loads(capsys.readouterr().out)["cells"]) == 1
