"""A site measures seldom, one link at a time, never while it is busy, and always comes to an end."""

import sys
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from unittest import mock

import pytest
import trio

from mesh.common.codec import Malformed, convert
from mesh.daemon.network.measuring import CHOICE_AGE_S, LinkMeasurer, best_of
from mesh.daemon.network.pairs import links_between
from mesh.errors import MeshError, PeerUnreachable, RequestError
from mesh.gossip.links import NEAR_S, LinkPublisher, LinkReport, read
from mesh.gossip.protocol.rtt import Rtt
from transport.links.requests import Figures, ListenForProbe, ProbeReport
from transport.place import LOOPBACK


class FakeGossip:
    def __init__(self, due=(), rtt_s=1e-4):
        self.due = list(due)
        self.failed, self.moved, self.best = [], [], {}
        self._rtt_s = rtt_s
        self.others = {}

    def entry(self, site, key):
        chosen = self.others[site].best if site in self.others else {}
        return {target: LinkReport(transport=name).row() for target, name in chosen.items()}

    def bandwidth_probe(self):
        return self.due.pop(0) if self.due else None

    def probe_failed(self, site, refused):
        self.failed.append(site)

    def transferred(self, site, size_bytes, seconds):
        self.moved.append((site, size_bytes, seconds))

    def chose(self, site, transport, rtt_s):
        self.best[site], self.measured_rtt_s = transport, rtt_s

    def rtts(self):
        return dict.fromkeys("ab", Rtt(self._rtt_s, self._rtt_s, 0.0, 9))


def measuring(gossip, answerer=None, site="a", **settings):
    async def nobody(backends, key, addresses):
        raise PeerUnreachable("nobody")

    values = {"place": LOOPBACK, "backends": ("tcp",), "busy": lambda: False, "rng": lambda: -1.0}
    return LinkMeasurer(site, gossip, answerer or (lambda site: nobody), **{**values, **settings})


@pytest.mark.parametrize(
    ("field", "beyond"), [("rtt_s", [0, 60.1]), ("size_bytes", [-1, 0.5]), ("seconds", [-0.1, 60.1])]
)
def test_figures_of_another_process_are_held_to_bounds(field, beyond):
    valid = {"rtt_s": 60, "size_bytes": 0, "seconds": 60}
    assert convert({"figures": {"tcp": valid}}, ProbeReport).figures == {"tcp": Figures(60, 0, 60)}
    for value in (*beyond, float("nan"), None, True, "1", [], {}):
        with pytest.raises(Malformed):
            convert({"figures": {"tcp": {**valid, field: value}}}, ProbeReport)


def test_ucx_is_best_unless_it_takes_clearly_longer_for_a_token():
    assert best_of({"tcp": Figures(299e-6, 0, 0), "ucx": Figures(400e-6, 0, 0)}) == "ucx"
    near, thick = Figures(20e-6, 1 << 20, 1e-3), Figures(100e-6, 1 << 20, 1e-4)
    assert best_of({"tcp": near, "ucx": thick}) == "tcp"
    assert best_of({"tcp": Figures(20e-6, 1 << 20, 1.0), "ucx": thick}) == "ucx"
    assert best_of({}) == ""


@pytest.mark.parametrize("refusals", [[""], ["the firewall is in the way", ""]])
async def test_a_link_that_is_due_is_measured_by_whoever_can_connect_and_told(refusals, monkeypatch):
    async def refusal(address):
        return refusals.pop(0)

    monkeypatch.setattr("mesh.daemon.network.measuring.refusal", refusal)
    gossip = FakeGossip(["b"])
    other = measuring(FakeGossip())
    own = measuring(gossip, lambda site: other.answer, delay_s=lambda site: 10.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other.run)
        nursery.start_soon(own.run)
        with trio.fail_after(60):
            while not gossip.moved and not gossip.failed:
                await trio.sleep(0.05)
        nursery.cancel_scope.cancel()
    assert [site for site, _, _ in gossip.moved] == ["b"]
    assert gossip.best == {"b": None}
    assert gossip.measured_rtt_s > 20.0
    assert not refusals


async def test_who_is_busy_or_unwilling_neither_measures_nor_answers(autojump_clock):
    for change in ({"busy": lambda: True}, {"enabled": False}):
        gossip = FakeGossip(["b"])
        own = measuring(gossip, **change)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own.run)
            await trio.sleep(100)
            with pytest.raises(RequestError):
                await own.answer(["tcp"], bytes(32))
            nursery.cancel_scope.cancel()
        assert (gossip.due, gossip.moved, gossip.failed) == (["b"], [], [])


async def test_a_peer_that_does_not_answer_is_told_as_a_failure(autojump_clock):
    gossip = FakeGossip(["b"])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(measuring(gossip).run)
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert gossip.failed == ["b"]


@pytest.mark.parametrize("script", ["", "import time; time.sleep(60)", "print('no')", "print('[]')"])
async def test_a_process_that_says_nothing_of_use_costs_a_deadline_and_no_more(script, monkeypatch):
    monkeypatch.setattr("mesh.daemon.network.measuring.START_S", 1.0)
    own = measuring(FakeGossip(), command=(sys.executable, "-c", script))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(30), pytest.raises(MeshError):
            await own.answer(["tcp"], bytes(32))
        nursery.cancel_scope.cancel()


async def test_across_a_distance_there_is_nothing_to_compare():
    own = measuring(FakeGossip(rtt_s=NEAR_S), backends=("ucx", "tcp"))
    assert await own.choose("b", ["ucx", "tcp"]) == "tcp"
    assert await own.choose("b", ["ucx"]) == "ucx"
    assert await own.choose("unknown", ["ucx", "tcp"]) == "tcp"
    with pytest.raises(RequestError):
        await own.choose("b", [])


async def test_where_comparing_fails_it_is_tcp_between_sites_and_the_first_within_one():
    own = measuring(FakeGossip(), backends=("ucx", "tcp"))
    assert await own.choose("b", ["ucx", "tcp"]) == "tcp"
    assert await own.choose("a", ["ucx", "tcp"]) == "ucx"


SLOW, FAST = (Figures(rtt_s, 0, 0) for rtt_s in (1e-4, 1e-5))


@pytest.mark.parametrize(("second", "best"), [({"tcp": SLOW, "ucx": FAST}, "ucx"), ({"tcp": SLOW}, "tcp")])
async def test_a_transport_that_failed_in_a_comparison_gets_one_more(second, best):
    own = measuring(FakeGossip(), backends=("ucx", "tcp"))
    with mock.patch.object(own, "_figures", side_effect=[{"tcp": SLOW}, second]) as probe:
        assert [await own.choose("b", ["ucx", "tcp"]) for _ in range(3)] == ["tcp", best, best]
    assert probe.call_count == 2


async def test_a_job_that_comes_during_a_probe_gets_its_result(autojump_clock):
    async def probe(site, backends):
        await trio.sleep(5)
        return {"tcp": SLOW, "ucx": FAST}

    own = measuring(FakeGossip(due=["b"]), backends=("ucx", "tcp"))
    with mock.patch.object(own, "_figures", probe):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own.run)
            await trio.sleep(1)
            assert await own.choose("b", ["ucx", "tcp"]) == "ucx"
            nursery.cancel_scope.cancel()


async def test_nodes_use_the_transport_that_both_offer_first_without_a_probe_on_the_peers_machine():
    own = measuring(FakeGossip(), on_nodes=True, command=("false",))
    with mock.patch.object(own, "_measure", side_effect=AssertionError):
        assert await own.choose("a", ["ucx", "tcp"]) == "ucx"


async def test_a_probe_that_fails_over_ucx_is_logged_once(caplog):
    reply = {"ok": {"failures": {"ucx": "No such device"}}}
    script = f"from mesh.processes.requests import serve; serve(lambda message, emit: {reply})"
    own = measuring(FakeGossip(), command=(sys.executable, "-c", script))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        await trio.testing.wait_all_tasks_blocked()
        for _ in range(2):
            await own.answer(["tcp"], bytes(32))
        nursery.cancel_scope.cancel()
    assert caplog.text.count("No such device") == 1


async def test_a_home_line_is_measured_on_request_although_its_packet_trains_are_short():
    own = measuring(gossip := FakeGossip(rtt_s=0.03))
    with mock.patch.object(own, "_figures", return_value={"tcp": Figures(0.03, 20_000, 0.04)}):
        assert [await own.choose("b", ["tcp"]) for _ in range(2)] == ["tcp", "tcp"]
    (sample,), links = gossip.moved, LinkPublisher("a")
    links.transferred(*sample, 0.0)
    assert links.bandwidth("b") == pytest.approx(500e3)


async def test_who_asks_for_a_link_s_figures_learns_that_they_cannot_be_measured():
    with pytest.raises(RequestError, match="probes = false"):
        await measuring(FakeGossip(), enabled=False).choose("b", ["tcp"])
    own = measuring(FakeGossip())
    with mock.patch.object(own, "_figures", side_effect=RequestError("b is busy")), pytest.raises(RequestError):
        await own.choose("b", ["tcp"])


WON, LOST = {"tcp": SLOW, "ucx": FAST}, {"tcp": FAST, "ucx": SLOW}
BOTH = ("ucx", "tcp")


@asynccontextmanager
async def pair(results, **settings):
    """The measurers of a and b, which gossip finds 1.5 ms apart. Each probe takes a second and the next result."""

    async def ask(process, request, deadline_s):
        if isinstance(request, ListenForProbe):
            return ProbeReport()
        await trio.sleep(1)
        return ProbeReport(figures=results.pop(0) if request.measures else {})

    gossips, ends = {site: FakeGossip(rtt_s=1.5e-3) for site in "ab"}, {}
    async with trio.open_nursery() as nursery:
        for site, gossip in gossips.items():
            gossip.others = gossips
            end = ends[site] = measuring(
                gossip, lambda to, site=site: partial(ends[to].answer, site=site), site, backends=BOTH, **settings
            )
            end._process, end._ask = nullcontext, ask
            nursery.start_soon(end.run)
        await trio.testing.wait_all_tasks_blocked()
        yield ends.values()
        nursery.cancel_scope.cancel()
    assert not results


async def test_the_latest_comparison_of_a_pair_holds_for_both_directions(autojump_clock):
    async with pair([LOST, LOST, WON]) as (a, b):
        assert [await a.choose("b", BOTH), await b.choose("a", BOTH)] == ["tcp", "tcp"]
        await trio.sleep(2 * CHOICE_AGE_S)
        assert [await b.choose("a", BOTH), await a.choose("b", BOTH)] == ["ucx", "ucx"]
        await trio.sleep(10)
        assert await b.choose("a", BOTH) == "ucx"


async def test_a_single_loss_of_ucx_is_checked_without_a_job(autojump_clock):
    async with pair([LOST, WON]) as (a, b):
        assert await a.choose("b", BOTH) == "tcp"
        await trio.sleep(10)
        assert await b.choose("a", BOTH) == "ucx"


async def test_a_site_that_serves_and_answers_a_third_still_compares(autojump_clock):
    async with pair([WON], busy=lambda: True) as (a, b):
        await b.answer(BOTH, bytes(32), site="c")
        assert await a.choose("b", BOTH) == "ucx"


@pytest.mark.parametrize(("theirs", "agreed"), [(None, "ucx"), ("ucx", "ucx"), ("tcp", "tcp"), ("quic", "ucx")])
def test_both_directions_show_one_transport_and_an_unknown_one_costs_no_link(theirs, agreed):
    ours, theirs = (LinkReport(1e-3, transport=name).row() for name in ("ucx", theirs))
    links = links_between("ab", "c", {"a": read({"b": ours}), "b": read({"a": theirs})}, {})
    assert [(link.measured, link.transport) for link in links] == [(True, agreed)] * 2
