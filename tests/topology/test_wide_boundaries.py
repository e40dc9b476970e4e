"""Plans for models whose stages hand on more than one hidden state for each token."""

from dataclasses import replace

import pytest

from tests.support.topology.accelerators import QWEN_8B, device, joined
from tests.support.topology.meshes import site
from topology import ModelSpec, NoFeasiblePlan, partition
from topology.network.encodings import coded_bytes

PLAIN = replace(QWEN_8B, dtype="bfloat16", formats=())
WIDE = replace(PLAIN, boundary_elements=4 * PLAIN.hidden, boundary_exact_bytes=6144)


def test_a_hop_carries_the_whole_row_and_a_code_shrinks_only_its_floats():
    assert WIDE.activation_bytes == 4 * PLAIN.activation_bytes + 6144
    assert coded_bytes(WIDE, "int8") == 4 * coded_bytes(PLAIN, "int8") + 6144
    assert WIDE.hidden_bytes == PLAIN.hidden_bytes
    assert ModelSpec.from_dict(WIDE.to_dict()) == WIDE


@pytest.mark.parametrize("asked", [{"private": True}, {"trusted_sites": ["a"]}], ids=["private", "trusted"])
def test_token_ids_in_a_row_reach_no_site_that_must_not_see_them(asked):
    snapshot = joined(*(site(name, device("cuda0", "cuda", 12, 900e9, 40e12)) for name in "ab"))
    assert set(partition(snapshot, WIDE, asked, origin="a").sites) == {"a", "b"}
    with pytest.raises(NoFeasiblePlan, match="b left out: every stage of this model sees the token ids"):
        partition(snapshot, replace(WIDE, boundary_has_tokens=True), asked, origin="a")
