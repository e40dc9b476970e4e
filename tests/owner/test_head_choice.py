"""Which file of a draft head a job takes for its model, and what plans learn of it."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.planning.drafting import with_counted_head, with_draft
from mesh.daemon.owner.planning.head_choice import with_head_beside
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.errors import ModelError
from mesh.names.drafts import heads_beside
from tests.support.owner.job_fakes import SPEC, helpers_here, write_tokenizer
from topology.model import HEAD_CHANCE, DraftHeadSpec, Format

MODEL = replace(SPEC, layers=8, formats=(Format("q4_k", True, 1, 1, 1, 1),))


@pytest.fixture
def files(tmp_path):
    """Makes what the inspector gives for a model, or with `taps` for a head."""

    def info(name, family="qwen35", taps=None, **changes):
        (folder := tmp_path / name).mkdir()
        (folder / "config.json").write_text(json.dumps({"model_type": family}))
        if taps is not None:
            head = DraftHeadSpec(1, 1, 1, True, taps=taps)
            changes = {"head": head, "only_head": True, "layers": max(taps, default=8), **changes}
        spec = replace(MODEL, name=name, **changes)
        return ModelInfo(spec, write_tokenizer(folder), frozenset(), path=str(folder), content=f"of {name}")

    return info


def inspector(*infos):
    async def inspect(name):
        found = [each for each in infos if name.endswith(each.spec.name)]
        if not found:
            raise ModelError(f"{name} is truncated")
        return found[0]

    return inspect


@pytest.mark.parametrize("taps", [(), (2, 4, 8)])
async def test_a_named_head_takes_the_place_of_a_draft_model(files, taps):
    found = await with_draft(files("m"), "/secret/h", inspector(files("h", taps=taps)), helpers_here())
    assert found.draft is None
    assert (found.spec.head.name, found.spec.head.content, found.spec.head.taps) == ("h", "of h", taps)


async def test_a_successor_or_a_replica_keeps_the_named_head_without_opening_its_file(files):
    named = "/secret/h"
    first = await with_draft(files("m"), named, inspector(files("h", taps=(2,))), helpers_here())
    assert await with_draft(first, named, inspector(), helpers_here()) is first


@pytest.mark.parametrize(
    ("model", "head", "said"),
    [
        ({}, {"taps": (2,), "hidden": 7}, "it is for a hidden size of 7, not"),
        ({}, {"taps": (2,), "vocab": 7}, "it is for a vocabulary of 7 tokens, not"),
        ({}, {"taps": (2, 9)}, "it reads the states after layer 9, and the model has 8"),
        ({}, {"taps": (0, 2)}, "it reads the embedding's states"),
        ({}, {"taps": (), "layers": 4}, "it is for 4 layers, not 8"),
        ({}, {"taps": (), "family": "glm4moe"}, "it is for the architecture glm4moe"),
        ({"formats": ()}, {"taps": (2,)}, "llama.cpp does not run this model"),
    ],
)
async def test_a_named_head_that_does_not_fit_is_refused_in_one_line(files, model, head, said):
    with pytest.raises(ModelError, match=f"^the draft head h does not fit m: {said}[^\n]*$"):
        await with_draft(files("m", **model), "h", inspector(files("h", **head)), helpers_here())


async def test_the_first_head_beside_a_model_that_fits_is_taken_and_else_the_plan_can_say_why(files):
    model, inspect = files("m"), inspector(files("wide", taps=(2,), hidden=7), files("good", taps=(2,)))

    async def found(*names):
        async def heads(info):
            return list(names)

        return (await with_head_beside(model, SimpleNamespace(heads=heads), inspect, helpers_here())).spec

    assert (await found("/secret/cut", "wide", "good")).head.name == "good"
    assert (await found("wide")).no_head.startswith("wide does not fit: it is for a hidden size of 7")
    assert (await found("/secret/cut")).no_head == "cut does not fit: it cannot be read, or has another tokenizer"


def test_heads_are_told_from_other_files_by_their_names(tmp_path):
    own = ["mtp-Qwen3-8B-Q8_0", "Qwen3-8B-DFlash-b16-BF16", "Qwen3-8B_eagle3", "eagle3-Q8_0"]
    others = ["Qwen3-8B-MTP-Q4_0", "dflash-Qwen3-4B", "eagle3-Llama-3.1-8B-Instruct", "Qwen3-0.6B", "mmproj-Qwen3-8B"]
    for name in (*own, *others):
        (tmp_path / f"{name}.gguf").touch()
    found = [path.stem for path in heads_beside(tmp_path / "Qwen3-8B-Q4_K_M.gguf")]
    assert sorted(found) == sorted(own) and found[-1] == "eagle3-Q8_0"


def test_each_head_is_planned_with_its_own_counted_acceptance():
    one, other = (replace(MODEL, head=DraftHeadSpec(1, 1, 1, True, content=name)) for name in ("one", "other"))
    totals = RequestTotals()
    totals.count_drafts(one, accepted=13, missed=77)
    assert with_counted_head(one, totals.head_counts).head.chance == pytest.approx(0.2)
    assert with_counted_head(other, totals.head_counts).head.chance == HEAD_CHANCE
    assert totals.draft_counts.rejected == 0
