"""The prefix cache's disk tier, in rings whose fake layers give another token for any wrong or missing position."""

import errno
import os
import random
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import msgpack
import pytest

from mesh.common.prefix_folder import PrefixFolder
from mesh.protocol.disk_keys import KeyChain
from mesh.protocol.images import PromptImage
from mesh.protocol.worker import ProtocolError, StopGeneration
from mesh.worker.backends.contract import check_records
from mesh.worker.ring.cache.shard_disk import ShardDisk
from mesh.worker.ring.disk import messages
from tests.support.worker import ring_fakes
from tests.support.worker.disk_rings import DAY_S, KEY, ask, entries, failures, ring, text, write_at_once
from tests.support.worker.recurrent_fakes import threaded
from tests.support.worker.ring_fakes import expected

PROMPT = text(700)
ANSWER = expected(PROMPT, 8)
CUTS = (0, 2, 4, 6)


class StoringFake(ring_fakes.FakeBackend):
    cache_layout = "fake"

    def export_cache(self, part):
        tokens = self.held[part.seq_id][part.position : part.position + part.num_tokens]
        return [bytes([layer, *tokens]) for layer in range(self.a.start, self.a.end)]

    def import_cache(self, part, records, states):
        check_records(self.a.end - self.a.start, records, states)
        held = self.held.setdefault(part.seq_id, [])
        assert part.position <= len(held)
        held[part.position :] = records[0][1:]
        if records != self.export_cache(part):
            pytest.fail("the records are those of other layers or positions")


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts all stages anew, on the same disks."""
    monkeypatch.setattr(ring_fakes, "FakeBackend", StoringFake)
    write_at_once(monkeypatch)
    casts = []

    def start(cuts=CUTS, without=(), **changes):
        casts.append(cast := ring(tmp_path, cuts, **changes))
        for stage in without:
            cast.seats[stage].a = cast.seats[stage].a.changed(disk_tier=False)
        cast.connect()
        return cast

    yield start
    for cast in casts:
        cast.close()


def computed(cast):
    return [sum(seat.model.chunks) for seat in cast.seats]


@pytest.mark.parametrize("cuts", [(0, 6), CUTS])
@pytest.mark.parametrize(
    ("prompt", "cached"), [(PROMPT, 699), ([*PROMPT, *ANSWER, 5, 6], 707), (PROMPT[:600] + text(50, 1), 512)]
)
def test_a_prefix_survives_a_restart_of_all_stages(start, cuts, prompt, cached):
    assert ask(start(cuts), PROMPT) == (ANSWER, 0)
    cast = start(cuts)
    assert ask(cast, prompt, 1) == (expected(prompt, 1), cached)
    assert set(computed(cast)) == {len(prompt) - cached}


def test_an_evicted_prefix_goes_on_from_what_is_still_in_memory(start):
    cast = start(context=1024)
    ask(cast, PROMPT)
    ask(cast, PROMPT[:200] + text(700, 1), request="other")
    assert ask(cast, PROMPT, request="again") == (ANSWER, 699)


@pytest.mark.parametrize("cuts", [(0, 1, 2, 6), (0, 4, 5, 6), (0, 1, 2, 3, 6)])
def test_another_split_fetches_the_layers_that_have_moved(start, cuts):
    ask(start(), PROMPT)
    assert ask(start(cuts), PROMPT) == (ANSWER, 699)


def test_on_a_slow_line_only_the_stages_that_must_compute_do(start):
    ask(start(), PROMPT)
    cast = start((0, 2, 5, 6), fetch_bytes_per_row=0.5)
    assert ask(cast, PROMPT, 1) == (ANSWER[:1], 0)
    assert computed(cast) == [1, 700, 1]


@pytest.mark.parametrize("stage", range(3))
def test_a_recovery_loads_the_lost_stage_from_disk(start, stage):
    cast = start(drafts=False)
    cast.start(PROMPT, 30, cache_key=KEY).check()
    cast.until(lambda: len(cast.last.tokens()) >= 8)
    cast.lose(stage)
    cast.epoch = (2, "owner")
    cast.connect({"r": [*PROMPT, *ANSWER]})
    for seat in cast.seats:
        seat.events.clear()
    assert ask(cast, PROMPT, 30, done=ANSWER)[0] == expected(PROMPT, 30)[8:]
    assert computed(cast)[stage] == 30


@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[:-1], lambda data: data[::-1]])
@pytest.mark.parametrize("stage", range(3))
def test_a_damaged_entry_is_computed_and_written_again(start, tmp_path, stage, damage):
    ask(start(), PROMPT)
    path = entries(tmp_path, "256-*-kv-*")[stage]
    path.write_bytes(damage(path.read_bytes()))
    assert ask(start(), PROMPT) == (ANSWER, 699 - 128)
    assert ask(start(), PROMPT) == (ANSWER, 699)


def test_entries_under_the_names_of_others_are_misses(start, tmp_path):
    ask(start(), PROMPT)
    paths = entries(tmp_path)
    for path, data in zip(paths, [each.read_bytes() for each in (*paths[1:], paths[0])], strict=True):
        path.write_bytes(data)
    assert ask(start(), PROMPT) == (ANSWER, 0)
    assert ask(start(), PROMPT) == (ANSWER, 699)


def test_a_full_disk_costs_no_answer_and_leaves_no_file(start, tmp_path, monkeypatch):
    def full(*args):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "replace", full)
    assert ask(start(), PROMPT) == ask(start(), PROMPT) == (ANSWER, 0)
    assert not entries(tmp_path)


def test_another_key_shares_no_name_and_no_file_shows_the_text(start, tmp_path):
    ask(start(), PROMPT)
    own = entries(tmp_path)
    assert ask(start(), PROMPT, cache_key=KEY[:8] + bytes(32)) == (ANSWER, 0)
    others = set(entries(tmp_path)) - set(own)
    assert len(others) == len(own) and not {each.parent for each in own} & {each.parent for each in others}
    assert not any(bytes(PROMPT[:8]) in each.read_bytes() for each in own)


def test_a_key_that_arrives_during_the_prefill_saves_all_of_it(start):
    cast = start()
    cast.start(PROMPT, 8).check()
    assert computed(cast)[0] and ask(cast, PROMPT) == (ANSWER, 0)
    assert ask(start(), PROMPT) == (ANSWER, 699)


def test_another_format_is_a_miss(start, monkeypatch):
    ask(start(), PROMPT)
    monkeypatch.setattr(StoringFake, "numeric_class", "another")
    assert ask(start(), PROMPT) == (ANSWER, 0)


@pytest.mark.parametrize(("digest", "cached"), [(b"same", 699), (b"other", 256)])
def test_a_prefix_ends_before_another_image(start, digest, cached):
    image = PromptImage(300, 400, bidirectional=True, digest=b"same", data=b"file")
    ask(start(images=True), PROMPT, images=(image,))
    assert ask(start(images=True), PROMPT, images=(image._replace(digest=digest),)) == (ANSWER, cached)


@pytest.mark.parametrize("off", [{"disk_tier": False}, {"prefix_folder": ()}])
def test_a_ring_without_the_tier_writes_nothing(start, tmp_path, off):
    assert ask(start(**off), PROMPT) == (ANSWER, 0)
    assert not [*tmp_path.iterdir()]


def test_a_stage_without_the_tier_computes_alone(start, tmp_path):
    ask(start(without=[1]), PROMPT)
    cast = start(without=[1])
    assert ask(cast, PROMPT, 1)[0] == ANSWER[:1]
    assert computed(cast) == [1, 700, 1] and not (tmp_path / "site1.0").exists()


def test_an_expired_entry_is_a_miss_and_is_deleted(start, tmp_path):
    ask(start((0, 6)), PROMPT)
    for path in entries(tmp_path):
        os.utime(path, (0, time.time() - 2 * DAY_S))
    assert ask(start((0, 6)), PROMPT) == (ANSWER, 0)
    PrefixFolder(str(tmp_path / "site0.0"), 0, DAY_S).prune(time.time() + 2 * DAY_S)
    assert not [*tmp_path.glob("*/*/*")]


def test_the_cap_evicts_the_oldest_entries(start, tmp_path):
    folder = (str(tmp_path / "site"), 8000, DAY_S)
    for seed in (2, 1, 0):
        for path in entries(tmp_path):
            os.utime(path, (0, path.stat().st_mtime - 10))
        ask(start((0, 6), prefix_folder=folder), text(700, seed))
        assert sum(path.stat().st_size for path in entries(tmp_path)) <= 8000
    assert ask(start((0, 6), prefix_folder=folder), PROMPT) == (ANSWER, 699)


def test_each_shard_loads_its_share_and_one_without_it_is_a_miss(start, tmp_path):
    def run():
        with threaded(ring(tmp_path, (0, 2, 4), sizes=[2, 2])) as cast:
            return ask(cast, PROMPT, undrafted=True)

    assert [run(), run()] == [(ANSWER, 0), (ANSWER, 699)]
    shutil.rmtree(tmp_path / "site1.1")
    assert [run(), run()] == [(ANSWER, 0), (ANSWER, 699)]


@pytest.mark.parametrize("disk_tier", [True, False])
def test_a_retry_computes_no_position_twice(start, disk_tier):
    cast, prompt = start(disk_tier=disk_tier), text(4000)
    cast.start(prompt, 1, cache_key=KEY).check()
    cast.until(lambda: computed(cast)[0] >= 600)
    cast.first.tell(StopGeneration, cast.epoch, "r")
    answer, cached = ask(cast, prompt, 1, request="retry")
    assert answer == expected(prompt, 1) and 600 <= cached < 3999
    assert computed(cast) == [4000] * 3 and not any(cast.left())
    assert not cast.last.loop._ring._sampler._generations


@pytest.fixture
def gpu_time(monkeypatch):
    """Makes the stages save as GPUs do, by a clock that only the test and their exports advance."""
    clock, export = SimpleNamespace(now=0.0), StoringFake.export_cache

    def slow_export(self, part):
        clock.now += 0.01
        return export(self, part)

    monkeypatch.setattr(StoringFake, "saves_when_idle", True, raising=False)
    monkeypatch.setattr(StoringFake, "export_cache", slow_export)
    monkeypatch.setattr("mesh.worker.ring.stage.ShardDisk", lambda *given: ShardDisk(*given[:-1], lambda: clock.now))
    return clock


def test_a_gpu_saves_nothing_during_short_requests_and_all_of_them_when_idle(start, tmp_path, gpu_time):
    cast, turn = start(), [*PROMPT, *ANSWER, *text(200, 1)]
    ask(cast, PROMPT)
    ask(cast, turn, request="next")
    assert not entries(tmp_path, "*-kv-*")
    gpu_time.now += 1
    cast.settle()
    assert ask(start(), PROMPT) == (ANSWER, 699)
    assert ask(start(), turn) == (expected(turn, 8), len(turn) - 1)


def test_a_gpu_that_is_never_idle_saves_in_a_small_share_of_its_time(start, tmp_path, gpu_time):
    cast = start((0, 6), drafts=False)
    cast.start(PROMPT, 500, cache_key=KEY).check()
    while gpu_time.now < 1:
        cast.first.loop.tick()
        gpu_time.now += 0.005
    assert len(entries(tmp_path)) == 3


@pytest.mark.parametrize("shared", [0, 400])
def test_a_gpu_saves_a_prefix_before_it_is_evicted_or_cut(start, gpu_time, shared):
    cast = start(context=1024)
    ask(cast, PROMPT)
    ask(cast, PROMPT[:shared] + text(500, 1), request="other")
    assert ask(cast, PROMPT, request="again") == (ANSWER, 699)


@pytest.mark.parametrize("seed", range(16))
@pytest.mark.in_ci(rows=5)
def test_answers_are_right_through_restarts_splits_cancellations_and_damage(start, tmp_path, seed, request):
    if seed >= 12:
        request.getfixturevalue("gpu_time")
    chance, texts = random.Random(seed), [PROMPT]
    for _ in range(4):
        cuts = (0, *sorted(chance.sample(range(1, 6), chance.randrange(3))), 6)
        cast = start(cuts, context=chance.choice((1500, 4096)), fetch_bytes_per_row=chance.choice((0, 1e9)))
        asked = {}
        for name in "abcdef":
            asked[name] = chance.choice(texts)[: chance.randrange(1100)] + text(
                chance.randrange(1, 300), chance.random()
            )
            cast.start(asked[name], 12, request=name, cache_key=KEY).check()
            for seat in chance.choices(cast.seats, k=chance.randrange(40)):
                seat.loop.tick()
            if chance.random() < 0.25:
                cast.first.tell(StopGeneration, cast.epoch, stopped := chance.choice([*asked]))
                texts.append(asked.pop(stopped))
            if entries(tmp_path) and chance.random() < 0.5:
                chance.choice(entries(tmp_path)).write_bytes(b"damaged")
        for name, prompt in asked.items():
            assert cast.finish(name) == expected(prompt, 12)
            texts.append(prompt + expected(prompt, 12))
        cast.settle()
        assert not failures(cast) and not any(cast.left())


SEGMENT = KeyChain(KEY, PROMPT).segment(128)
ENTRY = SEGMENT.entry("kv", "0" * 32, 0, 2)


@pytest.mark.parametrize(
    "fields",
    [
        None,
        ["Lookup", 1, ["../identity"], []],
        ["Lookup", 1, [], [[2, 1, "", "", False, {}]]],
        ["Save", 1, [SEGMENT._replace(folder=SEGMENT.folder + "/..")], False],
        ["Save", 1, [SEGMENT._replace(key=b"short")], False],
        ["Fetch", 1, SEGMENT, ENTRY._replace(layout="../x"), 0, 1, []],
        ["Fetch", 1, SEGMENT, ENTRY, 0, 3, []],
    ],
)
def test_a_malformed_message_is_refused(fields):
    with pytest.raises(ProtocolError, match="malformed"):
        messages.decode(msgpack.packb(fields), stages=3)
