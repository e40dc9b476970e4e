"""On real peers with identities, the catalog's draft heads arrive from a stand-in hub while their jobs serve."""

import itertools
import sys
import threading

import pytest

import mesh
from benchmarks.families.tiny_head_files import split_off_mtp, write_head, write_model
from benchmarks.families.tiny_heads import PROMPT, write_with_head
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.far_peers import GREEDY, served
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, device
from tests.support.e2e.small import eventually
from tests.support.weights.mock_hub import MockHub

pytestmark = pytest.mark.long
TOKENS, VOCAB, TAPS = 56, 2000, (1, 3, 4)
#: A peer for which the test's small models count as large, and are in the catalog.
PEER = """
import sys
import mesh.names.drafts as names, topology.draft_model as choice
from mesh.cli import main
from mesh.names.catalog import CatalogEntry, ListedHead
choice.LARGE_BILLIONS = 0.0
birds = tuple(
    CatalogEntry(f"Org/{bird}", 0.009, (bird,), head=ListedHead(f"Heads/{bird}/head.gguf", size_bytes, 1, 1))
    for bird, size_bytes in {**dict.fromkeys(("Gull", "Tern", "Skua", "Loon", "Rail"), 10**5), "Swan": 5 << 30}.items()
)
names.catalog = lambda: birds
sys.exit(main())
"""


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A folder of models and heads, and llama.cpp's own tokens for the plain model and for the one with MTP."""
    folder = tmp_path_factory.mktemp("birds")
    plain = write_model("qwen3", folder / "plain", TOKENS, vocab=VOCAB, noise=0.1)
    hybrid = write_with_head("qwen35", folder / "whole", TOKENS, vocab=VOCAB, noise=0.17)
    split_off_mtp(folder / "whole", folder / "hybrid", folder / "mtp")
    write_head("eagle3", folder / "eagle3", TAPS, vocab=VOCAB, counts=True)
    write_head("eagle3", folder / "deep", (2, 16, 29), vocab=VOCAB)
    return folder, plain, hybrid


@pytest.fixture(scope="module")
def hub(files, tmp_path_factory):
    birds = {"Tern": ("hybrid", "mtp"), "Skua": ("plain", "deep")}
    birds |= dict.fromkeys(("Gull", "Loon", "Rail", "Swan"), ("plain", "eagle3"))
    with MockHub() as hub, pytest.MonkeyPatch.context() as patch:
        for bird, (model, head) in birds.items():
            hub.repositories[f"Org/{bird}-GGUF"] = {f"{bird}-F32.gguf": (files[0] / model).read_bytes()}
            hub.repositories[f"Heads/{bird}"] = {"head.gguf": (files[0] / head).read_bytes() + bird.encode()}
        hub.gated.add("Org/Tern-GGUF")
        hub.use(patch, tmp_path_factory.mktemp("hf"))
        patch.setenv("HF_TOKEN", hub.token)
        yield hub


@pytest.fixture(scope="module")
def fleet(hub):
    sites = [SiteSpec("a", device()), SiteSpec("b", device(), settings={"download_drafts": False})]
    rtts_ms, command = {frozenset("ab"): 80.0}, (sys.executable, "-c", PEER)
    with Fleet(sites, rtts_ms=rtts_ms, command=command, identities=True, own_disks=True) as fleet:
        yield fleet


def connected(fleet, site="a"):
    wait_converged(fleet, site, CONVERGE_TIMEOUT_S)
    return mesh.connect(fleet.address(site))


def asked_for(hub, bird):
    return [path for _, path, _ in hub.requests if f"Heads/{bird}" in path]


def has_head(job):
    return job.refresh().state == "ready" and job.plan.model.head is not None


def drafted_answer(job, expected):
    answer = job.generate(PROMPT, max_tokens=TOKENS, **GREEDY)
    print({key: answer.timings.get(key) for key in ("turns", "drafted", "accepted", "total_s")})
    assert answer.token_ids == expected
    return answer.timings.get("accepted", 0) > TOKENS / 2


@pytest.mark.parametrize("bird", ["Gull", "Tern"], ids=["EAGLE-3", "MTP for a gated model"])
def test_a_job_serves_at_once_and_says_the_same_when_its_head_has_come(fleet, hub, files, monkeypatch, bird):
    expected, may_come = files[1 if bird == "Gull" else 2], threading.Event()
    monkeypatch.setattr(hub, "refuse", lambda method, path: "Heads/" in path and not may_come.wait(60))
    with connected(fleet) as client:
        job, why = served(client, f"Org/{bird}-GGUF", stages=2)
        assert f"Heads/{bird}/head.gguf may draft" in why and not drafted_answer(job, expected)
        may_come.set()
        eventually(lambda: has_head(job), 60, "the head")
        assert drafted_answer(job, expected)
        job.cancel()


def test_a_fetched_head_drafts_at_once_after_a_restart_without_the_hub(fleet, hub, files, monkeypatch):
    with connected(fleet) as client:
        job, _ = served(client, "Org/Gull-GGUF", stages=2)
        eventually(lambda: has_head(job), 60, "the head")
        index = job.plan.index
    monkeypatch.setattr(hub, "refuse", lambda method, path: (503,))
    for step, site in itertools.product((fleet.kill, fleet.start), "ab"):
        step(site)
    with connected(fleet) as client:
        job = client.job(job.id)
        eventually(lambda: job.refresh().state == "ready", 60, "the job")
        assert has_head(job) and job.plan.index == index and drafted_answer(job, files[1])
        job.cancel()


@pytest.mark.parametrize(
    ("bird", "said"), [("Skua", "it reads the states after layer 29"), ("Loon", "the owner's log")]
)
def test_a_job_serves_on_without_a_head_that_does_not_match_or_is_damaged(fleet, hub, files, monkeypatch, bird, said):
    monkeypatch.setattr(hub, "damaged", {"head.gguf"} if bird == "Loon" else set())
    with connected(fleet) as client:
        job, _ = served(client, f"Org/{bird}-GGUF", stages=2)
        eventually(lambda: "does not draft" in " ".join(job.refresh().plan.why), 60, "the refusal")
        assert f"head.gguf does not draft: {said}" in " ".join(job.plan.why)
        assert not drafted_answer(job, files[1]) and not has_head(job)
        job.cancel()


@pytest.mark.parametrize(
    ("site", "bird", "constraints"),
    [("a", "Swan", {}), ("a", "Rail", {"trusted_sites": "a,b"}), ("b", "Rail", {})],
    ids=["too large", "trusted sites", "setting off"],
)
def test_no_head_is_asked_for_where_no_draft_model_would_be(fleet, hub, site, bird, constraints):
    with connected(fleet, site) as client:
        job, why = served(client, f"Org/{bird}-GGUF", stages=2, **constraints)
        job.generate(PROMPT, max_tokens=TOKENS, **GREEDY)  # longer than a job waits before it looks
        assert "head.gguf" not in why and not asked_for(hub, bird)
        job.cancel()
