"""A ring's workers go to the job's owner, and never leave a holder that may still need them."""

import pytest

from mesh.daemon.host.hand_over import Acquaintance, HandOverFacts, hands_over

NEW = HandOverFacts(Acquaintance.NONE, is_owner=True, has_claim=True)
FORMER = NEW._replace(acquaintance=Acquaintance.THESE)


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param(NEW, id="a new owner"),
        pytest.param(NEW._replace(holder_listens=True, holder_lives=False), id="the holder has vanished"),
        pytest.param(NEW._replace(is_owner=False, is_parked=True), id="a rival asks for parked workers"),
        pytest.param(NEW._replace(is_owner=False, owner_is_missed=True), id="the best claim is a suspect site's"),
        pytest.param(FORMER._replace(is_parked=True), id="a former owner asks for parked workers"),
        pytest.param(FORMER._replace(has_given_up=True), id="the successor has yielded"),
        pytest.param(FORMER._replace(has_given_up=True, holder_listens=True), id="its dead connection looks open"),
        pytest.param(FORMER._replace(holder_listens=True, holder_lives=False), id="the successor has vanished"),
    ],
)
def test_the_caller_gets_the_workers_when(facts):
    assert hands_over(facts)


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param(NEW._replace(holder_listens=True), id="the holder listens"),
        pytest.param(NEW._replace(is_owner=False, owner_is_missed=True, holder_listens=True), id="a suspect listens"),
        pytest.param(NEW._replace(is_owner=False), id="a rival asks for workers that run"),
        pytest.param(NEW._replace(is_owner=False, has_claim=False, is_parked=True), id="the caller has no claim"),
        pytest.param(NEW._replace(acquaintance=Acquaintance.OTHERS, is_parked=True), id="it has other workers"),
        pytest.param(FORMER, id="a living successor is between two epochs"),
    ],
)
def test_the_workers_stay_with_their_holder_when(facts):
    assert not hands_over(facts)
