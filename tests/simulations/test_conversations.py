"""Loads with turns: their keys, their pace, their pauses, and how simulated workers keep and lose their prefixes."""

from collections import Counter

import pytest
import trio

from mesh.errors import MeshError
from mesh.protocol.disk_keys import KV, KeyChain, name_of
from mesh.scenarios import build_scenario
from simulations.peers.prefixes import PrefixFiles, SimulatedEntryStore
from simulations.peers.tokens import BYTE_WEIGHT
from simulations.rehearsal.causes import WaitRecord
from simulations.rehearsal.conversations import begun_turn, send_conversations
from simulations.rehearsal.figures import pauses
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.quiet_time import quiet_period
from simulations.rehearsal.virtual import simulate
from topology.scenario import ScenarioLoad

AGENT = {"turns": 5, "prompt_tokens": 6000, "turn_tokens": 100, "answer_tokens": 4, "break": "12 s"}


def scenario(load, *faults, model="llama-3.1-8b:Q4_K_M", duration="35 s", line="1 Gbit/s", **constraints):
    """A client at the owner o, and equal GPUs at a and b. The job begins at a."""
    devices = {"o": [], "a": ["L4"], "b": ["L4"]}
    sites = [{"name": name, "location": "frankfurt", "devices": own, "line": line} for name, own in devices.items()]
    job = {"model": model, "owner": "o", "weights_at": ["a", "b"], "constraints": {"context": 8192, **constraints}}
    return build_scenario({"duration": duration, "sites": sites, "jobs": job, "load": load, "faults": faults})


def longest_pause_s(seen):
    return max(pause.seconds for pause in pauses(seen))


# -- the file


def test_a_break_alone_makes_one_agent_with_as_many_turns_as_fit_and_says_so():
    built = scenario({"prompt_tokens": 7000, "break": "1 min"})
    assert built.loads == (ScenarioLoad("o", built.jobs[0].name, 7000, 128, 0, 1, 5, turn_tokens=128, break_s=60),)
    assert any("with 5 turns, a first prompt of 7000 tokens, 128 more in each" in line for line in built.assumptions)


@pytest.mark.parametrize(
    ("load", "says"),
    [
        ({**AGENT, "turns": 30}, r"load\[0\].turns: 30 turns grow to 9020 tokens, .* 8192, which holds 22: take fewer"),
        ({"turns": 1, "break": "5 s"}, r"load\[0\].break: needs at least 2 turns"),
        ({"turns": 2, "break": 5}, r"load\[0\].break: must be a time with its unit"),
        ({"think_time": "5 s"}, "did you mean 'break'"),
        ({"turns": 1000, "requests": "5/s", "turn_tokens": 1, "answer_tokens": 1}, "at most 100,000 requests"),
    ],
)
def test_a_mistake_in_a_conversation_is_one_line(load, says):
    with pytest.raises(MeshError, match=says):
        scenario(load)


# -- the pace


@pytest.mark.parametrize(
    ("pace", "asked"),
    [
        ({"streams": 1}, [(0, 0, 0), (11, 0, 1), (13, 0, 1), (24, 0, 2), (35, 1, 0), (46, 1, 1)]),
        ({"requests_per_s": 1 / 30}, [(0, 0, 0), (11, 0, 1), (30, 1, 0), (41, 1, 1)]),
    ],
)
async def test_a_stream_repeats_a_failed_turn_and_a_conversation_at_a_rate_ends(autojump_clock, pace, asked):
    seen, numbers = [], iter(range(9))

    def begin():
        number = next(numbers)

        async def ask(turn):
            seen.append((trio.current_time(), number, turn))
            await trio.sleep(1)
            return len(seen) != 2

        return ask

    load = ScenarioLoad("o", "job", 10, 1, turns=3, turn_tokens=1, break_s=10, **pace)
    await send_conversations(load, begin, lambda: 50 - trio.current_time())
    assert seen == asked


def turn(load, number, began_s, wait_s, *, is_cached=True):
    request = begun_turn(load, number, began_s)
    request.tokens_s, request.ended_s = [began_s + wait_s], began_s + wait_s
    request.cached_tokens = request.repeated_tokens * is_cached
    return request


GROWING = ScenarioLoad("o", "job", 1000, 1, streams=1, turns=4, turn_tokens=999, break_s=20)


def test_turns_that_slow_down_as_their_text_grows_are_no_pause():
    turns = [turn(GROWING, number, 30 * number, wait_s) for number, wait_s in enumerate([5, 6, 8, 10])]
    assert not list(pauses(Observations(turns)))


def test_a_lost_prefix_is_a_pause_although_another_agent_gets_tokens():
    turns = [turn(GROWING, 1, 0, 1), turn(GROWING, 3, 30, 20, is_cached=False), turn(GROWING, 1, 33, 1)]
    assert longest_pause_s(Observations(turns)) == 18


def test_a_cached_turn_that_waits_for_a_recovery_is_a_pause():
    assert longest_pause_s(Observations([turn(GROWING, 1, 0, 1), turn(GROWING, 3, 30, 20)])) == 18


def test_time_is_skipped_only_by_whole_conversations():
    turns = [turn(GROWING, number % 4, 25.0 * number, 1 if number % 4 else 5) for number in range(14)]
    assert quiet_period(turns, [GROWING], since_s=0, now_s=340) == (100, turns[-4:])
    beside = [GROWING, ScenarioLoad("o", "job", 10, 1, requests_per_s=1 / 30)]
    assert quiet_period(turns, beside, since_s=0, now_s=340) is None


# -- simulated workers


def test_a_full_disk_tier_evicts_what_was_used_longest_ago():
    keys, layout = KeyChain(bytes(40), list(range(1000))), name_of("layout")
    store = SimulatedEntryStore(PrefixFiles(), 5 * BYTE_WEIGHT * 100, lambda size_bytes: None)
    entries = [(keys.segment(end), keys.segment(end).entry(KV, layout, 0, 2)) for end in range(128, 641, 128)]
    for each in entries:
        store.write(*each, [bytes(50)] * 2)
        assert store.read(*entries[0]) == [bytes(50)] * 2
    assert [store.touch(*each) for each in entries] == [True, False, True, True, True]


def found_prefixes(built):
    """For each later turn of a run, whether it found its prefix; and the run's longest pause."""
    seen = simulate(built)
    assert not any(request.error for request in seen.requests)
    assert not seen.violations
    return [not each.has_lost_prefix for each in seen.requests if each.repeated_tokens], longest_pause_s(seen)


def test_a_cached_turn_is_no_pause():
    found, pause_s = found_prefixes(scenario(AGENT))
    assert found == [True, True] and pause_s < 0.1


def test_a_loss_between_turns_is_a_pause_although_a_replica_serves_and_the_report_says_why():
    losses = (scenario(AGENT, {"at": "20 s", "lose": site}, replicas=2) for site in "ba")  # either ring may have it
    built, seen = next((built, seen) for built in losses if (seen := simulate(built)).requests[-1].has_lost_prefix)
    assert [each.has_lost_prefix for each in seen.requests] == [False, False, True]
    pause = max(pauses(seen), key=lambda each: each.seconds)
    assert pause.seconds > 1
    assert "A turn had lost its prefix: 0 of its 6208 tokens were cached." in WaitRecord(built, seen, pause).sentences()


@pytest.mark.parametrize("disk_cache", [True, False])
def test_a_restarted_site_finds_a_prefix_on_its_disk(disk_cache):
    built = scenario(
        AGENT, {"at": "6 s", "kill": "a", "for": "1 s"}, duration="20 s", sites=["a"], disk_cache=disk_cache
    )
    assert found_prefixes(built)[0] == [disk_cache]


@pytest.mark.long
@pytest.mark.parametrize(("line", "is_copied"), [("25 Gbit/s", True), ("100 Mbit/s", False)])
def test_the_prefix_of_a_site_that_is_back_is_copied_if_that_beats_computing_it(line, is_copied):
    load = {**AGENT, "break": "60 s"}
    built = scenario(load, {"at": "20 s", "kill": "a", "for": "10 s"}, duration="70 s", line=line)
    assert found_prefixes(built)[0] == [is_copied]


@pytest.mark.long
@pytest.mark.parametrize(("backend", "is_kept"), [("ggml", False), ("pytorch", True)])
def test_only_llama_cpp_drops_a_prefix_that_many_other_tokens_have_passed(backend, is_kept):
    agent = {**AGENT, "prompt_tokens": 300, "break": "90 s"}
    others = {"requests": "8/min", "prompt_tokens": 4000, "answer_tokens": 1}
    model = "llama-3.2-1b:Q4_K_M" if backend == "ggml" else "llama-3.2-1b"
    built = scenario([agent, others], model=model, duration="95 s", disk_cache=False, backend=backend, concurrency=16)
    assert found_prefixes(built)[0] == [is_kept]


@pytest.mark.long
@pytest.mark.parametrize("shape", [{"stages": 2}, {"shards": 2}, {"standbys": 1}], ids=str)
@pytest.mark.parametrize("fault", ["kill", "lose", "freeze", "drain"])
@pytest.mark.parametrize("at", ["1 s", "8 s"])
def test_no_token_of_a_conversation_changes_whatever_is_loaded_from_disk(shape, fault, at):
    load = {**AGENT, "streams": 2, "prompt_tokens": 3000, "break": "6 s"}
    built = scenario(
        load, {"at": at, fault: "b" if "stages" in shape else "a", "for": "4 s"}, line="25 Gbit/s", **shape
    )
    found_prefixes(built)


@pytest.mark.long
@pytest.mark.parametrize("pace", [{"streams": 1}, {"streams": 2}, {"requests": "2/min"}], ids=str)
def test_skipping_quiet_time_changes_no_count_of_turns(pace, monkeypatch):
    built = scenario({**AGENT, "prompt_tokens": 1000, **pace}, duration="20 min")
    skipping = simulate(built)
    monkeypatch.setattr("simulations.rehearsal.virtual_timeline.quiet_period", lambda *_, **__: None)
    whole = simulate(built)
    assert skipping.skipped and not whole.skipped
    counted = Counter(each.prompt_tokens for each in skipping.requests for _ in range(each.count))
    assert counted == Counter(each.prompt_tokens for each in whole.requests)
