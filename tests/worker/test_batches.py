"""A step is a batch: a sequence gets what it would get alone, whoever shares it. Sequences are cut and forked."""

import json

import numpy as np
import pytest
import torch

from mesh.errors import RequestError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv.blocks import BLOCK
from mesh.worker.backends.pytorch.accelerated.paged_attention import OverBlocks
from mesh.worker.backends.pytorch.stage import StageModel
from tests.support.worker.greedy_records import GOLDEN
from tests.support.worker.small_models import COLUMNS, LAYERS, REAL, VOCAB, Ring, build, shards, step, whole, whole_real

PROMPT = [(7 * place * place + 3 * place + 5) % VOCAB for place in range(2 * BLOCK + 5)]
#: What keeps sequences: buffers of their own, blocks of a pool, and transformers' modules over buffers.
KEPT = {"buffers": {}, "blocks": {"paged": True}, "general": {"general": True}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("model")
    build("qwen2 sliding").save_pretrained(path)
    return path


@pytest.fixture(params=KEPT)
def stage(folder, request):
    return StageModel.load(whole(folder, context=128), **KEPT[request.param])


def near(found, expected):
    torch.testing.assert_close(torch.as_tensor(found), torch.as_tensor(expected), atol=1e-4, rtol=1e-4)


@pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first")
@pytest.mark.parametrize("paged", [False, True])
def test_a_request_gives_the_same_tokens_whoever_shares_its_batch(paged):
    """Six requests join and leave the batch at different steps, their prompts in chunks of four."""
    cases = json.loads(GOLDEN.read_text())
    stage = StageModel.load(whole_real(context=128, requests=len(cases)), paged=paged)
    made = {number: [] for number in range(len(cases))}
    filled = dict.fromkeys(made, 0)
    counts = {number: 4 + 2 * number % 5 for number in made}
    turn = 0
    while any(len(made[number]) < counts[number] for number in made):
        parts, tokens = [], []
        for number in [number for number in made if turn >= 2 * number and len(made[number]) < counts[number]]:
            text = [*cases[number]["prompt"], *made[number]]
            chunk = text[filled[number] : filled[number] + 4]
            done = filled[number] + len(chunk) == len(text)
            parts.append(BatchSlice(number, filled[number], len(chunk), int(done), max_len=64))
            tokens += chunk
            filled[number] += len(chunk)
        output = stage.forward(parts, tokens=tokens)
        said = iter(() if output.logits is None else output.logits.argmax(1))
        for part in parts:
            if part.num_logits:
                made[part.seq_id].append(int(next(said)))
            if len(made[part.seq_id]) == counts[part.seq_id]:
                stage.drop(part.seq_id)
        turn += 1
    assert made == {number: cases[number]["tokens"][: counts[number]] for number in made}
    assert stage.kv_bytes == 0


def test_parts_of_all_sizes_share_a_batch(stage):
    """A prompt, a chunk that goes on, a drafted window and a decoding step, with logits of several rows."""
    expected = [stage.forward([BatchSlice(9, 0, len(PROMPT), len(PROMPT))], tokens=PROMPT).logits]
    for number, begun in ((2, 5), (3, BLOCK), (4, 30)):
        step(stage, 0, PROMPT[:begun], number)
    parts = [BatchSlice(1, 0, 9, 2), BatchSlice(2, 5, 20), BatchSlice(3, BLOCK, 3, 3), BatchSlice(4, 30, 1, 1)]
    tokens = [token for part in parts for token in PROMPT[part.position : part.position + part.num_tokens]]
    output = stage.forward(parts, tokens=tokens)
    rows = [7, 8, BLOCK, BLOCK + 1, BLOCK + 2, 30]
    near(output.logits, expected[0][rows])
    assert output.non_finite == ()


def test_a_sequence_that_was_cut_back_goes_on_as_if_it_had_never_been_there(stage):
    expected = step(stage, 0, PROMPT[:20], 1)
    for number in (1, 2):
        step(stage, 0, PROMPT[: 20 - number], number)
    step(stage, 18, [1] * 30, 2)
    near(step(stage, 18, PROMPT[18:20], 2), expected)


@pytest.mark.parametrize("position", [5, BLOCK, 20])
def test_a_fork_begins_as_its_source_and_neither_disturbs_the_other(stage, position):
    expected = step(stage, 0, PROMPT, 9)
    step(stage, 0, PROMPT[:20], 1)
    stage.fork(2, 1, position, max_len=100, move=False)
    step(stage, position, [1] * 30, 2)
    near(step(stage, 20, PROMPT[20:], 1), expected)
    stage.fork(2, 1, position, max_len=100, move=False)
    step(stage, position, [1] * 30, 1)
    near(step(stage, position, PROMPT[position:], 2), expected)


@pytest.mark.parametrize("max_len", [10, 120])
def test_a_fork_may_take_its_source_over(stage, max_len):
    expected = step(stage, 0, PROMPT[:10], 9)
    step(stage, 0, PROMPT[:20], 1, max_len=50)
    stage.fork(2, 1, 8, max_len=max_len, move=True)
    near(step(stage, 8, PROMPT[8:10], 2), expected)
    with pytest.raises(RequestError, match=f"positions exceed its capacity of {max_len}"):
        step(stage, 10, [1] * (max_len - 9), 2)
    with pytest.raises(RequestError, match="only 0 are filled"):
        step(stage, 20, [1], 1)
    with pytest.raises(RequestError, match="9 positions are to be taken over, but 0 are filled"):
        stage.fork(3, 1, 9, max_len=0, move=False)


def test_forks_share_blocks_until_one_writes_there_and_a_full_pool_says_so(folder):
    stage = StageModel.load(whole(folder, context=4 * BLOCK), paged=True)
    step(stage, 0, PROMPT[: BLOCK + 3], 1)
    taken = stage.kv_bytes
    stage.fork(2, 1, BLOCK + 3, max_len=0, move=False)
    assert stage.kv_bytes == taken
    step(stage, BLOCK + 3, [1], 2)
    assert stage.kv_bytes == taken * 3 // 2
    for number in (3, 4):
        step(stage, 0, [1] * 2 * BLOCK, number)
    with pytest.raises(MemoryError, match="full"):
        step(stage, 0, [1] * 2 * BLOCK, 5)
    stage.drop_all()
    assert stage.kv_bytes == 0


@pytest.mark.parametrize("rows", [1, 2])
def test_many_forks_of_one_prefix_gather_no_more_than_the_pool_holds(folder, monkeypatch, rows):
    prefix, forks, gathered = PROMPT * 4, range(2, 9), []
    stage, alone = (StageModel.load(whole(folder, context=10 * BLOCK), paged=paged) for paged in (True, False))
    for each in (stage, alone):
        step(each, 0, prefix, 1)
        for seq_id in forks:
            each.fork(seq_id, 1, len(prefix), max_len=0, move=False)
    attend = OverBlocks._over_gathered

    def counted(self, queries, keys, *others):
        gathered.append(keys.shape[0] * keys.shape[2])
        return attend(self, queries, keys, *others)

    monkeypatch.setattr(OverBlocks, "_over_gathered", counted)
    parts, tokens = [BatchSlice(seq_id, len(prefix), rows, rows) for seq_id in forks], list(range(rows * len(forks)))
    found, expected = (each.forward(parts, tokens=tokens).logits for each in (stage, alone))
    np.testing.assert_allclose(found, expected, atol=1e-4)
    assert max(gathered) <= len(stage._model.pool.users) * BLOCK < len(forks) * len(prefix)


@pytest.mark.parametrize("kept", KEPT)
def test_a_batch_over_two_shards_equals_the_whole(folder, kept):
    cut = {"cuts": [0, 2, 3], "columns": [0, 50, COLUMNS], "vocabulary": [0, 40, VOCAB]}
    one, two = (Ring([stage], **KEPT[kept]) for stage in ([whole(folder)], shards(whole(folder), **cut)))
    batches = [
        ([BatchSlice(1, 0, 9, 1), BatchSlice(2, 0, 4)], PROMPT[:13]),
        ([BatchSlice(1, 9, 1, 1), BatchSlice(2, 4, 6, 3), BatchSlice(3, 0, 2, 1)], PROMPT[:9]),
    ]
    for parts, tokens in batches:
        expected, found = one.turn(parts, tokens), two.turn(parts, tokens)
        near(found.logits, expected.logits)
        assert found.non_finite == ()


@pytest.mark.parametrize("kept", KEPT)
def test_one_damaged_part_of_three_is_named_alone(folder, kept):
    first = StageModel.load(whole(folder, stages=2, end=2), **KEPT[kept])
    middle = StageModel.load(whole(folder, stage=1, stages=3, start=2, end=3), **KEPT[kept])
    last = StageModel.load(whole(folder, stage=1, stages=2, start=2, end=LAYERS), **KEPT[kept])
    parts = [BatchSlice(1, 0, 4, 1), BatchSlice(2, 0, 3, 1), BatchSlice(3, 0, 5, 1)]
    sent = first.forward(parts, tokens=PROMPT[:12])
    assert sent.non_finite == ()
    expected = last.forward(parts, states=sent.states).logits
    spoilt = np.frombuffer(bytearray(sent.states), np.float32).reshape(12, -1)
    spoilt[5, 3] = np.nan
    assert middle.forward(parts, states=memoryview(spoilt).cast("B")).non_finite == (1,)
    output = last.forward(parts, states=memoryview(spoilt).cast("B"))
    assert output.non_finite == (1,)
    near(output.logits[[0, 2]], expected[[0, 2]])
