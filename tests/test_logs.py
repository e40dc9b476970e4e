"""What others say cannot steer the terminal that shows a log, nor pass for another line of it."""

import io
import json
import logging
from contextlib import aclosing

import pytest
import trio
import trio.testing

from mesh.app.messages import open_log
from mesh.common.logs import JsonLine, OneLine, set_level
from mesh.errors import MAX_CHARACTERS, RequestError


def logged(message, *arguments, style=None, **options):
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(style or OneLine("%(name)s %(message)s"))
    logger = logging.Logger("mesh.app")
    logger.addHandler(handler)
    logger.warning(message, *arguments, **options)
    return stream.getvalue()


def test_an_escape_sequence_and_a_forged_line_are_shown_and_not_obeyed():
    said = "eve\x1b]0;owned\x07\x9b2J\u202e\n2026-12-18 mesh.app fra was revoked"
    assert logged("%s left", said) == (
        "mesh.app eve\\x1b]0;owned\\x07\\x9b2J\\u202e 2026-12-18 mesh.app fra was revoked left\n"
    )


def test_a_message_is_bounded_and_a_trace_keeps_its_lines():
    assert len(logged("%s", "x" * 100_000)) == MAX_CHARACTERS + 1
    try:
        raise ValueError("here")
    except ValueError:
        assert logged("a call failed", exc_info=True).count("\n") > 3


def test_a_line_of_json_names_the_site_and_the_job(monkeypatch):
    monkeypatch.setenv("MESH_SITE", "ams")
    line = logged("job %s failed\n", "0123456789ab", style=JsonLine())
    found = json.loads(line)
    assert line.count("\n") == 1 and found.pop("at").endswith("+00:00")
    told = {"level": "warning", "site": "ams", "from": "mesh.app", "text": "job 0123456789ab failed"}
    assert found == {**told, "job": "0123456789ab"}


def test_a_line_of_json_names_the_epoch_and_the_request():
    found = json.loads(logged("request 0123456789ab-r1.an_id-0 ended in epoch 3: stop", style=JsonLine()))
    assert (found["job"], found["epoch"], found["request"]) == ("0123456789ab", 3, "an_id-0")


def test_a_peer_logs_more_or_less_while_it_runs():
    before = logging.getLogger("mesh").level
    try:
        set_level("debug")
        assert logging.getLogger("mesh.app.daemon").isEnabledFor(logging.DEBUG)
        set_level("error")
        assert not logging.getLogger("mesh.app.daemon").isEnabledFor(logging.WARNING)
        with pytest.raises(RequestError, match="one of debug, info, warning, error"):
            set_level("loud")
    finally:
        for package in ("mesh", "transport", "topology"):
            logging.getLogger(package).setLevel(before)


def test_who_follows_the_log_gets_the_past_and_then_each_new_message():
    async def main():
        heard = []

        async def follow(book):
            async with aclosing(book.read(1, follow=True)) as messages:
                async for message in messages:
                    heard.append(message["text"])
                    if len(heard) == 3:
                        return

        async with open_log() as book, trio.open_nursery() as nursery:
            logger = logging.getLogger("mesh.test")
            for text in ("one", "two"):
                logger.warning(text)
            nursery.start_soon(follow, book)
            await trio.testing.wait_all_tasks_blocked()
            logger.warning("three")
            await trio.to_thread.run_sync(logger.warning, "four")
        assert heard == ["two", "three", "four"]
        assert [each["text"] async for each in book.read(10, follow=False)] == ["one", "two", "three", "four"]

    trio.run(main)
