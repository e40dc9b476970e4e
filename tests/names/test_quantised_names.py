"""Which ways out the error of a model names."""

import math
import re
from pathlib import Path

import pytest

from mesh.errors import ModelError, PlanError
from mesh.names.catalog import Q4, catalog
from mesh.names.listing import OVERHEAD
from mesh.names.quantised import suggested, with_suggestion
from mesh.names.rules import ModelIndex
from mesh.processes.libraries import needs_pytorch

GATED = ModelError("the hub refuses it (403): check the spelling. If it is gated or private, set HF_TOKEN")


@pytest.mark.parametrize(
    ("error", "free_gb", "quantisation"),
    [
        (GATED, 16, "Q8_0"),
        (GATED, 1, ""),
        (ModelError(needs_pytorch("it")), 3, "Q4_K_M"),
        (PlanError("too little memory"), 3, "Q4_K_M"),
        (PlanError("no site in that region"), 16, ""),
        (ModelError("the hub does not answer"), 16, ""),
    ],
)
def test_the_best_file_that_fits_is_named_where_it_helps(error, free_gb, quantisation):
    found = with_suggestion(error, ModelIndex().resolve("llama3.2"), free_gb * 10**9)
    assert type(found) is type(error) and "spelling" not in str(found)
    name = suggested(found) and ModelIndex().resolve(suggested(found))
    assert name == (quantisation and f"bartowski/Llama-3.2-3B-Instruct-GGUF:{quantisation}")


@pytest.mark.parametrize(("name", "is_doubted"), [("smollm2:135m-q4_K_M", False), ("Org/Mdoel-GGUF:Q4_K_M", True)])
def test_only_the_spelling_of_a_repository_that_the_user_typed_is_doubted(name, is_doubted):
    assert ("spelling" in str(with_suggestion(GATED, ModelIndex().resolve(name), 10**9))) == is_doubted


def advice(name, free_gb, error=GATED, refused=()):
    return str(with_suggestion(error, ModelIndex().resolve(name), free_gb * 10**9, refused))


def test_what_cannot_fit_is_said_before_anything_about_access():
    text = advice("llama-3-70b", 20)
    assert re.match(r"llama3:70b does not fit: .*131.5 GiB.*27.5 GiB for llama3:70b-q4_k_m, .*HF_TOKEN$", text)
    assert advice("llama3:70b-q4_K_M", 20).startswith("llama3:70b-q4_k_m does not fit")
    assert advice("gemma3:27b", 1, ModelError(needs_pytorch("it"))).startswith("gemma3:27b does not fit")


def test_a_refused_file_names_the_checkpoint_with_both_sizes_and_no_token():
    text = advice("smollm2:135m-q4_K_M", 1)
    assert re.search(r"100.4 MiB.*use smollm2:135m, .*257.5 MiB.*path.*HF_ENDPOINT", text)
    assert "HF_TOKEN" not in text and "GGUF file of about" not in text
    assert "formats=q8_0" in advice("smollm2:135m-q4_K_M", 0.2)


def test_no_repository_is_recommended_that_was_refused_before():
    assert "use " not in advice("llama3.2", 16, refused={"bartowski/Llama-3.2-3B-Instruct-GGUF"})
    assert "use " not in advice("llama3.2:3b-q8_0", 16, refused={"meta-llama/Llama-3.2-3B-Instruct"})


def test_a_checkpoint_that_needs_pytorch_is_recommended_only_with_it(monkeypatch):
    assert "use smollm3:3b," in advice("smollm3:3b-q8_0", 16)
    monkeypatch.setattr("mesh.names.quantised.has_pytorch", lambda: False)
    assert "use smollm3:3b," not in advice("smollm3:3b-q8_0", 16)


def test_the_guide_recommends_what_the_list_does_and_for_enough_memory():
    guide = (Path(__file__).parents[2] / "docs" / "guide" / "run-a-model.md").read_text()
    rows = re.findall(r"^\| (\d+) GiB \| `([^`]+?)(-q4_K_M)?` \| (.*) \|$", guide, re.MULTILINE)
    entries = {entry.names[0]: entry for entry in catalog() if entry.good_for}
    assert {name: use for _, name, _, use in rows} == {name: entry.good_for for name, entry in entries.items()}
    for gibibytes, name, is_quantised, _ in rows:
        size_bytes = entries[name].quantised_bytes(Q4) if is_quantised else entries[name].size_bytes()
        assert int(gibibytes) == math.ceil(size_bytes * OVERHEAD / 2**30), name
