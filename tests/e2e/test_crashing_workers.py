"""Real workers abort where the test says so: the job does without the suspect, or says which option is to blame."""

import pytest

import mesh
from mesh.cli import main
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S

pytestmark = pytest.mark.e2e

#: llama.cpp's stage aborts in `__init__` or `forward` where the expression in the file of that name holds of `a`.
PLANTED = """
import os, pathlib, sys
from importlib.machinery import PathFinder

STAGES = {"mesh.worker.backends.ggml.stage": "GgmlStage", "mesh.worker.backends.ggml.sharded_stage": "GgmlShard"}

def plant(stage, name):
    original, condition = getattr(stage, name), pathlib.Path(__file__).with_name(name)
    def method(self, *given, **named):
        a = vars(self).setdefault("planted", given[0])
        if condition.exists() and eval(condition.read_text()):
            os.abort()
        return original(self, *given, **named)
    setattr(stage, name, method)

class Finder:
    def find_spec(self, name, path, target=None):
        if kind := STAGES.get(name):
            spec = PathFinder.find_spec(name, path)
            run = spec.loader.exec_module
            spec.loader.exec_module = lambda m: [run(m), *(plant(vars(m)[kind], at) for at in ("__init__", "forward"))]
            return spec

sys.meta_path.insert(0, Finder())
"""
#: The first step of a request. A worker's warm-up has other lengths.
PROMPT, AT_PROMPT = list(range(20, 57)), "any(each.position + each.num_tokens == 37 for each in given[0])"


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory):
    """The faster site, "fast", is known to its workers by its two threads."""
    folder = tmp_path_factory.mktemp("planted")
    (folder / "sitecustomize.py").write_text(PLANTED)
    sites = [
        SiteSpec("slow", ("cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=1e8",)),
        SiteSpec("fast", ("cpu,threads=2,memory=1GiB,flops=50e9,bandwidth=10e9",)),
    ]
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("PYTHONPATH", str(folder))
        with Fleet(sites, identities=True, settings={"probes": False}) as fleet:
            wait_converged(fleet, "slow", CONVERGE_TIMEOUT_S)
            with mesh.connect(fleet.address("slow")) as client:
                yield client, folder


@pytest.fixture(name="crashing")
def _crashing(cluster, tiny_gguf):
    client, folder = cluster

    def submit(method, condition, **constraints):
        (folder / method).write_text(condition)
        return client.submit(tiny_gguf, constraints=constraints, share=False)

    yield submit
    for method in ("__init__", "forward"):
        (folder / method).unlink(missing_ok=True)
    assert not [event for event in client.events() if "recovered" in event["text"]]


@pytest.mark.parametrize(("method", "when"), [("__init__", "True"), ("forward", AT_PROMPT)], ids=["load", "step"])
def test_a_job_leaves_a_device_on_which_it_crashes_and_explains_that(crashing, capsys, method, when):
    job = crashing(method, f"a.threads == 2 and {when}", backend="ggml").wait(READY_TIMEOUT_S)
    assert len(job.generate(PROMPT, max_tokens=4, ignore_eos=True).token_ids) == 4
    (fallback,) = job.refresh().to_dict()["fallbacks"]
    assert fallback["suspect"] == "device=fast/cpu0" and "SIGABRT" in fallback["cause"]
    assert (job.last.plan.sites, job.last.epoch, job.last.recoveries) == (("slow",), 3, ())
    assert main(["explain", job.id, "--peer", job.mesh.address]) == 0
    assert "it does without device=fast/cpu0" in capsys.readouterr().out


def test_a_forced_option_that_crashes_while_loading_is_named_after_two_attempts(crashing):
    job = crashing("__init__", "a.cache.cache_format", kv_cache="q8_0")
    with pytest.raises(mesh.errors.WorkerError, match=r"^kv_cache=q8_0 .* leave that constraint out: .* SIGABRT"):
        job.wait(READY_TIMEOUT_S)
    assert (job.last.epoch, job.last.fallbacks) == (2, ())


def test_forced_shards_that_crash_at_the_first_step_are_named_to_the_request(crashing):
    job = crashing("forward", f"a.rank == 1 and {AT_PROMPT}", shards=2).wait(READY_TIMEOUT_S)
    with pytest.raises(mesh.RequestError, match=r"shards=2 .* leave that constraint out: .* SIGABRT"):
        job.generate(PROMPT)


@pytest.mark.long
def test_pytorch_takes_over_from_a_llama_cpp_that_crashes(crashing):
    job = crashing("__init__", "True").wait(READY_TIMEOUT_S)
    assert job.generate(PROMPT, max_tokens=1).token_ids
    assert [each["suspect"] for each in job.refresh().fallbacks] == ["backend=ggml"]
