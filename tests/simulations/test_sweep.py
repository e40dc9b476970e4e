"""A sweep tries every single loss of a scenario, from Python and from the command line."""

import json
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import psutil
import pydantic
import pytest

import simulations
from mesh.cli.site import drill
from mesh.errors import ConfigError
from simulations.rehearsal.command import _constrained
from simulations.rehearsal.dictionaries import SweepReportDict
from simulations.rehearsal.observations import Observations, ObservedJob, ObservedRequest, Violation
from simulations.rehearsal.page import sweep_page
from simulations.rehearsal.single_losses import SingleLoss, losing, single_losses, with_one_loss
from simulations.rehearsal.sweep_report import row_of, worst_first
from tests.support.e2e.browser import chromium
from topology import partition

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "three-regions.toml"
SWEEP = [sys.executable, "-m", "mesh.cli", "drill", "run", "--sweep"]


def document(**more):
    """The job runs at "fast", and "home" owns and asks it."""
    return {
        "duration": "6 s",
        "sites": [
            {"name": "fast", "location": "eu-central-1", "devices": ["RTX 4090"]},
            {"name": "home", "location": "eu-west-1"},
        ],
        "jobs": [{"name": "<i>chat", "model": "llama-3.2-1b:Q4_K_M", "owner": "home"}],
        "load": [{"from": "home", "requests": "1/s", "prompt_tokens": 20, "answer_tokens": 4}],
        "faults": [{"at": "1 s", "freeze": "fast", "for": "1 s"}, {"at": "2.5 s", "lose": "home", "for": "2 s"}],
        "expect": {"longest_pause": "1 s"},
        **more,
    }


def serving(scenario, **more):
    """The record of a scenario's job with its first plan."""
    (job,) = scenario.jobs
    plan = partition(scenario.snapshot, job.model, job.constraints, strategy=job.strategy)
    return ObservedJob(0.0, job.name, job.owner, "ready", "", plan, ready_replicas=plan.replicas, **more)


def test_a_sweep_loses_regions_sites_and_used_devices_and_like_ones_once():
    sites = [
        {"name": "a", "location": "eu-central-1", "devices": ["5 x H100"]},
        {"name": "b", "location": "eu-central-1"},
        {"name": "c", "location": "us-east-1"},
    ]
    job = {"model": "llama-3-70b:Q8_0", "owner": "b", "constraints": {"shards": 2, "replicas": 2}}
    scenario = simulations.build_scenario({"sites": sites, "jobs": [job]})
    losses = list(single_losses(scenario.snapshot, [serving(scenario, relays=("c",))]))
    assert [(str(loss), loss.roles) for loss in losses[:4]] == [
        ("eu-central-1 (a, b)", ("owner",)),
        ("a", ()),
        ("b", ("owner",)),
        ("c (us-east-1)", ("relay",)),
    ]
    assert [(loss.kind, len(loss.also)) for loss in losses[4:]] == [("device", 1), ("device", 1)]


def test_a_row_has_the_time_of_the_first_loss_or_says_its_defaults():
    (fault,) = with_one_loss(simulations.build_scenario(document())).faults
    assert (fault.action, fault.at_s, fault.for_s) == ("lose", 2.5, 2)
    default = with_one_loss(simulations.build_scenario(document(faults=[])))
    assert (default.faults[0].at_s, default.faults[0].for_s, default.duration_s) == (120, 300, 600)
    assert "each loss begins at 2:00 and lasts 5 min" in default.assumptions[-1]


def swept(given, *violations):
    """The sweep of a loss of "home", whose only answer comes before it."""
    scenario = with_one_loss(simulations.build_scenario(given))
    requests = [ObservedRequest("<i>chat", 0, [0.1, 0.2], 0.2), ObservedRequest("<i>chat", 3, [], 4, "gone")]
    seen = Observations(requests, [serving(scenario)], ended_s=6, violations=list(violations))
    loss = SingleLoss("home", "site", ("home",))
    return simulations.SweepReport(0, worst_first([row_of(loss, losing(scenario, loss), seen, 0)]), scenario)


def test_a_row_without_clients_says_so_and_is_not_counted_as_met():
    sweep = swept(document(faults=[{"at": "2 s", "lose": "home"}]))
    (row,) = sweep.rows
    assert (row.passed, row.pause_s, row.failed_requests, sweep.to_dict()["for_s"]) == (True, None, 0, None)
    assert "1 request from home left out; no client is left" in str(sweep)
    assert "1 left no client" in sweep.summary


def test_a_broken_invariant_is_shown_everywhere_and_fails_nothing():
    sweep = swept(document(expect={}), Violation("epochs", 3.0, "<b>a obeyed an old epoch"))
    report = sweep.rows[0].report
    assert sweep.passed and "1 rule of Isthmus broken" in str(sweep) and "No expectations" in sweep.summary
    assert "0:03  <b>a obeyed an old epoch (epochs)." in str(report)
    assert report.to_dict()["violations"] == [report.violations[0]._asdict()]
    assert "&lt;b&gt;a obeyed" in sweep_page(sweep)


@pytest.mark.parametrize("returns", [False, True], ids=["for good", "for a while"])
def test_losing_the_only_site_with_clients_is_worse_than_a_pause(returns):
    fault = {"at": "2 s", "lose": "home", **({"for": "2 s"} if returns else {})}
    sweep = swept_both(simulations.build_scenario(document(faults=[fault], expect={})))
    assert [(row.loss.target, row.left_out > 0) for row in sweep.rows] == [("home", True), ("fast", False)]
    assert sweep.rows[0].has_clients == returns and sweep.rows[1].pause_s > (sweep.rows[0].pause_s or 0)


def swept_both(scenario):
    """The sweep of both sites. One request waits for 1.5 s during the loss, and a later one does not."""
    scenario = with_one_loss(scenario)
    requests = [ObservedRequest("<i>chat", 2.6, [4.1, 4.2], 4.2), ObservedRequest("<i>chat", 5, [5.1, 5.2], 5.2)]
    seen = Observations(requests, [serving(scenario)], ended_s=6)
    losses = (SingleLoss(site, "site", (site,)) for site in ("fast", "home"))
    rows = [row_of(loss, losing(scenario, loss), seen, 0) for loss in losses]
    return simulations.SweepReport(0, worst_first(rows), scenario)


def test_the_page_names_the_constraints_and_has_its_verdicts_on_a_phones_screen():
    sweep = swept_both(_constrained(simulations.build_scenario(document()), {"context": 512}))
    with chromium() as browser:
        view = browser.new_page(viewport={"width": 360, "height": 800})
        view.set_content(sweep_page(sweep))
        assert view.locator("body > ul").first.inner_text() == "The constraints of <i>chat: context = 512"
        verdicts = view.locator(".sweep :is(.good, .bad)")
        assert verdicts.all_inner_texts() == ["FAIL longest_pause", "pass"]
        boxes = [cell.bounding_box() for cell in view.locator(".sweep td:visible").all()]
        assert max(box["x"] + box["width"] for box in boxes) <= 360
        assert view.evaluate("document.documentElement.scrollWidth") == 360


@pytest.mark.long
def test_the_command_judges_each_row_and_puts_the_worst_first(tmp_path):
    path, page = tmp_path / "mesh.json", tmp_path / "page.html"
    path.write_text(json.dumps(document()))
    done = subprocess.run([*SWEEP, path, "--json", "--html", page], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "")
    printed = pydantic.TypeAdapter(SweepReportDict).validate_json(done.stdout, strict=True)
    rows = {row["loss"]["target"]: row for row in printed["rows"]}
    assert sorted(rows) == ["fast", "fast/gpu0", "home"]
    order = [(not row["passed"], row["pause_s"] or 0) for row in printed["rows"]]
    assert order == sorted(order, reverse=True) and not rows["fast"]["passed"]
    assert [fault["fault"] for fault in rows["fast"]["report"]["faults"]] == ["lose fast for 2 s"]
    assert [(row["left_out"], row["left_out_at"]) for row in (rows["home"], rows["fast"])] == [(2, ["home"]), (0, [])]
    assert "&lt;i&gt;chat" in page.read_text() and "<i>" not in page.read_text()


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ({"real": True}, "--real is for one drill"),
        ({"record": Path("run.jsonl")}, "--record is for one drill"),
        ({"repeats": 2}, "choose it with --seed"),
        ({"names": ["kill-stage"]}, "--sweep is for a scenario file"),
    ],
)
def test_what_does_not_go_with_a_sweep_is_refused(arguments, told):
    with pytest.raises(ConfigError, match=told):
        drill.run(**{"names": [str(EXAMPLE)], "sweep": True, **arguments})


@pytest.mark.long
def test_a_mesh_of_one_site_is_swept_and_a_seed_repeats_it():
    given = document(faults=[{"at": "2.5 s", "lose": "home", "for": "2 s"}], duration="20 s")
    given["sites"] = [{"name": "home", "devices": ["L4"]}]
    scenario, told = simulations.build_scenario(given), []
    sweep = simulations.run_sweep(scenario, seed=2, progress=lambda done, total, lines: told.append((done, total)))
    assert sorted(row.loss.target for row in sweep.rows) == ["home", "home/gpu0"] and told[-1] == (2, 2)
    assert sweep.to_dict() == simulations.run_sweep(scenario, seed=2).to_dict()


@pytest.mark.long
def test_ctrl_c_ends_all_rows_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with subprocess.Popen([*SWEEP, EXAMPLE], stderr=subprocess.PIPE, text=True) as command:
        assert any("losses done" in line for line in command.stderr)
        rows = psutil.Process(command.pid).children()
        command.send_signal(signal.SIGINT)
        assert "Traceback" not in command.stderr.read()
    assert command.returncode == 130 and rows and not any(row.is_running() for row in rows)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("owner", ["fra", "dub", "office"])
def test_the_example_with_its_goal_outlasts_every_single_loss(owner):
    given = tomllib.loads(EXAMPLE.read_text())
    goal = {"survive": "region", "max_pause_s": 60}
    given["jobs"][0] |= {"owner": owner, "constraints": given["jobs"][0]["constraints"] | goal}
    given |= {"duration": "150 s", "faults": [{"at": "35 s", "lose": "fra", "for": "90 s"}]}
    sweep = simulations.run_sweep(simulations.build_scenario(given))
    assert all((row.pause_s or 0) <= 60 and not row.failed_requests for row in sweep.rows), str(sweep)
