"""What the end-to-end tests share: prompts, fleets of real peers, and jobs on them."""

import contextlib
import importlib.util

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.paths import SMOLLM

MODEL = SMOLLM
#: The same in a quarter of the bytes: it drafts well for itself.
DRAFT = MODEL.with_name(f"{MODEL.name}.Q4_1.gguf")
#: Five prompts of different length and kind. Each is continued for TOKENS tokens, whatever the model says of its end.
PROMPTS = (
    "Once upon a time",
    "The three laws of robotics are",
    "def fibonacci(n):\n",
    [{"role": "user", "content": "Why is the sky blue? Answer in two sentences."}],
    "A long road led from the harbour to the old town, past gardens, walls and a mill that had not turned for years. "
    "Two travellers walked along it in the evening, and the elder said:",
)
TOKENS = 64
#: Stated rather than measured: a plan then depends on nothing but the test, and no peer spends seconds on calibration.
SPEED = "flops=50e9,bandwidth=10e9"
CONVERGE_TIMEOUT_S = 60.0
READY_TIMEOUT_S = 120.0
#: For fleets whose tests are not about links. A probe starts two processes, for each pair and after each restart.
NO_PROBES = {"probes": False}
#: Weights in float32 go to llama.cpp only on request. Each site would take eight seconds to import PyTorch.
ON_GGML = {"backend": "ggml", "dtype": "float32"}


@contextlib.contextmanager
def converged(sites, **settings):
    """A fleet whose first site sees all others, and a client of that site."""
    owner = sites[0].name
    rtts_ms = settings.pop("rtts_ms", None)
    with Fleet(sites, rtts_ms=rtts_ms, settings=settings) as fleet:
        wait_converged(fleet, owner, CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address(owner)) as client:
            yield fleet, client


@contextlib.contextmanager
def running(client, model, constraints, strategy="auto"):
    """A job that is ready, and that is cancelled afterwards."""
    job = client.submit(model, strategy, {"dtype": "float32", "context": 1024, **constraints})
    try:
        job.wait(READY_TIMEOUT_S)
        yield job
    finally:
        with contextlib.suppress(mesh.MeshError):
            job.cancel()


def interrupted(job, prompt, tokens, fault):
    """An answer in which `fault()` is called after four tokens, and causes one recovery."""
    with job.stream(prompt, max_tokens=tokens, ignore_eos=True, idle_timeout_s=120.0) as stream:
        pieces = iter(stream)
        while len(stream.generation.token_ids) < 4:
            next(pieces)
        fault()
        list(pieces)
        assert stream.generation.timings["recoveries"] == 1
        return stream.generation


def device(memory="1500MiB", count=1):
    """So many equal one-thread devices."""
    return tuple(f"cpu,threads=1,memory={memory},{SPEED}" for _ in range(count))


def site(name, **kwargs):
    return SiteSpec(name, device(**kwargs))


def needs(transport):
    """Skip where a backend cannot be there: UCX ships wheels for Linux only."""
    if transport == "ucx" and importlib.util.find_spec("ucxx") is None:
        pytest.skip("UCX is not installed (extra `ucx`, Linux only)")
