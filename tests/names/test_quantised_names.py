"""Which quantised file an error names in place of a checkpoint."""

import pytest

from mesh.errors import ModelError, PlanError
from mesh.names.quantised import suggested, with_suggestion
from mesh.names.resolver import NameResolver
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
    found = with_suggestion(error, NameResolver().resolve("llama3.2"), free_gb * 10**9)
    assert type(found) is type(error) and "spelling" not in str(found)
    name = suggested(found) and NameResolver().resolve(suggested(found))
    assert name == (quantisation and f"bartowski/Llama-3.2-3B-Instruct-GGUF:{quantisation}")


@pytest.mark.parametrize(("name", "is_doubted"), [("smollm2:135m-q4_K_M", False), ("Org/Mdoel-GGUF:Q4_K_M", True)])
def test_only_the_spelling_of_a_repository_that_the_user_typed_is_doubted(name, is_doubted):
    assert ("spelling" in str(with_suggestion(GATED, NameResolver().resolve(name), 10**9))) == is_doubted
