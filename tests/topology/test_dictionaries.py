"""The results of `to_dict` are plain dictionaries of their declared types."""

import json
from dataclasses import fields, is_dataclass, replace

import pydantic
import pytest

from tests.support.topology.ggml_shards import MODEL, near, peer
from topology import Constraints, constraints, dictionaries, model, partition, plan, snapshot
from topology.workers import Worker


def test_documents_have_the_declared_keys_and_types_before_and_after_json():
    sites = near(peer("a"), peer("b"), peer("c"))
    asked = Constraints.parse({"stages": 2, "shards": 1, "standbys": 1, "sites": ["a", "b", "c"]})
    for declared, value in [
        (dictionaries.SnapshotDict, sites),
        (dictionaries.ConstraintsDict, asked),
        (dictionaries.ModelSpecDict, MODEL),
        (dictionaries.PlanDict, partition(sites, MODEL, asked)),
    ]:
        adapter = pydantic.TypeAdapter(declared)
        for document in (value.to_dict(), json.loads(json.dumps(value.to_dict()))):
            if isinstance(document.get("why"), tuple):  # strict pydantic takes no subclass of tuple for a Sequence
                document["why"] = tuple(document["why"])
            # Validation drops the keys that are not declared.
            assert type(document) is dict and adapter.validate_python(document, strict=True) == document


def test_the_reasons_in_a_document_print_one_a_line():
    planned = replace(partition(near(peer("a")), MODEL), why=("one site fits", "it is the fastest"))
    assert str(planned.to_dict()["why"]) == "one site fits\nit is the fastest"


@pytest.mark.parametrize("module", [constraints, model, plan, snapshot])
def test_every_field_has_a_declared_key(module):
    kinds = {kind for kind in vars(module).values() if isinstance(kind, type) and is_dataclass(kind)}
    kinds.discard(Worker)  # documents leave the inventory out
    assert kinds
    for kind in kinds:
        declared = getattr(dictionaries, f"{kind.__name__}Dict")
        left_out = {"workers"} if kind is snapshot.Site else set()
        assert {field.name for field in fields(kind)} - left_out <= declared.__annotations__.keys(), kind
