"""`mesh drill run` as a user types it: in namespaces where this account may make some, else on loopback."""

import json

import pytest

from tests.support.e2e.small import command, ended


@pytest.mark.parametrize(
    ("fixture", "backend", "names"),
    [
        pytest.param("exact_gguf", "ggml", ["kill-mirrored"], id="tiny"),
        pytest.param("model", "pytorch", ["kill-mirrored", "kill-entry"], id="real"),
    ],
)
@pytest.mark.long
def test_drills_start_their_own_sites_and_report_as_json_and_as_a_page(request, tmp_path, fixture, backend, names):
    model = ("--model", request.getfixturevalue(fixture), "--constraint", f"backend={backend}")
    page = tmp_path / "drills.html"
    status, out, err = ended(command("drill", "run", *names, *model, "--json", "--html", page), 600.0)
    report = json.loads(out)
    failures = {run["name"]: [*run["errors"], *filter(None, run["checks"].values())] for run in report["runs"]}
    assert failures | report["errors"] == {name: [] for name in names}
    assert "a mirror has taken over" in report["runs"][0]["checks"]
    assert status == 0, err
    assert all(name in page.read_text() for name in names)
