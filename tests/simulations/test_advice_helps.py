"""A drill's remedies are followed, and have to do what their labels promise."""

import tomllib
from pathlib import Path

import pytest

from simulations.rehearsal.advice import ENOUGH
from tests.support.simulations.failures import drilled, followed, generated_failure, remedies

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "three-regions.toml"


def follow_each_remedy(document):
    """Each has to help, and one that is called enough has to meet the limit. Returns how many there were."""
    before = drilled(document)
    (verdict,) = before.verdicts
    found = [] if verdict.passed else remedies(before, verdict)
    for remedy in found:
        (after,) = drilled(followed(document, remedy.change)).verdicts
        has_helped = abs(after.value - verdict.limit) < 0.9 * abs(verdict.value - verdict.limit)
        assert after.passed or (has_helped and remedy.label != ENOUGH), f"{before}\n\n{remedy}\n{after}"
    return len(found)


@pytest.mark.long
def test_the_remedies_of_a_generated_failure_help():
    assert follow_each_remedy(generated_failure(0)) > 1


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 60))
def test_the_remedies_of_many_generated_failures_help(seed):
    follow_each_remedy(generated_failure(seed))


@pytest.mark.long
@pytest.mark.parametrize("owner", ["office", "fra"])
def test_the_example_passes_with_its_first_remedy(owner):
    document = tomllib.loads(EXAMPLE.read_text())
    document["jobs"][0]["owner"] = owner
    report = drilled(document)
    assert not report.passed
    assert drilled(followed(document, remedies(report, report.verdicts[-1])[0].change)).passed
