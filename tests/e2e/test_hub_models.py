"""A model of the hub runs over sites of which none has room for it, and one of which may not contact the hub."""

import pytest

import mesh
from mesh.weights.scan import scan
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, ON_GGML, READY_TIMEOUT_S, SPEED
from tests.support.e2e.repositories import repository
from tests.support.weights.mock_hub import MockHub

ID = "Org/Wide"
#: Two of the model's six layers and the embedding fit, in memory and in the cache.
DEVICE, CACHE = (f"cpu,threads=1,memory=200MiB,{SPEED}",), {"weights_cache": "35MiB"}
ASKED = {**ON_GGML, "stages": 3, "context": 64, "concurrency": 1, "draft": "off"}


def rows(fleet, site):
    with mesh.connect(fleet.address(site)) as client:
        return [row for row in client.status()["models"] if row["cached"]]


@pytest.mark.long
def test_sites_fetch_their_own_layers_and_the_name_resolves_again_without_the_hub(tiny, tmp_path, monkeypatch):
    files = repository(tiny)
    size = sum(len(data) for name, data in files.items() if name.endswith(".safetensors"))
    for folder in ("empty", "copy"):
        (tmp_path / folder).mkdir()
    for name, data in files.items():
        (tmp_path / "copy" / name).write_bytes(data)
    sites = [
        SiteSpec("a", DEVICE, settings=CACHE),
        SiteSpec("b", DEVICE, settings=CACHE),
        SiteSpec("c", DEVICE, settings={**CACHE, "models": str(tmp_path / "empty")}),
    ]
    with MockHub() as hub:
        hub.repositories[ID] = {**files, "consolidated.safetensors": b"twice", "original/model.safetensors": b"thrice"}
        hub.use(monkeypatch, tmp_path / "hf")
        with Fleet(sites, settings=NO_PROBES) as fleet:
            wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
            with mesh.connect(fleet.address("a")) as client:
                assert client.plan(ID, "auto", ASKED).model.name == ID
                with pytest.raises(mesh.ModelError, match=r"has no room for its layers: .* raise weights_cache"):
                    client.submit(ID, "auto", {**ASKED, "stages": 1, "sites": ["a"]})
                assert hub.weights_sent() < 10_000, "headers only"

                hub.cut_after = 3_000_000
                job = client.submit(ID.lower(), "auto", ASKED)
                job.wait(READY_TIMEOUT_S)
                tokens = job.generate([5, 6, 7], max_tokens=8, ignore_eos=True).token_ids
                root = scan(tmp_path / "copy", ID).root.hex()
                for site in "abc":
                    (row,) = rows(fleet, site)
                    assert (row["root"], row["name"]) == (root, ID) and row["bytes"] < size
                assert size <= hub.weights_sent() < 2.5 * size
                assert not [path for _, path, _ in hub.requests if "consolidated" in path or "original" in path]
                assert not list((tmp_path / "hf").rglob("*.safetensors"))
                job.cancel()

            hub.refuse = lambda method, path: (503,)
            fleet.kill("a")
            fleet.start("a")
            wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
            with mesh.connect(fleet.address("a")) as client:
                job = client.submit(ID, "auto", ASKED)
                job.wait(READY_TIMEOUT_S)
                assert job.generate([5, 6, 7], max_tokens=8, ignore_eos=True).token_ids == tokens
