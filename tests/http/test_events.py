"""Streamed responses show their clients that the peer is there, also while nothing is generated."""

from __future__ import annotations

import trio

from mesh.daemon.http.answers import OPENAI_STREAM
from mesh.daemon.http.events import EventStream


async def test_a_quiet_stream_sends_comments_by_which_a_client_sees_that_its_peer_is_there(autojump_clock):
    sent: list[tuple[float, str]] = []

    async def send(message):
        if message["type"] == "http.response.body":
            sent.append((trio.current_time() - began_s, message["body"].decode()))

    began_s = trio.current_time()
    stream = EventStream(send, OPENAI_STREAM)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.beat)
        await trio.sleep(4.9)
        assert not stream.begun  # an error would still have an HTTP status
        await trio.sleep(2.0)
        await stream.events([{"text": "The"}])
        await trio.sleep(1.5)
        nursery.cancel_scope.cancel()
    comments = [round(at_s, 1) for at_s, text in sent if text == ": waiting\n"]
    assert comments == [5.0, 6.0, 7.9]
    # An empty line would end an event without data, at which openai's client fails.
    assert [text for _, text in sent if "\n\n" in text] == ['data: {"text":"The"}\n\n']


def stream_with_slow_headers():
    """A stream whose headers take a second to send, and the kinds of the messages in the order of their arrival."""
    sent = []

    async def send(message):
        kind = message["type"].removeprefix("http.response.")
        await trio.sleep(1 if kind == "start" else 0)
        sent.append(kind)

    return EventStream(send, OPENAI_STREAM), sent


async def test_the_headers_come_once_and_first_when_several_choices_write_at_once(autojump_clock):
    stream, sent = stream_with_slow_headers()
    async with trio.open_nursery() as nursery:
        for index in range(3):
            nursery.start_soon(stream.event, {"index": index})
    assert sent == ["start", "body", "body", "body"]


async def test_the_headers_arrive_although_the_keep_alive_that_sends_them_is_cancelled(autojump_clock):
    stream, sent = stream_with_slow_headers()
    with trio.move_on_after(5.5):
        await stream.beat()
    await stream.event({"text": "The"})
    assert sent == ["start", "body"]
