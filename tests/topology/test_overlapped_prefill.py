"""The first token's prediction counts on stages that prefill at the same time."""

from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition

SNAPSHOT = mesh([site(name, cpu(memory=2000 * MIB)) for name in "ab"], {"a-b": 10})


def test_two_stages_are_predicted_to_prefill_sooner_than_one_device():
    one, two = (partition(SNAPSHOT, SMOL, {"stages": n, "objective": "first_token"}).predicted for n in (1, 2))
    assert 0.62 < two.first_token_ms / one.first_token_ms < 0.65  # four chunks: five times an eighth


def test_the_objective_first_token_takes_a_second_site_for_that():
    plan = partition(SNAPSHOT, SMOL, {"objective": "first_token"})
    assert [stage.end for stage in plan.stages] == [15, 30]
