"""The order in which jobs yield their memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.jobs.memory import LOWEST, Claim, Claimant, Purpose, victims

IN_ORDER = [
    Claim("idle replica", "b", LOWEST, is_replica=True, is_idle=True),
    Claim("idle, of 0.3", "c", LOWEST, is_idle=True),
    Claim("slow to load", "a", LOWEST, used_s=10),
    Claim("idle", "b", LOWEST, is_idle=True, used_s=20),
    Claim("busy replica", "a", LOWEST, is_replica=True),
    Claim("busy", "a", LOWEST, used_s=30),
    Claim("busy, of 0.3", "c", LOWEST),
    Claim("pinned", "a", LOWEST, is_idle=True, is_pinned=True, used_s=1),
    Claim("modest", "b", -1),
    Claim("own", "a", 0),
    Claim("another site's", "b", 0),
]


@pytest.mark.parametrize(
    ("purpose", "priority", "expected"),
    [
        (Purpose.START, 5, IN_ORDER[:10]),
        (Purpose.RECOVERY, 0, IN_ORDER[:9]),
        (Purpose.CONTEXT, 5, IN_ORDER[:8]),
        (Purpose.OPTIONAL, 5, [each for each in IN_ORDER if each.is_idle]),
        (Purpose.GUEST, 5, []),
    ],
)
@given(claims=st.permutations(IN_ORDER))
def test_claims_yield_in_one_order_however_they_are_listed(purpose, priority, expected, claims):
    assert victims(Claimant("new", "a", purpose, priority), claims) == expected
