"""A ring of recurrent stages drafts, reuses prefixes and recovers, with the tokens of a plain run."""

import random
import zlib
from functools import partial

import pytest

from mesh.protocol.worker import FailureEvent
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.cache import rewinding
from mesh.worker.ring.cache.rewinding import RewindingStage
from mesh.worker.ring.cache.snapshots import INTERVAL, MAX_JOINED_ROWS, PROMPT_TAIL
from mesh.worker.ring.cache.spill import Spill
from mesh.worker.ring.frames import StepFrame
from tests.support.worker import ring_fakes
from tests.support.worker.recurrent_fakes import RecurrentFake, always_draft, connected, threaded, total
from tests.support.worker.resuming_ring import Ring
from tests.support.worker.ring_fakes import VOCAB, Cast, assignment, expected
from topology.model import recurrent_sequences


def text(length, seed=0):
    return random.Random(seed).choices(range(VOCAB), k=length)


def mostly_repeating(tokens):
    """A cycle of five tokens, which every seventh or so leaves in a way that depends on all tokens before."""
    mixed = zlib.crc32(bytes(tokens))
    return (tokens[-1] + 1) % 5 if mixed % 7 else mixed % 5


@pytest.fixture(autouse=True)
def recurrent(monkeypatch):
    monkeypatch.setattr(ring_fakes, "FakeBackend", RecurrentFake)
    monkeypatch.setattr(ring_fakes, "following", lambda tokens: zlib.crc32(bytes(tokens)) % VOCAB)


@pytest.fixture
def drafting(monkeypatch):
    always_draft(monkeypatch)
    monkeypatch.setattr(ring_fakes, "following", mostly_repeating)


def answer(cast, prompt, count, request="r"):
    cast.start(prompt, count, request=request).check()
    assert cast.finish(request) == expected(prompt, count)
    cast.settle()
    return expected(prompt, count)


def rows(cast):
    """By stage, the rows computed since the last call."""
    found = [sum(seat.model.chunks) for seat in cast.seats]
    for seat in cast.seats:
        seat.model.chunks.clear()
    return found


@pytest.mark.parametrize("stages", [1, 3])
def test_rejected_drafts_cost_a_short_replay(drafting, stages):
    cast = connected([1] * stages)
    answer(cast, text(1500), 300)
    drafted, accepted = total(cast, "drafted"), total(cast, "accepted")
    assert 100 < accepted < drafted
    passes = 300 - accepted
    assert rows(cast)[-1] <= 1500 + drafted + passes + 300 + passes * MAX_JOINED_ROWS


def test_more_requests_than_slots_wait_and_all_draft(drafting):
    cast = connected([1, 1])
    prompts = {f"r{number}": text(80, 0) + text(number, number) for number in range(10)}
    for name, prompt in prompts.items():
        cast.start(prompt, 40, request=name).check()
    for name, prompt in prompts.items():
        assert cast.finish(name) == expected(prompt, 40) and total(cast, "accepted", name)


@pytest.mark.parametrize(
    ("shared", "most_again"),
    [(2997, PROMPT_TAIL), (3000, PROMPT_TAIL), (3150, 3 * INTERVAL), (3399, 0), (1500, 1024)],
    ids=["reasoning opened", "reasoning dropped", "tokenised anew", "all of it", "system prompt"],
)
def test_a_second_turn_computes_little_more_than_what_is_new(shared, most_again):
    cast = connected([1, 1], drafts=False)
    first = text(3000)
    first += answer(cast, first, 400)
    rows(cast)
    second = [*first[:shared], (first[shared] + 1) % VOCAB, *text(99, 1)]
    answer(cast, second, 1, "second")
    cached = total(cast, "cached", "second")
    assert shared - most_again <= cached <= shared
    assert rows(cast) == [len(second) - cached] * 2


def test_as_many_chats_as_the_ring_holds_take_turns_without_losing_their_prefixes():
    cast = connected([1, 1], drafts=False)
    chats = [text(300, seed) for seed in range(recurrent_sequences(1))]
    for turn in range(3):
        for number, chat in enumerate(chats):
            name, known = f"{number}.{turn}", len(chat) - 100
            answer(cast, chat, 70, name)
            assert total(cast, "cached", name) >= (known - PROMPT_TAIL if turn else 0)
            chat[-2:] = text(102, name)


@pytest.mark.parametrize("lost", [0, 1, 2])
@pytest.mark.parametrize("turns", range(4))
@pytest.mark.in_ci(rows=6)
def test_only_the_lost_stage_computes_the_text_again(drafting, lost, turns):
    ring = Ring([1, 1, 1], {"r": text(1000), "s": text(1000, 1)}, 200)
    ring.cast.until(lambda: len(ring.cast.last.tokens("s")) > 10)
    ring.tick(turns)
    ring.recover([lost])
    ring.finish()
    assert ring.resumed
    assert all(each.starts.count(0) == 1 and sum(each.starts) >= 2000 for each in ring.resumed)


@pytest.mark.parametrize(("lost", "taker"), [(0, 1), (1, 0), (2, 1)])
def test_a_stage_that_takes_over_layers_keeps_its_own_states(lost, taker):
    ring = Ring([1, 1, 1], {"r": text(1000)}, 60)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    own = ring.cast.seats[taker].model
    ring.cast.share_out(lost, taker)
    own.chunks.clear()
    ring.recover([])
    ring.finish()
    assert sum(own.chunks) < 200


@pytest.mark.parametrize("stage", [0, 1])
def test_a_mirror_follows_a_second_turn_and_takes_over(drafting, stage):
    ring = Ring([1, 1], {}, 60)
    standby = ring.cast.stand_by(stage)
    answer(ring.cast, text(1000), 30, "first")
    ring.prompts, ring.tokens = {"r": text(1000)[:-3] + text(50, 1)}, {"r": []}
    ring.start()
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 20)
    ring.hear()
    assert standby.model.forks and not standby.of(FailureEvent)
    ring.cast.standbys.clear()
    standby.name = ring.cast.seats[stage].name
    ring.cast.lose(stage, standby)
    ring.recover([])
    assert min(ring.resumed[0].starts) > 1000
    ring.finish()


def test_a_failing_request_fails_alone_although_its_batch_has_no_state_to_go_back_to():
    cast = connected([1], drafts=False)
    prompts = {"r": text(70), "s": text(70, 1)}
    harmless = {*prompts["r"], *prompts["s"], *expected(prompts["r"], 40)}
    cast.last.model.poison = next(token for token in expected(prompts["s"], 40) if token not in harmless)
    cast.last.model.raises = ValueError("bad")
    for name, prompt in prompts.items():
        cast.start(prompt, 40, request=name).check()
    assert cast.finish("r") == expected(prompts["r"], 40)
    assert [event.request for event in cast.first.of(FailureEvent)] == ["s"]


def test_shards_replay_alike_and_their_stage_is_computed_again_after_a_loss(drafting):
    with threaded(Cast([1, 2], backend="tcp")) as cast:
        first = text(100)
        cast.start(first, 60).check()
        assert cast.finish() == expected(first, 60)
        assert 0 < total(cast, "accepted") < total(cast, "drafted")
        cast.start(first[:-3] + [1] * 20, 20, request="second").check()
        assert cast.finish("second") == expected(first[:-3] + [1] * 20, 20) and total(cast, "cached", "second")
        cast.epoch = (2, "owner")
        cast.prepare()
        assert [bool(held) for held in cast.held.values()] == [True, False, False]


def test_frames_do_not_carry_the_number_of_drafts():
    step = StepFrame([BatchSlice(1, 10, 3, 3), BatchSlice(2, 20, 2, 2)], drafts=[[5, 6], [7, 8]], confirmed=15)
    assert [part.num_drafts for part in step.parts_with_drafts] == [2, 7]
    assert step._replace(parts=step.parts_with_drafts).encode() == step.encode()


@pytest.mark.parametrize("disk_bytes", [0, 1 << 20], ids=["full disk", "spilled"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.in_ci(rows=3)
def test_any_order_of_steps_forks_and_drops_gives_the_states_of_one_run(monkeypatch, disk_bytes, seed):
    monkeypatch.setattr(rewinding, "_INPUT_BYTES", 256)
    monkeypatch.setattr(rewinding, "Spill", lambda _: Spill(disk_bytes, 64))
    fakes = [RecurrentFake(assignment(stage, 2)) for stage in range(2)]
    stages = [RewindingStage(fake, fake.a) for fake in fakes]
    chance, texts = random.Random(seed), {}
    back = partial(chance.choice, (0, 0, 0, 1, 5, 20, 700))
    for new in range(1, 300):
        if len(texts) == recurrent_sequences(1):
            del texts[gone := chance.choice(list(texts))]
            for stage in stages:
                stage.drop(gone)
        if texts and chance.random() < 0.2:
            source, move = chance.choice(list(texts)), chance.random() < 0.7
            texts[new] = (texts.pop(source) if move else texts[source])[: -back() or None]
            for stage in stages:
                stage.fork(new, source, len(texts[new]), max_len=10**6, move=move)
            if not texts[new]:
                continue
        elif not texts or chance.random() < 0.05:
            texts[new] = []
        parts, tokens = [], []
        for seq_id, own in texts.items():
            del own[max(0, len(own) - back()) :]
            count = chance.choice((1, 1, 4, 90))
            parts.append(BatchSlice(seq_id, len(own), count, 1, 10**6, num_drafts=chance.randrange(count)))
            own.extend(text(count, chance.random()))
            tokens += own[-count:]
        stages[1].forward(parts, states=stages[0].forward(parts, tokens=tokens).states)
        assert fakes[0].held == fakes[1].held == texts
    for stage in stages:
        stage.close()


def test_only_the_steps_that_replay_nothing_are_timed(drafting, monkeypatch):
    cast, timed = connected([1]), []
    computed = cast.seats[0].model.chunks
    monkeypatch.setattr(StepLog, "add", lambda log, parts, *figures: timed.append((parts[0].num_tokens, computed[-1])))
    answer(cast, text(100), 300)
    assert all(sent == passed for sent, passed in timed)
    assert len(computed) / 4 < len(timed) < len(computed)
