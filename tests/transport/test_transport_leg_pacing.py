"""A relay limits the legs on which it builds a queue, and no others."""

from unittest.mock import Mock

import pytest
import trio

from transport.links import leg_pacing
from transport.tcp.congestion import UNPACED
from transport.tcp.info import TcpInfo

RATE = 1e6


async def limits(monkeypatch, *, queue_s, segments, for_s=0.5):
    """Forward on two legs to one host, each at `RATE`, with a queue for half a second. Returns their last limits."""

    def tcp_info(leg):
        now = trio.current_time()
        info = TcpInfo(0.03 + queue_s * (now < 0.5), 0.03, int(now * RATE), 0, 0, 0, RATE, 0.0, probing=False)
        return info._replace(in_flight=now < for_s, unacked_segments=segments)

    found = {}
    monkeypatch.setattr(leg_pacing, "tcp_info", tcp_info)
    monkeypatch.setattr(leg_pacing, "limit_rate", found.__setitem__)
    with trio.fail_after(for_s + 1):  # the sampling ends with the backlog
        async with trio.open_nursery() as nursery:
            pacers = leg_pacing.HostPacers(nursery)
            for port in (1, 2):
                leg = Mock(**{"socket.getpeername.return_value": ("home", port)})
                pacers.of(leg).watch(leg)
    return list(found.values())


async def test_legs_that_fill_a_queue_get_less_than_the_line_delivers(monkeypatch, autojump_clock):
    one, other = await limits(monkeypatch, queue_s=0.05, segments=60)
    assert RATE / 2 < one == other < RATE


async def test_the_limit_of_one_stall_is_lifted(monkeypatch, autojump_clock):
    assert await limits(monkeypatch, queue_s=0.2, segments=60, for_s=6) == [UNPACED] * 2


@pytest.mark.parametrize(("queue_s", "segments"), [(0.0, 60), (0.2, 6)])
async def test_a_fast_line_and_tokens_behind_the_queue_of_others_get_no_limit(
    monkeypatch, autojump_clock, queue_s, segments
):
    assert await limits(monkeypatch, queue_s=queue_s, segments=segments) == [UNPACED] * 2
