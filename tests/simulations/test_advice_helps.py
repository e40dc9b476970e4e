"""A drill's remedies are followed, and have to do what their labels promise."""

import tomllib
from pathlib import Path

import pytest

from simulations.rehearsal.advice import ENOUGH
from tests.support.simulations.failures import drilled, followed, generated_failure, remedies

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "three-regions.toml"


@pytest.mark.parametrize("seed", range(40), ids="seed{:02}".format)
@pytest.mark.in_ci("seed00")
def test_each_remedy_helps_and_one_that_is_called_enough_meets_the_limit(seed):
    document = generated_failure(seed)
    before = drilled(document)
    (verdict,) = before.verdicts
    for remedy in [] if verdict.passed else remedies(before, verdict):
        (after,) = drilled(followed(document, remedy.change)).verdicts
        has_helped = abs(after.value - verdict.limit) < 0.9 * abs(verdict.value - verdict.limit)
        assert after.passed or (has_helped and remedy.label != ENOUGH), f"{before}\n\n{remedy}\n{after}"


@pytest.mark.long
@pytest.mark.parametrize(("owner", "constraints"), [("office", {}), ("fra", {"replicas": 2})])
def test_the_example_passes_with_its_first_remedy(owner, constraints):
    document = tomllib.loads(EXAMPLE.read_text())
    document["jobs"][0] |= {"owner": owner, "constraints": document["jobs"][0]["constraints"] | constraints}
    report = drilled(document)
    assert not report.passed
    assert drilled(followed(document, remedies(report, report.verdicts[-1])[0].change)).passed
