"""The player and the injector that scenario files and named drills share, on a fleet that has no processes."""

import math
from itertools import permutations

import pytest
import trio
import trio.testing

from simulations.processes import DrillError
from simulations.rig.faults import line_under
from simulations.rig.injector import FleetInjector
from simulations.rig.timeline import play_timeline
from simulations.wide_area import Line
from topology.scenario import FaultAction, TimedFault

LINE = Line(1e8, 0.02)


def fault(action, sites, at_s=0.0, for_s=math.inf, **details):
    return TimedFault(FaultAction(action), sites, tuple(sites), at_s, for_s, **details)


class PaperFleet:
    def __init__(self):
        self.sites = dict.fromkeys("ab", "runs")
        self.starts = []

    def alive(self, site):
        return self.sites[site] != "dead"

    def kill(self, site):
        self.sites[site] = "dead"

    def pause(self, site):
        self.sites[site] = "frozen"

    def resume(self, site):
        self.sites[site] = "runs"

    def start(self, site):
        self.starts.append(site)
        self.resume(site)

    def leave(self, site):
        raise DrillError(f"{site} does not leave")

    def workers(self, site, device):
        return []


@pytest.mark.parametrize(
    ("harm", "blocked"),
    [
        (fault("cut", "ab"), "ac bc ca cb"),
        (fault("lose", "ab"), "ab ac ba bc ca cb"),
        (fault("cut", "ab", is_link=True), "ab ba"),
        (fault("lose", "ab", is_link=True), "ab ba"),
        (fault("lose", "a", device="gpu0"), ""),
        (fault("kill", "a"), ""),
        (fault("one_way", "abc", is_link=True), "ab ac"),
    ],
)
def test_a_fault_blocks_its_own_links_only(harm, blocked):
    for source, target in permutations("abc", 2):
        assert line_under([harm], source, target, LINE) == (None if source + target in blocked.split() else LINE)


def test_slow_links_add_up():
    harms = [fault("slow", "a", delay_s=0.02, loss=0.5), fault("slow", "ab", is_link=True, bandwidth=1e6, loss=0.5)]
    assert line_under(harms, "b", "a", LINE) == Line(8e6, 0.04, 0.75)


@pytest.mark.parametrize(("first", "second"), list(permutations(["kill", "lose", "freeze"], 2)))
def test_a_site_returns_only_after_its_last_fault(first, second):
    fleet = PaperFleet()
    injector = FleetInjector(fleet)
    injector.begin(fault(first, "a"))
    injector.begin(fault(second, "ab"))
    injector.end(fault(first, "a"))
    assert "runs" not in fleet.sites.values()
    injector.end(fault(second, "ab"))
    assert set(fleet.sites.values()) == {"runs"}
    assert fleet.starts == (["a"] if second == "freeze" else ["a", "b"])


def test_a_timeline_overlaps_its_faults_and_goes_on_after_an_error(monkeypatch):
    async def at_once(function, *arguments, **options):
        function(*arguments)

    def note(what):
        lines.append((trio.current_time(), what))

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)  # virtual time does not wait for threads
    lines, fleet = [], PaperFleet()
    faults = [fault("freeze", "a", 1, 10), fault("stop", "b", 5)]
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(lambda: play_timeline(faults, FleetInjector(fleet), note=note, on_error=note), clock=clock)
    assert lines == [(1, "SIGSTOP a"), (5, "SIGTERM b"), (5, "b does not leave"), (11, "SIGCONT a")]
    assert fleet.sites == {"a": "runs", "b": "dead"}
