"""Ollama's client at a hub without a device, and GGUF files that only a home has."""

import json
from contextlib import suppress
from datetime import UTC, datetime

import httpx
import ollama
import pytest

import mesh
from mesh.cli import main
from mesh.client.admin import Admin
from mesh.rpc.credentials import api_key
from simulations.processes import SiteSpec
from tests.support import vulkan
from tests.support.e2e.friends import Friends, until
from tests.support.weights.mock_hub import MockHub

#: The catalog would read this name as a file at the hub.
NAME = "SmolLM2-135M-Instruct.F32"
FILE = f"{NAME}.gguf"
PULLED = "own/tern-GGUF:F32"
DEVICE = "cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9"


@pytest.mark.timeout(600)
def test_a_request_is_enough(tmp_path, monkeypatch, capsys):
    def have_met():
        with (
            suppress(mesh.MeshError, ConnectionError, httpx.TransportError),
            mesh.connect(fleet.address("hub")) as peer,
        ):
            seen = peer.topology()
            return len(seen.links) == 2 and any(site.devices for site in seen.sites) and client.list().models

    def ask(caller, name):
        assert caller.generate(name, "123", raw=True, options={"num_predict": 2, "temperature": 0}).eval_count == 2

    def user(name):
        with Admin(fleet.address("hub")) as admin:
            key = api_key(admin.create_token(name, "submit", 3600), fleet.address("hub"))
        return ollama.Client(url, headers={"authorization": f"Bearer {key}"})

    (tmp_path / "models").mkdir()
    file = vulkan.write_model(tmp_path / "models" / FILE)
    sites = [SiteSpec("hub", ("none",)), SiteSpec("kim", (DEVICE,), settings={"models": str(file.parent)})]
    with MockHub() as hub:
        hub.repositories["own/tern-GGUF"] = {"tern-F32.gguf": file.read_bytes()}
        hub.use(monkeypatch, tmp_path / "hf")
        with (
            Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet,
            ollama.Client(url := f"http://{fleet.http_address('hub')}") as client,
        ):
            until(have_met)
            assert [(each.model, each.size) for each in client.list().models] == [(FILE, file.stat().st_size)]
            until(lambda: client.show(NAME).details.family == "llama")
            assert client.show(NAME).modelinfo["llama.embedding_length"] == vulkan.HIDDEN and not client.ps().models

            with user("sam") as sam, user("eve") as eve:
                ask(sam, NAME)
                ask(eve, f"{NAME.lower()}.gguf:latest")
                for call in (eve.pull, eve.delete, lambda name: eve.generate(name, keep_alive=0)):
                    with pytest.raises(ollama.ResponseError, match="403"):
                        call(NAME)
            (loaded,) = client.ps().models
            assert loaded.model == FILE and loaded.size > 0 and loaded.size_vram == 0 and loaded.context_length
            assert 0 < (loaded.expires_at - datetime.now(UTC)).total_seconds() <= 300
            assert main(["list", "--json", "--peer", fleet.address("hub")]) == 0
            (row,) = json.loads(capsys.readouterr().out)["models"]
            assert (row["name"], len(row["jobs"])) == (NAME, 1)
            (listed,), stat = client.list().models, file.stat()
            assert row["bytes"] == listed.size == stat.st_size and listed.modified_at.timestamp() == int(stat.st_mtime)
            with mesh.connect(fleet.address("kim")) as kim:
                assert [each["root"] for each in kim.models()["sites"][0]["models"]] == [listed.digest]
            client.generate(NAME, keep_alive="2h")
            assert 3600 < (client.ps().models[0].expires_at - datetime.now(UTC)).total_seconds() <= 7200
            client.generate(NAME, keep_alive=0)
            assert not client.ps().models

            monkeypatch.setenv("MESH_PEER", fleet.address("hub"))
            assert main(["pull", NAME]) == 0 and "kim and needs no pull" in capsys.readouterr().err
            assert [main(["generate", name, "123"]) for name in (row["jobs"][0]["id"], "smollm2:360m")] == [9, 7]
            assert main(["generate", NAME, "123", "--max-tokens", "1"]) == 0
            assert 0 < (client.ps().models[0].expires_at - datetime.now(UTC)).total_seconds() <= 300
            assert main(["stop", NAME]) == 0

            with pytest.raises(ollama.ResponseError, match=r"start it with `mesh submit smollm2:360m`.*404"):
                ask(client, "smollm2:360m")
            with pytest.raises(ollama.ResponseError, match="404"):
                ask(client, f"makers/{NAME}")
            assert [each.status for each in client.pull(f"hf.co/{PULLED}", stream=True)][-1] == "success"
            assert [each.model for each in client.list().models] == [FILE, PULLED]
            (cached,) = (tmp_path / "hf").rglob("tern-F32.gguf")
            cached.write_bytes(b"cut")
            client.pull(PULLED)
            assert cached.read_bytes() == file.read_bytes()
            client.delete(PULLED)
            assert [each.model for each in client.list().models] == [FILE]

            with mesh.connect(fleet.address("kim")) as kim, user("ida") as ida:
                job = kim.submit(file)
                job.wait()
                job.grant("ida")
                until(lambda: client.ps().models)
                for caller in (client, ida):
                    assert caller.generate(FILE, "123", raw=True, options={"num_predict": 1}, keep_alive=0).eval_count
                assert (job.refresh().state, job.last.keep_alive_s, job.model) == ("ready", 0, FILE)
                assert [each["id"] for each in httpx.get(f"{url}/v1/models").json()["data"]] == [FILE]
