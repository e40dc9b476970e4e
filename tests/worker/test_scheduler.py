"""What the first stage feeds into the ring: batches of streams and chunks of prompts in turn, and no more than fits."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.errors import RequestError
from mesh.protocol.sequences import common
from mesh.protocol.worker import WorkerRequest
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import Fork, ResultFrame, SampledTokens
from mesh.worker.ring.scheduling.chunks import PrefillChunker
from mesh.worker.ring.scheduling.scheduler import PlannedStep, Scheduler
from tests.support.worker.ring_fakes import following, packed


def request(name="r", length=5, max_tokens=10, done=0, first=0, **options) -> WorkerRequest:
    tokens = tuple((first + place) % 90 for place in range(length + done))
    return WorkerRequest(name, tokens, length, max_tokens, **packed(options))


def scheduler(**options) -> Scheduler:
    """One whose clock stands still: nothing is known of how long a turn takes, so nothing is drafted."""
    return Scheduler(**{"context": 1000, "clock": lambda: 0.0, **options})


def all_work(of: Scheduler) -> list[PlannedStep]:
    found = []
    while (work := of.next()) is not None:
        found.append(work)
    return found


def answer(of: Scheduler, work: PlannedStep, token=7, reason="", seconds=0.1) -> None:
    """The step comes out of the ring: `token` for whoever wants one."""
    sampled = []
    for place, part in enumerate(work.step.parts):
        entry = of._running.get(part.seq_id)
        drafts = work.step.drafts[place] if work.step.drafts else []
        tokens = [token] * (1 + common(drafts, [token] * 50, 50)) if part.num_logits and entry is not None else []
        sampled.append(SampledTokens(part.seq_id, entry.ordinal if tokens else 0, tokens, reason if tokens else ""))
    of.take(ResultFrame(sampled, seconds))


def test_a_prompt_enters_in_chunks_of_which_the_first_says_how_to_sample_and_the_last_wants_a_token():
    ring = scheduler(stages=4, chunk=4)
    ring.enqueue(request(length=10, seed=3, stop_tokens=(2,)))
    steps = [work.step for work in all_work(ring)]
    assert [tuple(step.parts[0])[1:4] for step in steps] == [(0, 4, 0), (4, 4, 0), (8, 2, 1)]
    assert [len(step.sampling) for step in steps] == [1, 0, 0]
    sampling = steps[0].sampling[0]
    assert (sampling.stop_tokens, sampling.ordinal) == ([2], 0)
    assert SamplingParams.unpack(sampling.params).seed == 3


def test_a_resumed_request_goes_on_at_the_next_index():
    ring = scheduler()
    ring.enqueue(request(length=5, done=3))
    (work,) = all_work(ring)
    assert (len(work.tokens), work.step.sampling[0].ordinal) == (8, 3)
    answer(ring, work, 42)
    assert [(work.step.parts, work.tokens) for work in all_work(ring)] == [([BatchSlice(1, 8, 1, 1, 15, 5)], [42])]


def test_streams_that_are_ready_share_a_step_and_short_prompts_do():
    ring = scheduler(requests=4)
    for name in "abc":
        ring.enqueue(request(name, 4, 100, first=ord(name)))
    (prompts,) = all_work(ring)
    assert [part.num_tokens for part in prompts.step.parts] == [4, 4, 4]
    answer(ring, prompts)
    (streams,) = all_work(ring)
    assert (streams.step.seq_ids, streams.tokens) == ([1, 2, 3], [7, 7, 7])


def test_a_ring_that_is_long_for_its_stages_has_several_batches_under_way():
    now = 0.0
    ring = Scheduler(context=1000, requests=8, clock=lambda: now)
    for name in "abcdefgh":
        ring.enqueue(request(name, 4, 900, first=ord(name)))
    answer(ring, ring.next())
    flying: deque[tuple[float, PlannedStep]] = deque()
    sizes = []
    for _ in range(60):
        while (work := ring.next()) is not None:
            flying.append((now + 0.4, work))
            sizes.append(len(work.step.parts))
            now += 0.1  # the first stage is busy with it; the ring's other stages are as fast
        now, work = max(now, flying[0][0]), flying.popleft()[1]
        answer(ring, work, token=100 + len(sizes), seconds=0.1)  # nothing repeats itself, so nothing is drafted
    assert sizes[0] == 8 and set(sizes[-8:]) == {2}, "a turn of 0.4 s has room for four batches of 0.1 s"


def test_no_more_chunks_are_in_the_ring_than_keep_it_busy():
    ring = scheduler(chunk=1)
    ring.enqueue(request(length=9))
    works = all_work(ring)
    assert len(works) == 4
    answer(ring, works[0])
    assert len(all_work(ring)) == 1


def test_a_prompt_beside_streams_that_are_always_ready_begins_after_one_step_of_each():
    ring = scheduler(requests=4, chunk=4)
    for name in "ab":
        ring.enqueue(request(name, 4, 100, first=ord(name)))
    for work in all_work(ring):
        answer(ring, work)
    ring.enqueue(request("late", 8, 5, first=50))
    order = []
    for _ in range(6):
        work = ring.next()
        order.append(work.step.seq_ids)
        answer(ring, work)  # at once: a ring of one stage
    assert order == [[1, 2], [3], [1, 2], [3], [1, 2, 3], [1, 2, 3]]


def test_fewer_chunks_lie_in_the_ring_where_streams_wait_behind_them():
    ring = scheduler(stages=2, requests=4, chunk=4)
    ring.enqueue(request("prompt", 100, 5))
    works = all_work(ring)
    assert len(works) == 6
    ring.enqueue(request("stream", 4, 50, first=60))
    for work in works:
        answer(ring, work)
    (stream,) = [work for work in all_work(ring) if work.step.seq_ids == [2]]
    answer(ring, stream)
    assert [work.step.seq_ids for work in all_work(ring)][:1] == [[2]]
    assert ring._chunks_in_flight == 5, "those that were there before the stream"


@pytest.mark.parametrize(("chunk_s", "follow"), [(0.1, 0), (0.01, 1)])
def test_chunks_follow_each_other_before_a_stream_s_next_step_only_where_they_are_short(chunk_s, follow):
    now = 0.0
    ring = Scheduler(context=1000, stages=2, requests=4, chunk=16, clock=lambda: now)
    ring.enqueue(request("stream", 16, 100))
    for seconds in (chunk_s, 0.01):
        work = ring.next()
        now += 0.1  # a turn of the ring
        answer(ring, work, seconds=seconds)
    ring.enqueue(request("prompt", 200, 5, first=60))
    works = all_work(ring)
    assert [work.step.seq_ids for work in works] == [[2], [1], [2]]
    answer(ring, works[0], seconds=chunk_s)
    assert len(all_work(ring)) == follow, "the stream's step is still on its way"


@pytest.mark.parametrize(("stages", "prompts", "longest"), [(2, 1, 192), (2, 2, 48), (1, 1, 512), (1, 2, 112)])
def test_only_a_prompt_that_is_alone_gets_chunks_of_more_than_six_passes(stages, prompts, longest):
    ring = Scheduler(context=4000, stages=stages, requests=4, clock=lambda: 0.0)
    ring._micro_batches.pass_s = 0.02  # measured on an earlier answer
    for number in range(prompts):
        ring.enqueue(request(str(number), 2000, 5, first=10 * number + 1))
    lengths = []
    for _ in range(4):
        work = ring.next()
        lengths.append(len(work.tokens))
        answer(ring, work, seconds=len(work.tokens) * 0.00101)
    assert max(lengths[1:]) == longest


def test_chunks_are_as_long_as_the_slowest_stage_does_in_a_bounded_time():
    chunks = PrefillChunker()
    assert chunks.size() == 128
    chunks.took(128, 0.1)
    assert chunks.size() == 512
    assert chunks.size(within_s=0.1) == 128
    assert chunks.size(within_s=0.001) == 16
    chunks.took(512, 4.0)
    assert chunks.size() == 128
    chunks.took(128, 23.0)  # the small model on 3 % of a core
    assert chunks.size() == 16
    chunks.took(16, 0.0)
    assert chunks.size() == 64
    chunks.took(16, 0.08)
    assert chunks.size(within_s=0.2, step_s=0.04) == 64, "a half of the last one went into reading the weights"
    deep = PrefillChunker(beside=4)
    deep.took(128, 1.0)
    assert deep.size() == 32


def test_a_repeated_prompt_does_not_make_rows_look_dear():
    """Else drafts would end with it: each of them is a row."""
    chunks = PrefillChunker()
    chunks.took(1, 0.16)
    assert chunks.position_s == pytest.approx(0.01)
    chunks.took(100, 0.2)
    chunks.took(1, 0.16)
    assert chunks.position_s == pytest.approx(0.002)


def prefilled(ring: Scheduler, row_s: float) -> list[int]:
    """The rows of all chunks, if each takes `row_s` for a row and a stream's step never returns."""
    sizes = []
    while (work := ring.next()) is not None:
        if len(work.tokens) > 1:
            sizes.append(len(work.tokens))
            answer(ring, work, seconds=row_s * len(work.tokens))
    return sizes


@pytest.mark.parametrize(
    ("options", "row_s", "expected"),
    [
        ({}, 1e-3, [128, 4096, 776]),
        ({"stages": 2}, 1e-3, [128, 4096, 776]),
        ({}, 0.02, [128, 1500, 1500, 1500, 192, 180]),
    ],
    ids=["one stage", "a pipeline", "a slow device"],
)
def test_a_lone_prompt_gets_large_chunks_that_take_a_bounded_time(options, row_s, expected):
    ring = scheduler(context=6000, large_chunk=4096, **options)
    ring.enqueue(request(length=5000))
    assert prefilled(ring, row_s) == expected


@pytest.mark.parametrize(
    ("options", "other_length"),
    [({"requests": 2}, 4), ({}, 5000), ({"stages": 2, "link_row_s": 0.01}, 0)],
    ids=["a stream runs", "a request waits", "the link is the limit"],
)
def test_large_chunks_are_only_for_a_prompt_that_holds_nobody_up_and_gains(options, other_length):
    ring = scheduler(context=6000, large_chunk=4096, **options)
    ring.enqueue(request(length=5000))
    if other_length:
        ring.enqueue(request("other", other_length, first=50))
    assert max(prefilled(ring, 1e-3)) <= 512


def test_nobody_gets_two_chunks_in_a_row_while_others_wait():
    ring = scheduler(requests=4, chunk=4)
    ring.enqueue(request("long", 40, 5))
    order = []
    for late in ("a", "b", "", ""):
        if late:
            ring.enqueue(request(late, 8, 5, first=ord(late)))
        answer(ring, work := ring.next())
        order += work.step.seq_ids
    assert order == [1, 2, 1, 3]


def test_the_oldest_of_a_queue_of_prompts_gets_every_second_chunk_and_a_new_one_the_next():
    ring = scheduler(requests=8, chunk=4)
    order = []
    for arrivals in ("abc", "", "", "", "", "d", "", ""):
        for name in arrivals:
            ring.enqueue(request(name, 40, 5, first=ord(name)))
        answer(ring, work := ring.next())
        order += work.step.seq_ids
    assert order == [1, 2, 1, 3, 1, 4, 1, 2]


def test_the_other_chunks_go_to_the_prompt_with_the_least_left():
    ring = scheduler(requests=8, chunk=4)
    for name, length in (("a", 80), ("b", 80), ("c", 16), ("d", 80)):
        ring.enqueue(request(name, length, 5, first=ord(name)))
    order = []
    for _ in range(12):
        answer(ring, work := ring.next())
        order += work.step.seq_ids
    assert order[::2] == [1] * 6 and order[1::2] == [2, 3, 4, 3, 3, 3]


@pytest.mark.parametrize(
    ("row_s", "later"), [(0.02, [192, 192, 188]), (0.1, [*[64] * 7, 124]), (0.5, [*[16] * 35, 12])]
)
def test_a_lone_prompt_goes_on_in_whole_tiles_unless_the_device_is_too_slow_for_one(row_s, later):
    ring = scheduler()
    ring.enqueue(request(length=700))
    lengths = []
    while (work := ring.next()) is not None:
        lengths.append(len(work.tokens))
        if work.step.parts[0].num_logits:
            break
        answer(ring, work, seconds=len(work.tokens) * row_s)
    assert lengths == [128, *later]


@pytest.mark.parametrize("row_s", [0.001, 0.008, 0.02, 0.1])
def test_no_measured_time_gives_a_lone_prompt_a_chunk_that_is_shorter_than_a_tile(row_s):
    """llama.cpp would compute those rows with another kernel, so that one seed would give two texts."""
    for length in range(64, 999, 11):
        ring = scheduler()
        ring.enqueue(request(length=length, max_tokens=1))
        lengths = []
        while sum(lengths) < length:
            lengths.append(len((work := ring.next()).tokens))
            answer(ring, work, seconds=lengths[-1] * row_s)
        assert all(each % 64 == 0 for each in lengths[:-1]) and 64 <= min(lengths) <= max(lengths) <= 512


# ------------------------------------------------------------------------------------------------ KV cache


class FakeRing:
    """Steps go in at one end and come out at the other; what was promised is checked at every step.

    Tokens are those of the fake backend, so drafts may be right, and what a request gives is known.
    """

    CONTEXT = 120

    def __init__(self, stages: int, requests: int) -> None:
        self.now = 0.0
        self.capacity = self.CONTEXT * requests
        self.scheduler = Scheduler(
            context=self.CONTEXT, stages=stages, requests=requests, chunk=4, clock=lambda: self.now
        )
        self.inside: deque[PlannedStep] = deque()
        self.held: dict[int, list[int]] = {}
        self.of: dict[int, WorkerRequest] = {}
        self.wanted: dict[str, WorkerRequest] = {}
        self.got: dict[str, dict[int, int]] = {}
        self.steps: Counter[str] = Counter()

    def enqueue(self, length: int, max_tokens: int, first: int) -> None:
        value = request(f"r{len(self.got)}", length, max_tokens, first=first)
        self.wanted[value.request] = value
        self.got[value.request] = {}
        self.scheduler.enqueue(value)

    def feed(self) -> bool:
        work = self.scheduler.next()
        for number in self.scheduler.ended:
            self.held.pop(number)
        ended, self.scheduler.ended = self.scheduler.ended, []
        if work is None:
            return bool(ended)
        self.now += 0.01
        for sampling in work.step.sampling:
            self.of[sampling.seq_id] = self.wanted[sampling.request]
        for fork in work.step.forks:
            self.held[fork.seq_id] = self.held[fork.source][: fork.position]
            if fork.move:
                del self.held[fork.source]
        row = 0
        for part in work.step.parts:
            held = self.held.setdefault(part.seq_id, [])
            assert part.position <= len(held)
            del held[part.position :]
            held += work.tokens[row : row + part.num_tokens]
            row += part.num_tokens
            assert len(held) <= part.max_len <= self.CONTEXT
        assert sum(map(len, self.held.values())) <= self.capacity, "more KV cache is held than was granted"
        self.inside.append(work)
        return True

    def come_out(self) -> None:
        step = self.inside.popleft().step
        self.now += 0.03
        sampled = []
        for place, part in enumerate(step.parts):
            if part.seq_id not in self.held or not part.num_logits:
                sampled.append(SampledTokens(part.seq_id))
                continue
            value, tokens, reason = self.of[part.seq_id], [], ""
            drafts = step.drafts[place] if step.drafts else []
            start = part.position + part.num_tokens - part.num_logits + 1
            for row in range(part.num_logits):
                tokens.append(following(self.held[part.seq_id][: start + row]))
                ordinal = start + row - value.prompt_tokens
                self.got[value.request].setdefault(ordinal, tokens[-1])
                assert self.got[value.request][ordinal] == tokens[-1]
                if ordinal + 1 >= value.max_tokens or start + row + 1 >= self.CONTEXT:
                    reason = "length"
                    self.wanted.pop(value.request)
                    break
                if row >= len(drafts) or drafts[row] != tokens[-1]:
                    break
            sampled.append(SampledTokens(part.seq_id, start - value.prompt_tokens, tokens, reason))
        self.scheduler.take(ResultFrame(sampled, 0.01 * step.rows))


@given(
    st.integers(1, 3),
    st.integers(1, 3),
    st.lists(
        st.none() | st.booleans() | st.tuples(st.integers(1, 100), st.integers(1, 60), st.integers(0, 2)), max_size=60
    ),
)
def test_every_request_gets_its_tokens_nobody_starves_and_no_cache_holds_more_than_was_granted(stages, requests, moves):
    ring = FakeRing(stages, requests)
    asked = {}
    for move in moves:
        if isinstance(move, tuple):
            ring.enqueue(*move)
            asked[f"r{len(asked)}"] = ring.wanted[f"r{len(asked)}"]
        elif move and ring.inside:
            ring.come_out()
        else:
            ring.feed()
    for _ in range(400 * len(moves)):
        if not ring.feed() and ring.inside:
            ring.come_out()
    assert not ring.wanted, "a request never came to its end"
    for name, value in asked.items():
        tokens = list(value.tokens)
        for ordinal in range(len(ring.got[name])):
            assert ring.got[name][ordinal] == following(tokens)
            tokens.append(ring.got[name][ordinal])


def test_a_request_waits_until_there_is_room_for_a_good_part_of_its_answer():
    ring = scheduler(context=20)
    ring.enqueue(request("a", 5, 10))
    ring.enqueue(request("b", 5, 10))
    (only,) = all_work(ring)
    assert only.step.sampling[0].request == "a"
    answer(ring, only, reason="stop")
    assert [work.step.sampling[0].request for work in all_work(ring)] == ["b"]


def test_where_no_room_is_left_the_newest_request_gives_way_and_goes_on_later():
    ring = scheduler(context=400, requests=1)
    ring.enqueue(request("old", 100, 250, presence_penalty=0.5))
    ring.enqueue(request("new", 20, 250, first=50, presence_penalty=0.5))
    tokens: Counter[str] = Counter()
    names, given_way = {}, 0
    for _ in range(1000):
        work = ring.next()
        given_way += len(ring.ended)
        ring.ended = []
        if work is None:
            break
        names |= {sampling.seq_id: sampling.request for sampling in work.step.sampling}
        # Penalties go by all that was said before it gave way, too.
        assert all(len(each.history) == each.prompt_tokens + each.ordinal for each in work.step.sampling)
        last = [names[part.seq_id] for part in work.step.parts if part.num_logits]
        tokens.update(last)
        finished = {name for name in last if tokens[name] == 250}
        sampled = [
            SampledTokens(
                part.seq_id,
                tokens[names[part.seq_id]] - 1 if part.num_logits else 0,
                [7] if part.num_logits else [],
                "length" if part.num_logits and names[part.seq_id] in finished else "",
            )
            for part in work.step.parts
        ]
        ring.take(ResultFrame(sampled, 0.1))
    assert tokens == {"old": 250, "new": 250}
    assert given_way >= 1 and len(names) > 2


def test_where_no_room_is_left_a_lower_priority_gives_way_before_a_newer_request():
    ring = scheduler(context=600, requests=1)
    for place, (name, priority) in enumerate({"old": 0, "cheap": -1, "new": 0}.items()):
        ring.enqueue(request(name, 5, 500, first=20 * place, priority=priority))
    names = {}
    while not ring.ended:
        work = ring.next()
        names |= {sampling.seq_id: sampling.request for sampling in work.step.sampling}
        answer(ring, work)
    assert [names[number] for number in ring.ended] == ["cheap"]


def test_those_behind_a_request_that_gives_up_waiting_are_admitted():
    ring = scheduler(context=20)
    ring.enqueue(request("a", 5, 5))
    ring.enqueue(request("large", 5, 15))
    ring.enqueue(request("b", 5, 5))
    assert [work.step.sampling[0].request for work in all_work(ring)] == ["a"]
    assert ring.stop("large") is None
    assert [work.step.sampling[0].request for work in all_work(ring)] == ["b"]


def test_whoever_holds_least_goes_first_and_the_highest_priority_before_that():
    ring = scheduler(context=100)
    ring.enqueue(request("a1", 40, 20, user="a"))
    ring.enqueue(request("a2", 40, 20, user="a"))
    ring.enqueue(request("b1", 40, 20, user="b"))
    ring.enqueue(request("a3", 40, 20, user="a", priority=1))
    order = []
    while (work := ring.next()) is not None:
        order += [sampling.request for sampling in work.step.sampling]
        answer(ring, work, reason="stop")
    assert order[0] == "a1" and order[1] == "a3" and set(order) == {"a1", "a2", "a3", "b1"}


# ------------------------------------------------------------------------------------------------ beginnings


def test_a_chat_goes_on_where_its_last_answer_ended_and_others_begin_anew():
    ring = scheduler(requests=3)
    ring.enqueue(request("first", 50, 10, user="a"))
    (work,) = all_work(ring)
    answer(ring, work, 50, reason="stop")
    ring.enqueue(request("other", 60, 10, user="b"))
    ring.enqueue(request("next", 60, 10, user="a"))
    (work,) = all_work(ring)
    assert work.step.forks == [Fork(3, 1, 50, True)]
    assert [tuple(part)[:3] for part in work.step.parts] == [(2, 0, 60), (3, 50, 10)]


def test_a_long_prompt_that_comes_again_finds_itself_computed_though_there_is_no_room_for_two():
    ring = scheduler(context=200)
    ring.enqueue(request("first", 150, 10))
    for work in all_work(ring):
        answer(ring, work, reason="stop")
    ring.enqueue(request("again", 150, 10))
    (work,) = all_work(ring)
    assert work.step.forks == [Fork(2, 1, 149, True)] and not ring.ended
    answer(ring, work, reason="stop")
    ring.enqueue(request("stopped", 150, 10))
    ring.stop("stopped")
    assert ring.next() is None and ring.ended == [2]


def test_a_beginning_that_nobody_asks_for_goes_when_it_has_cost_as_much_as_it_may_save():
    ring = scheduler(requests=4, prefix_ttl_rows=50)
    for name, first in (("a", 0), ("b", 40)):
        ring.enqueue(request(name, 20, 1, first=first))
        answer(ring, ring.next(), reason="stop")
    ring.enqueue(request("stream", 5, 100, first=70))
    dropped = {}
    for row in range(60):
        if row == 10:
            ring.enqueue(request("a again", 15, 1, first=0))
        work = ring.next()
        dropped |= dict.fromkeys(ring.ended, row)
        ring.ended = []
        answer(ring, work, reason="stop" if work.step.seq_ids == [4] else "")
    assert set(dropped) == {2} and list(ring._cache.prefixes) == [4], "the other one was of use meanwhile"


def test_answers_to_one_prompt_wait_for_it_and_do_not_compute_it_again():
    ring = scheduler(requests=4)
    for name in "abc":
        ring.enqueue(request(name, 100, 10, seed=ord(name)))
    (first,) = all_work(ring)
    assert first.step.seq_ids == [1]
    answer(ring, first)
    works = all_work(ring)
    assert [fork for work in works for fork in work.step.forks] == [Fork(2, 1, 99, False), Fork(3, 1, 99, False)]
    assert sum(part.num_tokens for work in works for part in work.step.parts) == 3


def test_a_request_that_fails_because_its_prefix_donor_did_is_recomputed_once():
    ring = scheduler(requests=4)
    for name in "ab":
        ring.enqueue(request(name, 100, 10, seed=ord(name)))
    answer(ring, ring.next())
    assert [fork for work in all_work(ring) for fork in work.step.forks] == [Fork(2, 1, 99, False)]
    assert (ring.fail(1), ring.fail(2), ring.ended) == ("a", None, [2])
    assert [(work.step.forks, len(work.tokens)) for work in all_work(ring)] == [([], 100)]
    assert ring.fail(3) == "b"


def test_prompts_that_share_a_few_words_take_them_over_but_do_not_wait_for_each_other():
    ring = scheduler()
    ring.enqueue(request("before", length=12))
    (work,) = all_work(ring)
    answer(ring, work, reason="stop")
    ring.enqueue(request("one", length=8))
    ring.enqueue(replace(request("two", length=8), tokens=(0, 1, 2, 3, 4, 5, 70, 71)))
    (work,) = all_work(ring)
    assert [fork.position for fork in work.step.forks] == [7, 6]
    assert [part.num_tokens for part in work.step.parts] == [1, 2]


def test_a_request_without_the_prompt_cache_leaves_the_kv_cache_as_it_found_it():
    ring = scheduler(requests=4)
    ring.enqueue(replace(request("first", 50, 10), sampling=SamplingParams(uncached=1).pack()))
    (work,) = all_work(ring)
    answer(ring, work, reason="stop")
    assert ring.next() is None and ring.ended == [1]


def test_states_that_cannot_be_cut_back_are_neither_shared_nor_kept():
    ring = scheduler(requests=4, can_rewind=False)
    ring.enqueue(request("first", 50, 10))
    (work,) = all_work(ring)
    answer(ring, work, reason="stop")
    assert ring.next() is None and ring.ended == [1]
    ring.enqueue(request("next", 60, 10))
    assert not ring.next().step.forks


# ------------------------------------------------------------------------------------------------ mishaps


def test_a_stopped_request_leaves_nothing_behind():
    ring = scheduler(context=20, chunk=1)
    ring.enqueue(request("a", 5, 10))
    ring.enqueue(request("b", 5, 10))
    assert ring.stop("b") is None
    work = ring.next()
    assert ring.stop("a") == work.step.parts[0].seq_id
    assert ring.next() is None
    ring.take(ResultFrame([SampledTokens(work.step.parts[0].seq_id, 0, [1])], 0.1))
    assert ring.next() is None and ring.stop("a") is None
    ring.enqueue(request("a", 5, 10))
    assert ring.next().step.seq_ids != work.step.seq_ids


def test_a_token_that_arrives_twice_or_out_of_turn_is_not_fed_on():
    ring = scheduler()
    ring.enqueue(request())
    (work,) = all_work(ring)
    for _ in range(2):
        ring.take(ResultFrame([SampledTokens(work.step.parts[0].seq_id, 0, [1])], 0.1))
    assert len(all_work(ring)) == 1


@pytest.mark.parametrize(
    ("bad", "words"),
    [
        (WorkerRequest("r", (), 0, 5), "empty"),
        (WorkerRequest("r", (1,), 0, 5), "empty"),
        (WorkerRequest("r", (1,), 2, 5), "empty"),
        (WorkerRequest("r", tuple(range(100)), 100, 5), "no room in a context of 100"),
        (WorkerRequest("r", (1, 2), 1, 1), "leaves no token"),
    ],
)
def test_a_malformed_request_is_refused_in_words(bad, words):
    with pytest.raises(RequestError, match=words):
        scheduler(context=100).enqueue(bad)


def test_a_request_under_way_is_not_started_twice():
    ring = scheduler()
    ring.enqueue(request())
    with pytest.raises(RequestError, match="already under way"):
        ring.enqueue(replace(request(), max_tokens=1))


def test_the_same_start_asked_again_changes_nothing():
    once, twice = scheduler(), scheduler()
    for ring in (once, twice, twice):
        ring.enqueue(request())
    assert [once.next(), once.next()] == [twice.next(), twice.next()]
