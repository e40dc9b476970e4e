"""`python -m benchmarks.jobs.soak`: a seed fixes its faults, and its figures hide no wait and no failure."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import islice

import pytest

from benchmarks.compute.llama_cpp import DEFAULT_MODEL
from benchmarks.jobs.soak.__main__ import main, report
from benchmarks.jobs.soak.clients import attempt, by_http
from benchmarks.jobs.soak.cluster import Census
from benchmarks.jobs.soak.faults import Aim, Fault, FaultKind, draw
from benchmarks.jobs.soak.figures import Attempt, Client, Strike, figures, surplus
from benchmarks.jobs.soak.questions import MARGIN, Question, is_steady
from benchmarks.jobs.soak.run import Outcome
from simulations.wide_area import Sites, WideAreaUnavailable

PYTHON, HTTP = Client("python", "a"), Client("http", "b")


def answered(client, *arrivals_s, began_s=None, text="one two"):
    return Attempt(
        client, arrivals_s[0] if began_s is None else began_s, arrivals_s[-1], [*arrivals_s], "one two", text
    )


def failed(client, began_s, ended_s, text=""):
    return Attempt(client, began_s, ended_s, [], "one two", text, "refused")


def strike(at_s, kind=FaultKind.KILL_PEER, site="c", promised_s=3.0):
    return Strike(kind, site, [], promised_s, "", [], (), at_s, undone_s=at_s + 5)


def test_a_seed_fixes_the_faults():
    assert list(islice(draw(1), 20)) == list(islice(draw(1), 20)) != list(islice(draw(2), 20))


@pytest.mark.parametrize("seed", range(5))
def test_each_round_has_every_kind_and_strikes_workers_only_where_there_are_some(seed):
    faults = draw(seed)
    for _ in range(4):
        drawn = list(islice(faults, len(FaultKind)))
        assert {fault.kind for fault in drawn} == set(FaultKind)
        assert all(fault.aim is Aim.STAGE for fault in drawn if not fault.kind.stops_peer)


@pytest.mark.parametrize(
    ("aim", "pick", "stages", "site"),
    [
        (Aim.OWNER, 0.9, "bc", "a"),
        (Aim.STAGE, 0.0, "cb", "b"),
        (Aim.STAGE, 0.99, "cb", "c"),
        (Aim.STAGE, 0.99, "", "d"),
        (Aim.ANY, 0.99, "bc", "d"),
    ],
)
def test_a_fault_strikes_a_site_of_its_aim(aim, pick, stages, site):
    assert Fault(FaultKind.KILL_PEER, aim, pick, 5, 5).site(owner="a", stages=stages, sites="abcd") == site


def test_an_answer_with_one_close_call_is_no_reference():
    sure, close = ([("a", -0.5), ("a", -0.5), ("b", -0.5 - lead)] for lead in (MARGIN, MARGIN - 0.1))
    assert is_steady([sure, sure])
    assert not is_steady([sure, close])


def test_wrong_repeated_and_missing_tokens_count_even_before_an_error():
    wrong = [answered(PYTHON, 1, text=text) for text in ("one too", "one one two", "one", "")]
    wrong.append(failed(PYTHON, 1, 1, "two"))
    seen = figures([*wrong, failed(PYTHON, 1, 1, "one"), answered(PYTHON, 2)], [])
    assert (seen.wrong_answers, seen.right_answers, seen.failed_otherwise) == (wrong, 1, 2)


def test_each_fault_has_the_longest_wait_until_the_next_and_is_held_to_its_promise():
    attempts = [answered(PYTHON, 0, 0.5, 2.5, 3, 7, 8, 9), answered(HTTP, 0, 0.25, 1.5, 2, 3, 4, 5, 6, 7, 8, 9)]
    seen = figures(attempts, [strike(1), strike(4), strike(7.5, promised_s=None)])
    assert [(each.pause_s, each.broke_promise) for each in seen.pauses] == [(2, False), (4, True), (1, False)]
    assert (seen.calm_wait_s, seen.median_pause_s, seen.longest_pause_s) == (0.5, 2, 4)
    assert (seen.broken_promises, seen.unpromised) == (1, 1)


def test_a_wait_goes_on_through_failed_attempts():
    attempts = [answered(HTTP, 0, 1), failed(HTTP, 1, 3), failed(HTTP, 4, 6), answered(HTTP, 8, began_s=7)]
    seen = figures(attempts, [strike(2)])
    assert (seen.longest_pause_s, seen.pauses[0].ended_after_s) == (7, 6)
    assert [(each.client, each.fault, each.error, each.count) for each in seen.failures] == [(HTTP, 1, "refused", 2)]


def test_a_wait_that_no_token_ends_counts():
    assert figures([answered(PYTHON, 0, 1), failed(PYTHON, 1, 121)], [strike(2)]).longest_pause_s == 120


def test_a_client_whose_own_peer_is_stopped_is_not_held_to_the_promise():
    attempts = [answered(PYTHON, 0, 9), answered(HTTP, 0, 2, 4, 6, 8, 9)]
    (killed,) = figures(attempts, [strike(1, site="a")]).pauses
    (drained,) = figures(attempts, [strike(1, FaultKind.DRAIN, "a")]).pauses
    assert (killed.pause_s, killed.failover_s, drained.pause_s, drained.failover_s) == (2, 9, 9, None)


@pytest.mark.parametrize(
    ("failure", "fault", "with_peer"),
    [
        (failed(HTTP, 9, 11), strike(10, site="b"), True),
        (failed(HTTP, 14, 16), strike(10, FaultKind.FREEZE_PEER, "b"), True),
        (failed(HTTP, 8, 9), strike(10, site="b"), False),
        (failed(HTTP, 15.5, 16), strike(10, site="b"), False),
        (failed(HTTP, 11, 12), strike(10, FaultKind.KILL_WORKER, "b"), False),
        (failed(HTTP, 11, 12), strike(10, site="a"), False),
        (failed(PYTHON, 11, 12), strike(10, site="a"), False),
    ],
)
def test_only_an_http_client_fails_with_its_peer_and_only_while_that_is_down(failure, fault, with_peer):
    seen = figures([failure, answered(Client("python", "c"), 0, 20)], [fault])
    assert (seen.failed_with_peer, seen.failed_otherwise) == (with_peer, not with_peer)


def test_a_missing_worker_does_not_make_up_for_a_surplus_one():
    assert surplus({"a": 2, "b": 0, "c": 1, "d": 1}, ["a/cpu0", "a/cpu0", "b/cpu0", "d/cpu0"], {}) == {"a": 1, "c": 1}


def test_a_worker_that_its_site_reports_as_idle_is_not_surplus():
    assert surplus({"a": 2, "b": 2, "c": 1}, ["a/cpu0"], {"a": 1, "b": 1, "d": 1}) == {"b": 1, "c": 1}


ONE, TWO = (b'data: {"choices": [{"text": "%s"}]}\n\n' % text for text in (b"one", b" two"))


@pytest.mark.parametrize(
    ("status", "body", "text", "error"),
    [
        (200, ONE + b": keep-alive\n\n" + TWO + b"data: [DONE]\n\n", "one two", ""),
        (200, ONE + TWO[:12], "one", "HTTPException: the stream was cut short"),
        (200, ONE + b'data: {"error": "lost"}\n\ndata: [DONE]\n\n', "one", 'HTTPException: "lost"'),
        (503, b"no ring", "", "HTTPException: 503 no ring"),
    ],
)
def test_an_http_attempt_fails_unless_its_stream_ends_well(status, body, text, error):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.handle_request)).start()
        done = attempt(HTTP, Question("", "one two"), by_http(f"127.0.0.1:{server.server_port}", "model", ""))
        thread.join()
    assert (done.text, done.error, done.is_wrong) == (text, error, False)


def test_a_soak_that_broke_off_still_reports_what_its_clients_saw(capsys):
    seen = figures([answered(PYTHON, 0, 1, text="one too"), failed(PYTHON, 1, 121)], [strike(2)])
    report(Outcome(seen, Census([], {}, {}, {}, {}, {}), None, "no answer"))
    printed = capsys.readouterr().out
    assert all(words in printed for words in ("120.0 s", "refused", "got 'one too'", "broke off: no answer"))


def test_a_missing_model_is_named_before_any_peer_starts(tmp_path, capsys):
    with pytest.raises(SystemExit):
        main(["--model", str(tmp_path / "none.gguf")])
    assert "there is no file" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.skipif(not DEFAULT_MODEL.exists(), reason="needs the small model: `make setup`")
def test_real_peers_answer_rightly_through_a_fault(tmp_path):
    try:
        with Sites(2):
            pass
    except WideAreaUnavailable as error:
        pytest.skip(str(error))
    file = tmp_path / "soak.json"
    command = [sys.executable, "-m", "benchmarks.jobs.soak", "--minutes", "0", "--json", str(file)]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    outcome = json.loads(file.read_text())
    assert outcome["clients"]["right_answers"] and len(outcome["clients"]["pauses"]) == 1
    assert len(outcome["end"]["owners"]) == 1 and sum(outcome["end"]["workers"].values())
    assert outcome["end"]["surplus_workers"] == {}
