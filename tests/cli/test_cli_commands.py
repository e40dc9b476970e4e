"""Each verb against the fake peer: what it prints, where, and how it exits."""

import io
import json
import os
import select
import signal
import subprocess
import sys
import termios
from dataclasses import replace

import networkx as nx
import pytest
from rich.cells import cell_len

from mesh.cli import main
from mesh.cli.frame import print_json, write_anything
from mesh.cli.tables import show_layout, show_members
from mesh.cli.view.jobs import show_top
from mesh.cli.view.top import rates
from tests.support.client import fake_peer
from tests.support.client.fake_peer import PLAN, SNAPSHOT
from topology.files.cluster import cluster_document, read_cluster
from topology.plan import Replica
from topology.snapshot import Snapshot

SHAPE = {"layers": 2, "hidden": 64, "heads": 4, "kv_heads": 2, "head_dim": 16, "intermediate": 128, "vocab": 320}
SHAPE |= {"tied_embeddings": False, "bytes_per_parameter": 2}


@pytest.fixture
def run(peer, capsys):
    def command(*arguments: str) -> tuple[int, str, str]:
        code = main(arguments)
        out, err = capsys.readouterr()
        return code, out, err

    return command


def test_status_names_site_and_members(run, peer):
    code, out, err = run("status", "--verbose")
    assert (code, err) == (0, "")
    assert f"berlin at {peer.address}" in out and "alive" in out and "no jobs" in out
    assert json.loads(run("status", "--json")[1])["site"] == "berlin"


def test_the_members_are_a_document_with_a_version(run):
    document = json.loads(run("members", "--json")[1])
    assert document["version"] == 1 and document["members"]


def test_members_names_the_version_of_the_gossip_keys(capsys):
    show_members({"identity": {"cluster": "lab", "keyring": 3}, "members": []})
    assert "cluster lab, gossip keys 3" in capsys.readouterr().out


def test_topology_shows_the_matrix(run):
    code, out, _ = run("topology")
    tail = out.partition("? unknown)")[2]
    matrix = {line.split()[0]: line.split()[1:] for line in tail.splitlines() if line.strip()}
    assert code == 0 and "~ estimated" in out
    assert matrix["berlin"] == ["-", "~181.0", "25.1"] and matrix["lima"] == ["x", "-", "?"]


def test_the_topology_as_json_is_a_cluster_file_with_its_defaults(run):
    document, plain = json.loads(run("topology", "--json")[1]), json.loads(json.dumps(cluster_document(SNAPSHOT)))
    assert read_cluster(document) == read_cluster(plain)
    assert {"from", "rtt_ms", "loss", "via"} <= set(document["links"][0]) and "source" not in document["links"][0]
    with pytest.raises(TypeError, match="a cluster file, not a snapshot"):
        Snapshot.from_dict(document)


def test_a_running_mesh_and_its_file_export_the_same_graphml(run, tmp_path):
    cluster = tmp_path / "cluster.json"
    cluster.write_text(run("topology", "--json")[1])
    code, out, err = run("topology", "--graphml")
    assert (code, err) == (0, "")
    graph = nx.parse_graphml(out)
    assert Snapshot.from_graph(graph) == read_cluster(json.loads(cluster.read_text()))[0]
    of_file = nx.parse_graphml(run("topology", "--cluster", str(cluster), "--graphml")[1])
    assert Snapshot.from_graph(of_file).links == Snapshot.from_graph(graph).links
    assert dict(of_file.nodes(data="devices")) == dict(graph.nodes(data="devices"))
    for wrong in (["--graphml", "--json"], ["--cluster", str(cluster), "--watch"], ["--cluster", str(tmp_path / "no")]):
        code, out, err = run("topology", *wrong)
        assert (code, out, err.count("\n")) == (2, "", 1)


def test_what_topology_prints_as_json_can_be_planned_with_offline(run, tmp_path):
    cluster, model = tmp_path / "cluster.json", tmp_path / "model.json"
    cluster.write_text(run("topology", "--json")[1])
    model.write_text(json.dumps(SHAPE))
    code, out, err = run("plan", str(model), "--cluster", str(cluster), "--origin", "berlin", "--json")
    assert (code, err) == (0, "")
    assert {shard["site"] for stage in json.loads(out)["stages"] for shard in stage["shards"]} <= {"berlin", "oslo"}


def test_plan_shows_stages_ring_predictions_and_reasons(run, peer):
    code, out, _ = run("plan", "org/model", "-c", "max_sites=2", "-c", "sites=oslo,berlin")
    assert code == 0
    for words in ("pipeline: berlin -> oslo -> berlin", "0..2", "80.0 tokens/s", "12.5 ms", "for [its] link is short"):
        assert words in out
    assert json.loads(peer.submitted[0].constraints_json) == {"max_sites": 2, "sites": ["berlin", "oslo"]}
    document = json.loads(run("plan", "org/model", "--json")[1])
    assert (document["version"], document.pop("left_out")) == (1, []) and document == json.loads(
        json.dumps(PLAN.to_dict())
    )


def test_submit_prints_the_id_alone_on_stdout(run):
    code, out, err = run("submit", "org/model")
    assert (code, out) == (0, "job-1\n") and "pipeline over berlin -> oslo" in err
    code, out, err = run("submit", "org/model", "--no-wait", "--json")
    assert code == 0 and json.loads(out)["state"] == "planning" and err == ""
    assert json.loads(run("submit", "org/model", "--json")[1])["state"] == "ready"


def test_a_job_that_was_there_already_is_named_and_another_is_had_for_the_asking(run):
    run("submit", "served/model")
    code, out, err = run("submit", "served/model")
    assert (code, out) == (0, "job-1\n") and "already served as job job-1" in err
    code, out, err = run("submit", "served/model", "--no-share")
    assert (code, out) == (0, "job-2\n") and "already" not in err


def test_generate_streams_text_to_stdout(run, peer):
    run("submit", "org/model")
    code, out, err = run("generate", "job-1", "The", "--max-tokens", "3", "--stop", "x", "--stop", "y")
    assert (code, out, err) == (0, "The sea is\n", "the answer was cut off after 3 tokens; --max-tokens allows more\n")
    assert list(peer.generated[0].stop) == ["x", "y"]
    document = json.loads(run("generate", "job-1", "The", "--json", "--temperature", "1", "--seed", "5")[1])
    assert document["job"] == "job-1" and document["text"] == "The sea is wide and old." and document["seed"] == 5
    assert document["token_ids"] == [0, 1, 2, 3, 4, 5, 6] and document["timings"] == {"decode_tokens_per_s": 50.0}


def test_a_prompt_that_ends_at_once_is_told_of_chat(run):
    run("submit", "silent/model")
    assert "give --chat" in run("generate", "job-1", "Why?")[2]
    assert "--chat" not in run("generate", "job-1", "--chat", "Why?")[2]


def test_generate_reads_stdin_and_speaks_chat(run, peer, monkeypatch):
    run("submit", "org/model", "--no-wait")
    monkeypatch.setattr("sys.stdin", io.StringIO("from a pipe"))
    assert run("generate", "job-1", "-", "--chat")[0] == 0
    assert peer.generated[0].chat.messages[0].content == "from a pipe"


def test_ps_shows_what_runs_and_all_that_ended_for_the_asking(run):
    assert run("ps")[1] == "no jobs\n"
    run("submit", "org/model")
    document = json.loads(run("ps", "--json")[1])
    assert "berlin, oslo" in run("ps")[1] and (document["version"], document["jobs"][0]["id"]) == (1, "job-1")
    assert run("cancel", "job-1") == (0, "", "job job-1 is cancelled\n")
    assert json.loads(run("cancel", "job-1", "--json")[1])["state"] == "cancelled"
    assert run("ps")[1] == "no jobs\n" and "cancelled" in run("ps", "--all")[1]
    run("submit", "bad/worker")
    assert run("ps")[1] == "no jobs\n1 failed: `mesh ps --all` says why\n"


def test_a_job_is_called_by_its_models_name_while_that_says_which(run, peer):
    run("submit", "org/model")
    assert run("generate", "MODEL", "The", "--max-tokens", "1")[:2] == (0, "The\n")
    run("submit", "org/model")
    code, out, err = run("cancel", "model")
    assert (code, out) == (3, "") and "several jobs are called 'model'" in err and "job-2 (org/model, ready)" in err
    run("cancel", "job-1")
    assert run("cancel", "model") == run("stop", "model") == (0, "", "job job-2 is cancelled\n")
    for command in (("generate", "model", "The"), ("verify", "model")):
        assert run(*command) == (9, "", "error: model is not served any more: `mesh run org/model` loads it\n")


def test_every_ring_of_a_job_is_shown(run, monkeypatch):
    replica = Replica(PLAN.stages[1:], share=0.5, token_ms=9.0, tokens_per_s=111.0)
    monkeypatch.setattr(fake_peer, "PLAN", replace(PLAN, replicas=(replica,)))
    assert "pipeline over berlin -> oslo; oslo, 12.5 ms" in run("submit", "org/model")[2]
    assert "berlin, oslo; oslo" in run("ps")[1]


def test_a_job_is_granted_when_it_is_submitted_or_later(run, peer):
    run("submit", "org/model", "--no-wait", "--for", "bob", "--for", "eve")
    assert list(peer.submitted[0].users) == ["bob", "eve"]
    assert run("grant", "job-1", "kim", "lee") == (0, "", "job job-1 may be used by kim, lee\n")
    assert json.loads(run("grant", "job-1", "ada", "--json")[1])["granted"] == ["kim", "lee", "ada"]
    assert run("grant", "job-9", "kim")[0] == 7


def test_a_quota_that_is_no_size_is_told_before_anybody_is_asked(run):
    code, _, err = run("token", "create", "ada", "--memory", "32")
    assert code == 2 and "memory: '32' is not a size" in err


def test_peer_option_wins_over_the_environment(run):
    code, _, err = run("status", "--peer", "127.0.0.1:1")
    assert code == 4 and err.startswith("error: nobody answers at 127.0.0.1:1: start a peer there with `mesh up -d`")
    assert err.endswith("or name another with --peer\n")


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["status", "--peer", "no:where"], 2, "peer: 'no:where' is not HOST:PORT"),
        (["frobnicate"], 2, "No such command 'frobnicate'"),
        (["plan"], 2, "Missing argument 'MODEL' (see `mesh plan --help`)"),
        (["status", "--jsn"], 2, "--json"),
        (["submit", "m", "--timeout", "soon"], 2, "--timeout"),
        (["plan", "m", "--strategy", "pipelin"], 3, "did you mean 'pipeline'"),
        (["plan", "m", "-c", "max_site=2"], 3, "did you mean 'max_sites'"),
        (["plan", "m", "-c", "max_sites"], 3, "is not KEY=VALUE"),
        (["plan", "m", "-c", "max_sites=1", "-c", "max_sites=2"], 3, "given twice"),
        (["generate", "job-1"], 2, "Missing argument 'PROMPT'"),
        (["generate", "job-1", ""], 3, "the prompt is empty"),
        (["generate", "job-1", "x", "--temperature", "-1"], 3, "temperature"),
        (["submit", "no/model"], 5, "no model 'no/model'"),
        (["plan", "too/big"], 6, "8 GiB missing"),
        (["cancel", "job-9"], 7, "no job 'job-9' is known here"),
        (["submit", "slow/load", "--timeout", "0.2"], 13, "still loading"),
        (["submit", "bad/worker"], 14, "cpu:0 ran out of memory"),
    ],
)
def test_a_mistake_is_one_line_and_an_exit_code(run, arguments, code, says):
    got, out, err = run(*arguments)
    assert (got, out) == (code, "") and err.startswith("error: ") and says in err and err.count("\n") == 1
    got, out, err = run(*arguments, "--json")
    assert (got, out) == (code, "") and says in json.loads(err)["message"] and json.loads(err)["error"]


def test_debug_shows_the_trace(run):
    code, _, err = run("cancel", "job-9", "--debug")
    assert code == 7 and "Traceback" in err and err.splitlines()[-1].startswith("error: no job")


def test_a_fault_of_ours_is_one_line_too(run, monkeypatch):
    monkeypatch.setattr("mesh.client.blocking.Mesh.status", lambda self: {}["missing"])
    code, out, err = run("status")
    assert (code, out) == (70, "") and err.count("\n") == 1 and "internal: KeyError" in err


def test_names_from_afar_do_not_drive_the_terminal(run, peer):
    peer.jobs["\x1b[31mred"] = peer._status("\x1b[31mred", "[bold]m", "failed", "job-failed", "it\x07 broke")
    out = run("ps", "--all")[1]
    assert "\x1b" not in out and "\x07" not in out and "[bold]m" in out


@pytest.mark.parametrize("columns", ["60", "200"])
def test_ps_shows_the_name_that_a_job_was_given(run, peer, terminal, columns):
    terminal(columns)
    run("submit", "org/model")
    peer.jobs["job-1"].names.append("pet")
    assert "pet" in run("ps")[1].split()


def test_a_plan_is_headed_by_the_format_of_its_weights(capsys):
    shard = replace(PLAN.stages[0].shards[0], backend="ggml", format="q4_1")
    show_layout(replace(PLAN, stages=tuple(replace(stage, shards=(shard,)) for stage in PLAN.stages)))
    assert "layers in ggml q4_1, context" in capsys.readouterr().out


def test_explain_says_what_happens_and_what_to_do(run, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")  # which a pipe ignores
    run("submit", "org/model")
    assert run("explain", "model")[1].splitlines() == [
        "where:   org/model (job job-1) runs on berlin/cpu:0 + berlin/cpu:1 (layers 0-2), then oslo/cpu:0 (layers 3-3)",
        "why:     it was planned for as few sites as fit, then the least predicted latency",
        "context: 256 tokens, all that the model allows",
        "speed:   80.0 tokens/s predicted; no answer has been measured yet",
        "limit:   the network, 80% by prediction; fewer or closer sites would help",
    ]
    out = run("explain", "model", "--verbose")[1]
    for words in ("job job-1, org/model, owned by berlin: ready", "next: `mesh run job-1`", "for [its] link is short"):
        assert words in out
    run("submit", "bad/worker")
    document = json.loads(run("explain", "job-2", "--json")[1])
    assert document["happening"] == "cpu:0 ran out of memory" and "mesh logs" in document["next"]


def test_a_plan_has_an_index_that_tells_whether_it_changed(run, peer, monkeypatch):
    index = json.loads(run("plan", "org/model", "--json")[1])["index"]
    assert run("plan", "org/model", "--check-index", index)[0] == 0
    monkeypatch.setattr(fake_peer, "PLAN", replace(PLAN, stages=PLAN.stages[1:]))
    assert run("plan", "org/model", "--check-index", index)[0] == 1
    assert run("plan", "too/big", "--check-index", index)[0] == 255
    run("submit", "org/model", "--check-index", index)
    assert peer.submitted[-1].index == index


def test_plan_names_what_the_constraints_leave_out(run):
    out = run("plan", "org/model", "-c", "regions=eu")[1]
    assert ["lima", "regions", "its", "region", "is", "sa"] in [line.split() for line in out.splitlines()]


def test_rtt_and_reach_show_links_and_what_to_do_about_lost_ones(run):
    assert "25.1" in run("rtt", "oslo")[1] and "25.3" in run("rtt", "berlin", "oslo")[1]
    assert run("rtt", "oslo", "paris")[0] == 2
    code, out, _ = run("reach", "--json")
    gaps = {gap["where"]: gap["advice"] for gap in json.loads(out)["gaps"]}
    assert code == 1 and "`mesh forget rome`" in gaps["rome"] and "firewall rule" in gaps["berlin - lima"]


def test_only_a_lost_site_is_forgotten(run, peer):
    assert run("forget", "rome") == (0, "", "rome is forgotten by berlin\n")
    assert run("forget", "berlin")[0] == run("forget", "paris")[0] == 2
    assert peer.forgotten == ["rome"]


def test_the_log_is_read_from_afar(run, peer):
    assert run("logs", "--last", "2")[1] == "now mesh.app line 0\nnow mesh.app line 1\n"
    assert json.loads(run("logs", "--last", "1", "--json")[1])["text"] == "line 0"
    assert run("events")[1].endswith(" rome is lost\n")
    assert run("logs", "--last", "0", "--level", "debug")[0] == 0 and peer.levels == ["", "", "debug"]


@pytest.mark.parametrize(("verb", "last"), [("logs", "line 0"), ("events", "rome is lost")])
def test_what_is_followed_comes_through_a_pipe_at_once_until_ctrl_c(spawn, peer, verb, last):
    command = [sys.executable, "-m", "mesh.cli", verb, "-n", "1", "-f"]
    buffered = {**os.environ, "PYTHONUNBUFFERED": ""}
    process = spawn(command, stdout=subprocess.PIPE, text=True, env=buffered)
    assert process.stdout.readline().endswith(f" {last}\n")
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 130


@pytest.mark.parametrize("model", ["org/model", f"a-long-owner/Llama-{'very-' * 30}Q4_K_M.gguf", "模型" * 50])
def test_ps_and_top_fit_80_columns_with_one_line_a_job(run, peer, terminal, capsys, model):
    site, error = "s" * 63, f"no plan is left after the loss of {'s' * 63}, and none came back"
    for job, state, why in (("0123456789ab", "recovering", ""), ("ba9876543210", "failed", error)):
        peer.jobs[job] = peer._status(job, model, state, "job-failed" if why else "", why)
        peer.jobs[job].plan_json = json.dumps(PLAN.to_dict()).replace("berlin", site)
    before = run("ps", "--all", "--json")
    terminal(80)
    assert run("ps", "--all", "--json") == before
    ps = run("ps", "--all")[1]
    job = {"job": "0123456789ab", "model": model, "state": "recovering", "owner": site, "tokens_per_s": 1234.5}
    device = {"name": "d" * 32, "memory_bytes": 1000 << 30, "free_bytes": 0, "slowdown": 12}
    members = [{"state": state} for state in ("alive", "suspect", "dead")]
    show_top({"site": site, "members": members, "devices": [device], "jobs": [job]})
    top = capsys.readouterr().out
    for out in (ps, top):
        assert max(map(cell_len, out.splitlines())) <= 80
        (line,) = (line for line in out.splitlines() if "0123456789ab" in line)
        assert model.rpartition("/")[2][:4] in line and model[-4:] in line and "recovering" in line
    assert error in " ".join(ps.split()) and "1234.5" in top


def test_q_ends_top_and_leaves_the_terminal_as_it_was(peer, spawn):
    keyboard, terminal = os.openpty()
    before = termios.tcgetattr(terminal)
    code = "import os, sys; from mesh.cli import main; os.login_tty(0); sys.exit(main(['top']))"
    process = spawn([sys.executable, "-c", code], stdin=terminal, stdout=terminal, stderr=terminal)
    with os.fdopen(keyboard, "r+b", buffering=0) as screen, os.fdopen(terminal):
        assert select.select([screen], [], [], 60)[0]
        screen.write(b"q")
        assert process.wait(20) == 0, screen.read(4096)
        assert termios.tcgetattr(keyboard) == before


def test_top_shows_the_jobs_that_come(run, peer, monkeypatch):
    def sleep(seconds):
        if peer.jobs:
            peer.jobs.clear()
            raise KeyboardInterrupt
        peer.jobs["job-1"] = peer._status("job-1", "org/model", "ready")

    monkeypatch.setattr("mesh.cli.view.top.time.sleep", sleep)
    code, out, _ = run("top")
    assert code == 130 and "berlin: 1 online" in out and "org/model" in out
    assert [job["job"] for job in json.loads(run("top", "--json")[1])["jobs"]] == ["job-1"]


def test_top_takes_rates_of_the_jobs_that_were_counted_twice():
    before = {"jobs": [{"job": "a", "tokens": 10}, {"job": "b"}]}
    now = {"jobs": [{"job": "a", "tokens": 40}, {"job": "b"}, {"job": "c", "tokens": 5}]}
    assert [job["tokens_per_s"] for job in rates(before, now, 2.0)["jobs"]] == [15.0, None, None]


def test_a_plan_that_is_watched_is_made_again_and_shown_once(run, peer, monkeypatch):
    def sleep(seconds):
        if len(peer.submitted) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("mesh.cli.answer.time.sleep", sleep)
    code, out, _ = run("plan", "org/model", "--watch")
    assert code == 130 and out.count("index: ") == 1
    assert run("plan", "org/model", "--watch", "--check-index", "0")[0] == 2


def test_watch_prints_what_has_changed(run, peer, monkeypatch):
    def sleep(seconds):
        if peer.jobs:
            raise KeyboardInterrupt
        peer.jobs["job-1"] = peer._status("job-1", "org/model", "ready")

    monkeypatch.setattr("mesh.cli.answer.time.sleep", sleep)
    code, out, _ = run("ps", "--json", "--watch")
    assert code == 130 and [len(json.loads(line)["jobs"]) for line in out.splitlines()] == [0, 1]


def test_the_version_is_told(run):
    code, out, err = run("--version")
    assert (code, err) == (0, "") and out.startswith("isthmus")


def test_a_variable_that_nothing_reads_gets_a_warning(run, monkeypatch):
    monkeypatch.setenv("MESH_PEEER", "127.0.0.1:7700")
    monkeypatch.setenv("MESH_MYAPP_ID", "7")
    code, out, err = run("status")
    assert code == 0 and "berlin" in out
    assert err.splitlines() == [
        "warning: MESH_MYAPP_ID in the environment is ignored: no such variable",
        "warning: MESH_PEEER in the environment is ignored: no such variable, did you mean MESH_PEER?",
    ]
    assert [list(json.loads(line)) for line in run("status", "--json")[2].splitlines()] == [["warning"]] * 2
    assert json.loads(run("cancel", "nothing", "--json")[2])["error"] == "job-not-found"


@pytest.mark.parametrize("keep", [False, True])
def test_generate_submits_a_model_for_one_prompt(run, peer, keep):
    options = ("-c", "max_sites=1", "--strategy", "pipeline", "--timeout", "30", *["--keep"] * keep)
    code, out, _ = run("generate", "--model", "toy", "The sea", *options)
    assert code == 0 and out.strip()
    assert [each.unless_shared for each in peer.cancels] == [True] * (not keep)
    assert peer.submitted[0].foreground != keep, "only a job that is kept comes back after a restart"


@pytest.mark.parametrize("arguments", [("The sea",), ("--model", "toy", "The", "sea")])
def test_generate_takes_either_a_job_or_a_model(run, peer, arguments):
    code, out, err = run("generate", *arguments)
    assert (code, out, peer.jobs) == (2, "", {}) and "--model" in err


def test_what_the_terminal_cannot_write_is_escaped(run, monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding="ascii"))
    write_anything()
    print_json({"text": "né\ud800"})
    print("né", flush=True)
    assert json.loads(written.getvalue().splitlines()[0]) == {"text": "né\ud800"}
    assert written.getvalue().splitlines()[1] == rb"n\xe9"


def test_a_prompt_that_no_peer_takes_is_told_before_anything_is_sent(run, peer, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("x" * 40_000_000))
    code, out, err = run("generate", "tiny", "-")
    assert (code, out) == (3, "")
    assert err == "error: the prompt has 38.1 MiB: a peer takes at most 8 MiB\n"
    assert not peer.generated
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"caf\xe9"), encoding="utf-8"))
    assert run("generate", "tiny", "-")[2] == "error: the prompt on standard input is not utf-8 at byte 3\n"


def test_a_training_shows_its_rounds_and_may_be_published(run, peer, tmp_path):
    program = tmp_path / "t.py"
    program.write_text("x = 1")
    data = ["--data", "oslo=/a", "--data", "berlin=/b"]
    code, out, err = run("train", f"{program}:make", "--rounds", "3", *data, "-o", "bits=8", "--publish", "parrot")
    assert (code, out) == (0, "training-1\n")
    assert "round 3 of 3: loss 2.5, 1.5 s, 0 tokens/s; steps: oslo 9\n" in err and "`mesh run parrot` uses it" in err
    asked = json.loads(peer.trained[0].asked_json)
    assert asked["data"] == {"oslo": "/a", "berlin": "/b"}
    assert asked["options"] == {"strategy": "auto", "rounds": 3, "bits": 8}
    assert peer.published == [("training-1", "parrot")]
    assert json.loads(run("publish", "training-1", "gull", "--json")[1]) == {"model": "gull", "root": "root:0a"}
    assert "`mesh publish training-1 NAME`" in run("explain", "training-1")[1]


@pytest.mark.parametrize("wrong", [["--data", "/a", "--data", "/b"], ["--data", "a=/a", "--data", "a=/b"], ["-o", "x"]])
def test_data_and_options_of_a_training_are_checked_before_anybody_is_asked(run, peer, wrong):
    code, _, err = run("train", "t.py:make", "--rounds", "3", *wrong)
    assert code == 3
    assert "KEY=VALUE" in err or "SITE=DATA" in err
    assert not peer.trained
