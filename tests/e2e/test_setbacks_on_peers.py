"""Real peers with identities keep what they know through kills and restarts."""

import contextlib

import pytest

import mesh
from mesh.cli import main
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import NO_PROBES, device
from tests.support.e2e.friends import WAIT_S, until
from tests.support.weights.mock_hub import COMMIT, MockHub

pytestmark = [pytest.mark.e2e, pytest.mark.long]

#: In every process. While the file exists, a worker that is about to compute a step takes a byte of it, and is killed.
KILLER = """
import os, pathlib, sys
from mesh.worker.measures.native_progress import NativeProgress
enter, kills = NativeProgress.__enter__, pathlib.Path(__file__).with_name("kills")

def enter_or_die(progress):
    frame = sys._getframe()
    while frame and not frame.f_code.co_filename.endswith("ring/ring.py"):
        frame = frame.f_back
    if frame and kills.exists() and (left := kills.read_text()):
        kills.write_text(left[1:])
        os.kill(os.getpid(), 9)
    enter(progress)

NativeProgress.__enter__ = enter_or_die
"""


@pytest.fixture(name="home", scope="module")
def _home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(name="hub", scope="module")
def _hub(home):
    with MockHub() as hub, pytest.MonkeyPatch.context() as monkeypatch:
        hub.use(monkeypatch, home)
        (home / "sitecustomize.py").write_text(KILLER)
        monkeypatch.setenv("PYTHONPATH", str(home), prepend=":")
        yield hub


@pytest.fixture(name="fleet", scope="module")
def _fleet(hub):
    sites = [SiteSpec(name, device(), region=region) for name, region in (("a", "eu"), ("b", "eu"), ("c", "us"))]
    with Fleet(sites, identities=True, settings={"download_drafts": False, **NO_PROBES}) as fleet:
        yield fleet


@pytest.fixture(name="client")
def _client(fleet):
    for site in fleet.sites:
        (fleet.resume if fleet.alive(site) else fleet.start)(site)
    wait_converged(fleet, "a", WAIT_S)
    with mesh.connect(fleet.address("a")) as client:
        yield client


def states(fleet, site):
    """The state of each job that a site lists; None while its peer starts."""
    with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address(site)) as client:
        return {job.id: job.state for job in client.jobs()}


def restart(fleet, site):
    fleet.kill(site)
    fleet.start(site)
    until(lambda: states(fleet, site) is not None)


def test_a_restart_during_the_first_download_keeps_the_job(fleet, client, hub, tiny_gguf):
    weights = tiny_gguf.read_bytes()
    hub.repositories["org/tiny"] = {"tiny-Q4_0.gguf": weights}
    client.plan("org/tiny:Q4_0")
    hub.bytes_per_s = len(weights) / 60
    job = client.submit("org/tiny:Q4_0", constraints={"sites": "a"})
    until((fleet.data_dir("a") / "served" / f"{job.id}.json").exists)
    assert job.refresh().state == "fetching"
    fleet.kill("a")
    hub.bytes_per_s = None
    fleet.start("a")
    until(lambda: states(fleet, "b").get(job.id) == "ready")
    with mesh.connect(fleet.address("b")) as other:
        assert len(other.job(job.id).generate("Hi", max_tokens=3, ignore_eos=True).token_ids) == 3


def test_a_request_outlasts_five_killed_workers(client, home, exact_gguf):
    job = client.submit(exact_gguf, constraints={"backend": "ggml", "stages": 2, "sites": ["a", "b"]}).wait(WAIT_S)
    expected = job.generate("Hi", max_tokens=12, ignore_eos=True).token_ids
    (home / "kills").write_text("12345")
    answer = job.generate("Hi", max_tokens=12, ignore_eos=True)
    assert (answer.token_ids, answer.timings["recoveries"]) == (expected, 5)
    job.cancel()


def test_a_draft_given_by_its_path_is_not_removed_at_another_site(fleet, client, home, tiny_gguf, capsys):
    repository = home / "hub" / "models--org--small"
    draft = repository / "snapshots" / COMMIT / "small-Q4_0.gguf"
    for path, content in ((draft, tiny_gguf.read_bytes() + bytes(32)), (repository / "refs" / "main", COMMIT.encode())):
        path.parent.mkdir(parents=True)
        path.write_bytes(content)
    job = client.submit(tiny_gguf, constraints={"draft": str(draft), "sites": "b"}).wait(WAIT_S)
    until(lambda: states(fleet, "b").get(job.id) == "ready")
    assert main(["rm", "org/small:Q4_0", "--peer", fleet.address("b")])
    assert "is in use" in capsys.readouterr().err and draft.exists()
    job.cancel()


def test_a_region_whose_only_site_has_stopped_can_be_excluded_also_after_a_restart(fleet, client, tiny_gguf):
    fleet.leave("c")
    until(lambda: len(client.topology().sites) == 2)
    assert client.plan(tiny_gguf, "auto", {"exclude_regions": "us"})
    until(lambda: (labels := fleet.data_dir("a") / "site_labels.json").exists() and '"us"' in labels.read_text())
    restart(fleet, "a")
    with mesh.connect(fleet.address("a")) as again:
        for named in ({"exclude_regions": "us"}, {"regions": "eu,us"}, {"exclude_sites": "c"}):
            assert again.plan(tiny_gguf, "auto", named)
        with pytest.raises(mesh.PlanError, match="unknown"):
            again.plan(tiny_gguf, "auto", {"exclude_regions": "usa"})
