"""`mesh whatif`: the consequences of a loss, for a running mesh and from a file."""

import json
import tomllib

import pytest

from mesh.cli import main, toml
from mesh.cli.models import scenario
from tests.support.cli.plan_files import CLUSTER, MODEL

TOML = """
[[sites]]
name = "fra"
devices = [{name = "gpu0", memory_bytes = 80e9, flops = {bfloat16 = 3e14}, memory_bandwidth_bytes_per_s = 2e12}]
[[sites]]
name = "nyc"
devices = [{name = "gpu0", memory_bytes = 80e9, flops = {bfloat16 = 3e14}, memory_bandwidth_bytes_per_s = 2e12}]
[[links]]
from = "fra"
to = "nyc"
rtt_ms = 88
bandwidth_bytes_per_s = 125e6
[[jobs]]
model = "model.json"
constraints = {sites = ["fra"]}
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.json").write_text(json.dumps(CLUSTER))
    (tmp_path / "model.json").write_text(json.dumps(MODEL))
    (tmp_path / "cluster.toml").write_text(TOML)

    def command(*arguments):
        code = main(["whatif", *arguments])
        out, err = capsys.readouterr()
        return code, out, err

    return command


def test_a_loss_is_told_with_where_the_job_would_go(run):
    code, out, err = run("--cluster", "cluster.json", "--model", "model.json", "--lose", "nyc", "--json")
    assert (code, err) == (0, "")
    (loss,) = json.loads(out)["losses"]
    (job,) = loss["jobs"]
    assert loss["lost"] == ["nyc"] and "nyc" in job["ring"] and "nyc" not in (job["ring_after"] or ())
    assert (job["stall_s"] is None) == bool(job["why"])
    text = run("--cluster", "cluster.json", "--model", "model.json", "--lose", "nyc", "--at-load", "100")[1]
    assert "Without nyc" in text and "% of the load" in text
    assert "capacity left" in text and "━" * 16 in text


def test_a_sweep_ranks_the_worst_first(run):
    code, out, _ = run("--cluster", "cluster.json", "--model", "model.json", "--sweep", "2", "--json")
    losses = json.loads(out)["losses"]
    failed = [sum(job["ring_after"] is None for job in loss["jobs"]) for loss in losses]
    assert code == 0 and len(losses) >= 3 and failed == sorted(failed, reverse=True)
    assert "Losses, worst first" in run("--cluster", "cluster.json", "--model", "model.json", "--sweep", "1")[1]


def test_a_scenario_may_be_toml_with_jobs_of_its_own(run, tmp_path):
    small = {**MODEL, "layers": 20}
    (tmp_path / "model.json").write_text(json.dumps(small))
    code, out, err = run("--cluster", "cluster.toml", "--lose", "fra", "--json")
    assert (code, err) == (0, "")
    (job,) = json.loads(out)["losses"][0]["jobs"]
    assert job["ring"] == ["fra"]


def test_a_running_mesh_is_asked_for_its_jobs(run, peer, monkeypatch):
    monkeypatch.setenv("MESH_PEER", peer.address)
    assert run("--lose", "oslo")[2].startswith("error: no job runs")
    assert main(["submit", "org/model", "--no-wait"]) == 0
    code, out, err = run("--lose", "oslo")
    assert (code, err) == (0, "") and "berlin -> oslo" in out and "Without oslo" in out


@pytest.mark.parametrize("file", ["saved.toml", "saved.json"])
def test_a_saved_mesh_gives_the_same_answer_at_the_load_that_it_had(run, peer, monkeypatch, file):
    monkeypatch.setattr(scenario, "load_of", lambda requests, now_s: 1e6)
    assert main(["submit", "org/model", "--no-wait"]) == 0
    assert run("--save", file)[0] == 0
    live, saved = run("--sweep", "2", "--json"), run("--cluster", file, "--sweep", "2", "--json")
    assert live == saved and all(loss["served"] < 1 for loss in json.loads(live[1])["losses"])


def test_the_load_is_that_of_recent_requests():
    requests = [{"ended_at": at, "total_s": 5.0, "tokens": 100} for at in (990, 965, 100)]
    assert scenario.load_of(requests, 1000.0) == 200 / 40
    assert scenario.load_of(requests, 2000.0) == 0


def test_what_is_written_as_toml_is_read_back():
    document = {"a": [{"ggml q8_0": {"x": 1e-9}, "name": 'é"\\\n\x7f', "on": True, "to": [[1, 2]]}], "none": [], "v": 1}
    assert tomllib.loads(toml.dumps({**document, "null": None})) == document


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ((), "say what is lost"),
        (("--lose", "nyc", "--sweep", "1"), "say what is lost"),
        (("--lose", "nyc", "--model", "model.json"), "go with --cluster"),
        (("--cluster", "cluster.json", "--model", "model.json", "--lose", "ny"), "no site is named 'ny'"),
        (("--cluster", "cluster.json", "--lose", "nyc"), "no job runs"),
        (("--cluster", "cluster.json", "--save", "absent/saved.toml"), "cannot be written"),
        (("--cluster", "absent.toml", "--lose", "nyc"), "no cluster file at absent.toml"),
    ],
)
def test_what_cannot_be_answered_is_one_line(run, arguments, says):
    code, out, err = run(*arguments)
    assert code != 0 and out == "" and says in err and err.count("\n") == 1
