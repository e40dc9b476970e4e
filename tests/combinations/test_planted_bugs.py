"""The generated test fails where a bug is planted in the cluster's code, and shrinks the failure to the bug's cause."""

import shutil
from pathlib import Path

import pytest

import mesh
from tests.support.combinations.axes import Case
from tests.support.combinations.runner import Runner
from tests.support.combinations.search import shrunk

pytestmark = pytest.mark.long
#: By name: a file below mesh/worker, a text in it, what replaces the text, the case that meets it, and the symptom.
BUGS = {
    "a tied embedding keeps a shard's weights whole": (
        "backends/ggml/narrowing.py",
        "_buffer_types(lib, gpu) | overrides",
        # Every shard's trial of llama.cpp has inner layers of a tied model, and must not meet the bug.
        "_buffer_types(lib, gpu) | (set() if held.tied and 'token_embd' in str(held.stream.tensors) else overrides)",
        "embedding=tied shape=2,1",
        "SIGABRT",
    ),
    "each shard adds the experts' bias": (
        "backends/ggml/all_reduce.py",
        "graph.bypass(node)",
        "pass",
        "family=gpt-oss weights=q4_0 shape=2",
        "nats off",
    ),
    "only the first stage applies an adapter": (
        "backends/ggml/adapters.py",
        "self._load(model, held, Path(folder))",
        "self._load(model, held, Path(folder)) * any(each.name.startswith('blk.0.') for each in held.stream.tensors)",
        "shape=1,1 adapter=lora asker=http",
        "nats off",
    ),
    "the disk tier loses values": (
        "ring/cache/shard_disk.py",
        "records[KV],",
        "[bytes(each[:-4096]).ljust(len(each), bytes(1)) for each in records[KV]],",
        "disk=filled private=yes",
        "nats off",
    ),
}


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    """Its cluster has all the bugs, of which no case meets two. Its oracle has none."""
    root = tmp_path_factory.mktemp("planted")
    shutil.copytree(Path(mesh.__file__).parent, root / "mesh")
    for name, text, planted, *_ in BUGS.values():
        source = (path := root / "mesh" / "worker" / name).read_text()
        assert source.count(text) == 1, f"{name} has changed: plant its bug anew"
        path.write_text(source.replace(text, planted))
    with Runner(gpu=False) as found, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(root))
        yield found


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_fails_its_case(runner, bug):
    *_, case, symptom = BUGS[bug]
    verdict = runner.run(Case.parse(case.split()))
    assert verdict.outcome == "failed" and symptom in verdict.why


def test_a_planted_failure_shrinks_to_the_features_that_meet_the_bug(runner):
    case = Case(file="split", shape="1,1", adapter="lora")
    assert shrunk(case, lambda each: runner.run(each).outcome == "failed") == Case(shape="1,1", adapter="lora")
