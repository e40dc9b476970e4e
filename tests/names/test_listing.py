"""Which models `mesh list` judges by their size, and which it leaves to the planner."""

import pytest

from mesh.cli.models.library import _fit, _held_fit, _listing
from mesh.errors import ModelError, PlanError
from mesh.names.listing import listing, to_plan

MIB, GIB = 1 << 20, 1 << 30


def held(**sizes):
    """The result of `Mesh.models` for sites that hold one model each, which has the site's name."""
    rows = {site: {"name": site, "total_bytes": size, "whole": True} for site, size in sizes.items()}
    return {"sites": [{"site": site, "models": [row]} for site, row in rows.items()]}


@pytest.mark.parametrize(
    ("size", "free", "said"),
    [
        (4 * GIB, [24 * GIB], "yes"),
        (94 * MIB, [160 * MIB], "probably"),
        (4 * GIB, [GIB] * 24, "probably"),
        (22 * GIB, [24 * GIB], "probably not"),
        (50 * GIB, [24 * GIB], "no"),
        (0, [24 * GIB], "?"),
    ],
)
def test_a_size_alone_decides_only_a_clear_case(size, free, said):
    assert [_held_fit(row) for row in listing((), held(a=size), *free)["models"]] == [said]


@pytest.mark.parametrize(
    ("free", "said"), [(160 * MIB, "no"), (256 * MIB, "probably as smollm2:135m-q4_k_m"), (2 * GIB, "yes")]
)
def test_the_catalog_counts_a_small_models_cache_and_promises_no_close_case(free, said):
    assert [_fit(each) for each in listing((), {}, free)["catalog"] if each["name"] == "smollm2:135m"] == [said]


def test_only_the_peers_own_models_are_planned():
    known = held(here=94 * MIB, there=94 * MIB)
    assert [row["name"] for row in to_plan(listing((), known, 160 * MIB), known)] == ["here"]


@pytest.mark.parametrize(("error", "said"), [(None, "yes"), (PlanError, "no"), (ModelError, "probably not")])
def test_the_planner_overrules_the_estimate_if_it_can_read_the_model(monkeypatch, error, said):
    class Client:
        jobs = topology = tuple

        def models(self):
            return held(a=22 * GIB)

        def plan(self, model):
            if error:
                raise error(model)

    monkeypatch.setattr("mesh.cli.models.library.free_by_device", lambda snapshot: [24 * GIB])
    assert [_held_fit(row) for row in _listing(Client())["models"]] == [said]
