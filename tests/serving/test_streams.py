"""A request outlives the connection over which it is read, for a while, and no token comes twice or is lost."""

from contextlib import aclosing, asynccontextmanager

import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.serving.streams import CHANGE_S, RETURN_S, Redirected, RequestStreams
from mesh.errors import NotAllowed, RequestError
from mesh.wire.v1 import mesh_pb2

TOKENS = 30
STEP_S = 0.1


class Asked:
    """A job whose requests "generate" their index plus `offset`, one token each `STEP_S`, or fail with `error`."""

    is_ready = True

    def __init__(self, nursery):
        self.streams = RequestStreams(nursery.start_soon)
        self.begun, self.ended = [], []
        self.offset, self.error = 0, None

    async def serve(self, message, emit, user):
        self.begun.append((message.request, list(message.received)))
        offset = self.offset
        try:
            if self.error is not None:
                raise self.error
            emit(mesh_pb2.GenerateEvent(prompt_tokens=3))
            for token in message.received:
                emit(mesh_pb2.GenerateEvent(token_ids=[token]))
            for index in range(len(message.received), TOKENS):
                await trio.sleep(STEP_S)
                finish = "length" if index + 1 == TOKENS else ""
                emit(mesh_pb2.GenerateEvent(token_ids=[index + offset], finish_reason=finish))
        finally:
            self.ended.append(message.request)

    def read(self, name, received=(), user="ada", offset=0, **asked):
        self.offset = offset
        message = mesh_pb2.GenerateRequest(job="j", request=name, received=received, **asked)
        return self.streams.generate(self, User(user), message)

    async def some(self, name, count, received=(), **more):
        """Read so many tokens and leave."""
        found = []
        async with aclosing(self.read(name, received, **more)) as events:
            async for event in events:
                found += event.token_ids
                if len(found) >= count:
                    return found
        return found


@asynccontextmanager
async def asked():
    async with trio.open_nursery() as nursery:
        yield Asked(nursery)
        nursery.cancel_scope.cancel()


async def test_a_client_that_comes_back_reads_on_behind_what_it_has(autojump_clock):
    async with asked() as requests:
        had = await requests.some("request-1", 5)
        await trio.sleep(RETURN_S / 2)
        began = trio.current_time()
        had += await requests.some("request-1", 10, had)
        assert trio.current_time() - began < STEP_S  # they were computed meanwhile
        had += await requests.some("request-1", TOKENS, had)
        assert had == list(range(TOKENS))
        # Also if the connection broke behind the last token, or before its end was told.
        assert await requests.some("request-1", 1, had[:-1]) == had[-1:]
        async with aclosing(requests.read("request-1", had)) as events:
            assert [event.finish_reason for event in [each async for each in events]][-1] == "length"
        assert requests.begun == [("request-1", [])]


async def test_without_its_client_a_request_ends_and_begins_again_behind_what_that_has(autojump_clock):
    async with asked() as requests:
        had = await requests.some("request-1", 5)
        await trio.sleep(RETURN_S + STEP_S)
        assert requests.ended == ["request-1"] or requests.streams.get("request-1").complete
        had = await requests.some("request-2", 5)
        requests.streams.get("request-2").end()
        had += await requests.some("request-2", TOKENS, had)
        assert had == list(range(TOKENS)) and requests.begun[-1] == ("request-2", list(range(5)))


async def test_a_request_ends_soon_when_its_client_has_gone_and_nobody_else_reads_it(autojump_clock):
    async with asked() as requests:
        async with aclosing(requests.read("request-1")) as former:
            await anext(former)
            async with aclosing(requests.read("request-1")) as present:
                await anext(present)
                requests.streams.get("request-1").abandon()
                await trio.sleep(CHANGE_S + STEP_S)
                assert requests.ended == []
        await trio.sleep(CHANGE_S + STEP_S / 2)
        assert requests.ended == ["request-1"]


async def test_a_client_that_leaves_a_slow_peer_for_another_one_keeps_its_request(autojump_clock):
    async with asked() as requests:
        had = await requests.some("request-1", 5)
        requests.streams.get("request-1").abandon()  # as the slow peer understands it
        await trio.sleep(CHANGE_S / 2)
        had += await requests.some("request-1", TOKENS, had)
        assert had == list(range(TOKENS)) and requests.begun == [("request-1", [])]


async def test_a_request_without_a_client_gives_way_to_what_its_user_asks_next(autojump_clock):
    async with asked() as requests:
        await requests.some("request-1", 2)
        await requests.some("of-another", 2, user="bob")
        assert requests.ended == []
        await requests.some("request-2", 2)
        assert requests.ended == ["request-1"]


async def test_a_client_that_came_back_over_another_connection_has_not_left(autojump_clock):
    async with asked() as requests:
        had = await requests.some("request-1", 5)
        async with aclosing(requests.read("request-1", had)) as events:
            await anext(events)
            await requests.some("request-2", 2)
            assert requests.ended == []


async def test_what_the_client_has_counts_where_another_plan_gave_another_token(autojump_clock):
    async with asked() as requests:
        await requests.some("request-1", 5, offset=100)
        had = [0, 1, 2]
        had += await requests.some("request-1", TOKENS, had)
        assert had == list(range(TOKENS)) and requests.begun[-1] == ("request-1", [0, 1, 2])


async def test_readers_are_told_that_the_ring_has_moved_and_errors_reach_them_whole(autojump_clock):
    async with asked() as requests:

        async def move():
            await trio.sleep(1)
            requests.streams.get("request-1").end(Redirected("j", "b"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            with pytest.raises(Redirected, match="served at b"):
                await requests.some("request-1", TOKENS)

        requests.begun, requests.error = [], RequestError("too long", field="prompt")
        # A client that asks again for its answer, perhaps over another peer, has no ring broken once more.
        for _ in range(2):
            with pytest.raises(RequestError) as refused:
                await requests.some("too-long", 1)
            assert refused.value.field == "prompt"
            await trio.sleep(RETURN_S / 2)
        assert len(requests.begun) == 1


async def test_the_end_of_a_request_waits_for_a_client_that_has_to_find_another_peer(autojump_clock):
    async with asked() as requests:
        await requests.some("request-1", 1)
        requests.streams.get("request-1").wait_for_client(10 * RETURN_S)
        await trio.sleep(9 * RETURN_S)
        assert await requests.some("request-1", TOKENS) == list(range(TOKENS))
        assert requests.begun == [("request-1", [])]


@pytest.mark.parametrize("name", ["", "short", "x" * 49, "with a space"])
async def test_a_server_takes_no_request_without_a_proper_id(autojump_clock, name):
    async with asked() as requests:
        with pytest.raises(RequestError, match="an id has"):
            await requests.some(name, 1)
        assert requests.begun == []


async def test_a_client_without_a_key_reads_on_as_another_sites_account(autojump_clock):
    async with asked() as requests:
        had = await requests.some("request-1", 5, user="local@b1", text="mine")
        had += await requests.some("request-1", TOKENS, had, user="local@c1", text="mine")
        assert had == list(range(TOKENS)) and requests.begun == [("request-1", [])]


@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        ("local@b1", "local@c1", "a guess"),
        ("ada", "local@c1", "mine"),
        ("local@b1", "ada", "mine"),
        ("ada", "bob", "mine"),
    ],
)
async def test_an_id_gives_nobody_the_answer_to_another_prompt_or_of_another_key(autojump_clock, first, second, text):
    async with asked() as requests:
        had = await requests.some("request-1", 5, user=first, text="mine")
        with pytest.raises(NotAllowed, match="another user's"):
            await requests.some("request-1", 1, user=second, text=text)
        with pytest.raises(NotAllowed):
            requests.streams.abandon(User(second), "request-1", at_once=True)
        assert had + await requests.some("request-1", TOKENS, had, user=first, text="mine") == list(range(TOKENS))
