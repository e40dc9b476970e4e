"""A client reads `trusted_only` as the planner does."""

import json

import pytest

from mesh.client.marks import relies_on_marks
from mesh.wire.v1.mesh_pb2 import JobSpec, TrainSpec


@pytest.mark.parametrize("kind", [JobSpec, TrainSpec])
@pytest.mark.parametrize(("written", "relies"), [(True, True), ("true", True), (False, False), ("false", False)])
def test_each_spelling_of_trusted_only_decides_whether_marks_are_checked(kind, written, relies):
    assert relies_on_marks(kind(request="key", constraints_json=json.dumps({"trusted_only": written}))) == relies
