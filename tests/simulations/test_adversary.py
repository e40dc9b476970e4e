"""What members can do to the others is bounded; `python -m simulations.adversary` tries many more seeds."""

import pytest

from mesh.gossip.protocol.proof import Proofs
from simulations.adversary.gossip import ATTACKS, attack


@pytest.mark.parametrize(("seed", "liars"), [(18, 1), (39, 1), (13, 2), (40, 2), (36, 3), (42, 3)])
@pytest.mark.in_ci(rows=2)
def test_liars_harm_nobody_but_themselves(seed, liars, monkeypatch):
    runs = set()
    for name, act in tuple(ATTACKS.items()):
        monkeypatch.setitem(ATTACKS, name, lambda world, name=name, act=act: (runs.add(name), act(world)))
    attacks, wrongs = attack(seed, liars=liars)
    assert runs == set(attacks) and runs
    assert not wrongs


def test_liars_who_vouch_for_a_dead_site_are_not_believed():
    assert not attack(1, ("vouches",), liars=3)[1]


@pytest.mark.parametrize(("check", "name"), [("holds", "accuses"), ("verify_ack", "vouches")])
def test_a_mesh_that_believes_everybody_is_found_out(check, name, monkeypatch):
    monkeypatch.setattr(Proofs, check, lambda self, *arguments, **keywords: True)
    assert attack(1, (name,))[1]
