"""The real ring in virtual time, with backends that only take time."""

from __future__ import annotations

import json

import pytest

from benchmarks.emulated.__main__ import main, tokens_per_s
from benchmarks.emulated.backend import TimedBackend, counting, linear, tabulated
from benchmarks.emulated.record import greedy, proposals
from benchmarks.emulated.recording import RecordedAnswer, Recording, write
from benchmarks.emulated.ring import EmulatedDraft, EmulatedLink, EmulatedRing, RingCosts, _whole
from benchmarks.emulated.trees import tokens_per_tree
from benchmarks.emulated.virtual_time import VirtualTime

#: A third of SmolLM2-1.7B in Q4_0 on one thread, and SmolLM2-135M, over sites 80 ms apart.
THIRD = tabulated([0.025, 0.045, 0.065, 0.069, 0.088, 0.115, 0.132, 0.132])
CPUS = RingCosts([THIRD] * 3, tabulated([0.008, 0.018, 0.029, 0.026]), EmulatedLink(0.04), 4096)


@pytest.mark.parametrize("stages", [1, 3])
def test_a_token_takes_the_time_of_all_stages_and_links(stages):
    with EmulatedRing(counting(100), [linear(0.03, 0.002)] * stages, EmulatedLink(0.04)) as ring:
        (answer,) = ring.generate([[1, 2, 3]], 10)
    assert answer.tokens == list(range(4, 14))
    assert answer.times_s[-1] - answer.times_s[-2] == pytest.approx(0.03 if stages == 1 else 0.21)


def test_processes_share_the_cores_while_too_many_compute():
    time, ended = VirtualTime(cores=2), []
    for seconds in (1.0, 1.0, 2.0):
        process = time.process()
        process.start(lambda process=process, seconds=seconds: (process.compute(seconds), ended.append(time())))
    time.run()
    assert ended == pytest.approx([1.5, 1.5, 2.5])


def test_the_recorded_pair_nearly_doubles_the_rate_of_three_far_cpus_with_the_same_text():
    recording = Recording()
    del recording.answers[3:]
    assert tokens_per_s(recording, CPUS, 1, drafts=True, cores=2) > 1.7 / (3 * 0.025 + 0.12)


def test_drafts_cost_16_streams_nothing():
    recording = Recording()
    drafted, plain = (tokens_per_s(recording, CPUS, 16, drafts=drafts, cores=2) for drafts in (True, False))
    assert drafted > 0.98 * plain, "the order of batches alone makes a difference of 1 %"


def test_the_draft_model_reads_every_prompt_while_the_ring_does():
    model = counting(100)
    with EmulatedRing(model, CPUS.stages, CPUS.link, draft=EmulatedDraft(model, linear(0.008, 0.005))) as ring:
        ring.generate([[1, 2, 3]], 6)
        (answer,) = ring.generate([list(range(20, 60))], 8)
    assert answer.times_s[2] - answer.times_s[1] < 0.06, "the first draft follows the first token by one step"


def test_a_recording_has_the_greedy_answers_and_the_choices_before_each_token():
    model = TimedBackend(_whole(64, 2), counting(50), linear(0, 0), lambda seconds: None)
    assert greedy(model, [[1, 2, 3], [1, 2, 7, 9]], 4, eos={11}) == [[4, 5, 6, 7], [10, 11]]
    assert proposals(model, [5, 6], [7, 0, 30], 2).ranks() == [0, 1, None]


def test_a_tree_gains_where_the_second_choice_is_right():
    answer = RecordedAnswer([0], [1] * 41, [[2, 1]] * 41, [[0.5, 0.5]] * 41)
    assert tokens_per_tree([answer], 1) == 1 and tokens_per_tree([answer], 7) > 2.8


@pytest.mark.parametrize("head", [False, True])
@pytest.mark.in_ci(rows=1)
def test_trees_beat_chains_where_rows_are_cheap_and_change_nothing_on_cpus(head):
    recording = Recording()
    del recording.answers[1:]
    gpus = RingCosts([linear(0.008, 0.0004)] * 6, linear(0.002, 0.0001), EmulatedLink(0.017), 4)
    on_gpus, on_cpus = (
        [tokens_per_s(recording, costs, 1, drafts=True, trees=trees, head=head) for trees in (True, False)]
        for costs in (gpus, CPUS)
    )
    assert on_gpus[0] > 1.1 * on_gpus[1] and on_cpus[0] == pytest.approx(on_cpus[1])


def test_the_command_labels_its_figures_as_emulated(tmp_path, capsys):
    write(tmp_path / "pair.json", Recording().answers[:1], target="large", draft="small")
    main(
        ["--recording", str(tmp_path / "pair.json"), "--streams", "1", "--acceptance", "0.8", "--mbits=1000", "--json"]
    )
    document = json.loads(capsys.readouterr().out)
    (rates,) = document["rates"]
    assert document["emulated"] and document["acceptance"] == pytest.approx(0.8)
    assert rates["undrafted_tokens_per_s"] == pytest.approx(1 / 0.15, rel=0.02) and rates["tokens_per_s"] > 20


@pytest.mark.parametrize(
    "text", ["", "[]", '{"version": 2}', '{"version": 1, "target": "", "draft": "", "answers": []}']
)
def test_a_file_that_is_no_recording_gets_one_line(tmp_path, text):
    (tmp_path / "pair.json").write_text(text)
    with pytest.raises(SystemExit, match="is not a recording"):
        main(["--recording", str(tmp_path / "pair.json")])


def speed_up(whole, shares, draft, *, head=False):
    """One stream's rate on stages 2 ms apart with these shares of a model's time, over that of plain decoding."""
    recording = Recording()
    del recording.answers[2:]
    stages = [lambda rows, share=share: share * whole(rows) for share in shares]
    costs = RingCosts(stages, draft, EmulatedLink(0.001, 125e6), 4096)
    return tokens_per_s(recording, costs, 1, drafts=True, head=head) * whole(1)


@pytest.mark.parametrize(
    ("shares", "draft", "head"), [([0.45, 0.55], CPUS.draft, False), ([0.52, 0.48], linear(0.003, 0.0003), True)]
)
def test_windows_in_flight_make_two_near_cpus_faster_than_one(shares, draft, head):
    assert speed_up(lambda rows: 3 * THIRD(rows), shares, draft, head=head) > 1.2


def test_a_single_device_uses_its_draft_model_where_rows_are_cheap():
    assert speed_up(linear(0.075, 0.006), [1], linear(0.004, 0.0003)) > 1.4
    assert speed_up(lambda rows: 3 * THIRD(rows), [1], CPUS.draft) > 0.97
