"""Threads stop spinning where other work shares their cores, and begin again where it has gone."""

import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.worker.measures import cores
from mesh.worker.measures.cores import ALONE, CALM_S, SHARED, CoreContention, CoreWatch, IdleTeam, scheduled, watched

PROC = Path("/proc/self/task")


def test_a_busy_neighbour_is_noticed_at_once_and_forgotten_after_calm():
    sharing = CoreContention()
    assert not sharing.observe(1.0, 0.01)
    assert sharing.observe(0.63, 0.37)
    assert sharing.observe(CALM_S / 2, 0.0)
    assert not sharing.observe(CALM_S / 2, 0.0)


def test_passive_threads_beside_a_neighbour_stay_passive():
    sharing = CoreContention()
    sharing.observe(0.63, 0.37)
    assert all(sharing.observe(0.54, 0.13) for _ in range(100))


def test_a_neighbour_that_is_busy_now_and_then_changes_nothing():
    sharing = CoreContention()
    assert not any(sharing.observe(0.89, 0.11) for _ in range(100))


def test_an_idle_process_tells_nothing():
    sharing = CoreContention()
    sharing.observe(0.6, 0.4)
    assert all(sharing.observe(0.001, 0.0) for _ in range(100))
    assert not CoreContention().observe(0.0, 0.01)


@given(st.lists(st.tuples(st.floats(0, 10), st.floats(0, 10)), max_size=50))
def test_cores_count_as_shared_only_after_a_share_that_says_so(looks):
    sharing = CoreContention()
    for ran_s, waited_s in looks:
        before = sharing.shared
        now = sharing.observe(ran_s, waited_s)
        share = waited_s / (ran_s + waited_s) if ran_s + waited_s else 0.0
        assert now == before or (share >= SHARED if now else share < ALONE)


class Team:
    def __init__(self):
        self.exists = False

    def open(self):
        self.exists = True

    def close(self):
        self.exists = False


def test_the_watch_counts_what_each_thread_did_since_its_last_look():
    looks = iter(
        [
            {"1": (100.0, 90.0)},  # what was before the first look does not count
            {"1": (101.0, 90.0), "2": (50.0, 50.0)},  # nor what a new thread brings along
            {"1": (101.6, 90.4), "2": (50.0, 50.0)},
            {"2": (50.0 + CALM_S, 50.0)},  # the other one has ended
        ]
    )
    team, said = Team(), []
    watch = CoreWatch(read=lambda: next(looks), team=team, say=said.append)
    exists = []
    for _ in range(4):
        watch.look()
        exists.append(team.exists)
    assert exists == [False, False, True, False]
    assert len(said) == 2 and "share" in said[0] and "free" in said[1]
    assert watch.noticed


def test_threads_without_figures_are_passed_over(tmp_path):
    for name, text in {"1": "2000000000 500000000 7\n", "2": "nonsense", "3": ""}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "schedstat").write_text(text)
    (tmp_path / "4").mkdir()
    assert scheduled(tmp_path) == {"1": (2.0, 0.5)}
    assert scheduled(tmp_path / "absent") == {}


def test_where_torch_uses_another_openmp_nothing_is_changed(monkeypatch, tmp_path):
    maps = tmp_path / "maps"
    maps.write_text("7f00-7f01 r-xp 00000000 00:00 0    /usr/lib/libomp.so\n")
    monkeypatch.setattr(cores, "_MAPS", maps)
    watch = CoreWatch(read=lambda: pytest.fail("nobody would act on it"))
    watch.look()
    watch.close()


def test_the_idle_team_makes_libgomp_count_more_threads_than_processors_until_it_is_closed():
    import torch

    torch.ones(1 << 20).add_(1)
    team = cores._team()
    if team is None:
        assert "libgomp" not in Path("/proc/self/maps").read_text()
        return
    assert isinstance(team, IdleTeam)
    before = set(PROC.iterdir())  # threads of earlier tests may end meanwhile
    team.open()
    processors = team._gomp.omp_get_num_procs()
    threads = set(PROC.iterdir()) - before
    assert len(threads) == processors + 1
    team.close()
    end = time.monotonic() + 10
    while threads & set(PROC.iterdir()) and time.monotonic() < end:
        time.sleep(0.001)
    assert not threads & set(PROC.iterdir())


def test_a_watch_of_a_block_ends_with_it():
    with watched(every_s=0.001) as watch:
        pass
    assert not watch.noticed
