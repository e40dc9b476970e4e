"""A hub without a device, a home that serves a GGUF model, and a guest who has only OpenAI's client."""

import json
import os
import ssl
import subprocess
import sys
import time

import httpx
import pytest

import mesh
from mesh.cli import main
from mesh.rpc import credentials
from simulations.processes import SiteSpec, free_ports
from tests.support.e2e.friends import WAIT_S, Friends, until

GUEST = """
import openai
client = openai.OpenAI(max_retries=0)
model, messages = client.models.list().data[0].id, [{"role": "user", "content": "Name a marsupial."}]
print(client.chat.completions.create(model=model, messages=messages, max_tokens=4).usage.model_dump_json())
"""


@pytest.mark.timeout(600)
@pytest.mark.long
def test_a_guest_is_served_and_counted_and_a_home_keeps_its_hours_through_a_restart(
    tiny_gguf, tmp_path, capsys, monkeypatch
):
    def run(site, *words, code=0):
        assert main([*words, "--peer", fleet.address(site)]) == code
        return capsys.readouterr().out

    def have_met():
        codes = [main(["status", "--json", "--peer", fleet.address(site)]) for site in fleet.sites]
        return capsys.readouterr().out.count('"alive"') == 4 and not any(codes)

    def used(site):
        rows = json.loads(run(site, "usage", "--json"))["users"]
        return [sum(row[key] for row in rows if row["user"] == "sam") for key in counts]

    def ask_as_guest():
        command = ["sh", "-ec", pasted + '"$0" -c "$1"', sys.executable, GUEST]
        variables = {**os.environ, "no_proxy": "*"}
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=variables, timeout=WAIT_S))

    counts = ("prompt_tokens", "completion_tokens")
    device, shared = "cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9", {"model_stores": [str(tiny_gguf.parent)]}
    sites = [SiteSpec("hub", ("none",)), SiteSpec("kim", (device,), settings=shared)]
    with Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet:
        until(have_met)
        run("kim", "submit", str(tiny_gguf))
        until(lambda: "ready" in run("hub", "ps"))
        address = f"127.0.0.1:{free_ports(1)[0]}"
        for wrong in ("../x", "no such host", "0.0.0.0", "127.0.0.1:0", fleet.address("kim")):
            run("hub", "guest", "add", "sam", "--address", wrong, code=2)
        for site, guest in (("hub", "no name"), ("kim", "sam")):
            assert main(["guest", "add", guest, "--address", address, "--peer", fleet.address(site)])
            assert not (fleet.data_dir(site) / "guests" / "port.json").exists()
        assert "sam" not in [token["name"] for token in json.loads(run("hub", "token", "list", "--json"))["tokens"]]
        pasted = run("hub", "guest", "add", "sam", "--address", address)
        assert "mesh-guest" in run("hub", "token", "list", "--json")
        answer = ask_as_guest()
        expected = [answer[key] for key in counts]
        until(lambda: used("hub") == used("kim") == expected)
        until(lambda: "kim" in run("hub", "usage"))
        with httpx.Client(verify=ssl.create_default_context(cafile=tmp_path / "isthmus.pem"), trust_env=False) as web:
            assert [web.get(f"https://{address}/{path}").status_code for path in ("v1/models", "metrics")] == [401, 404]
            assert web.get(f"http://{fleet.http_address('kim')}/page/usage").json()["users"][0]["user"] == "sam"

        other_day = time.strftime("%a", time.localtime(time.time() + 3 * 86400))
        assert "outside the hours" in run("kim", "lend", "--hours", other_day)
        until(lambda: not fleet.workers("kim"))
        for act in (fleet.leave, fleet.start):
            for site in fleet.sites:
                act(site)
        until(have_met)
        assert used("hub") == used("kim") == expected
        assert not any("marsupial" in path.read_text() for path in fleet.data_dir("hub").glob("usage/*.json"))
        assert json.loads(run("kim", "resume", "--json")) == {"paused": True}
        assert "lent now" in run("kim", "lend", "--hours", "always")
        until(lambda: "ready" in run("hub", "ps"))
        assert ask_as_guest()["prompt_tokens"] == answer["prompt_tokens"]

        with mesh.connect(fleet.address("kim")) as kim:
            kim.job(kim.jobs()[0].id).cancel()
        until(lambda: "startable" in httpx.get(f"http://{fleet.http_address('hub')}/v1/models/tiny").text)
        key = {"authorization": f"Bearer {pasted.partition('OPENAI_API_KEY=')[2].split()[0]}"}
        with httpx.Client(base_url=f"http://{fleet.http_address('hub')}", headers=key, timeout=WAIT_S) as sam:
            assert sam.get("/v1/models").json()["data"] == []
            assert sam.post("/api/generate", json={"model": "tiny"}).status_code == 404
        run("kim", "submit", str(tiny_gguf), "--for", "local@hub")
        until(lambda: "ready" in run("hub", "ps"))
        second = json.loads(run("hub", "guest", "add", "eve", "--json"))
        assert second["models"] == [] and second["certificate"].strip() in pasted
        with monkeypatch.context() as elsewhere:  # a site's account has no other site's files
            left = credentials._left
            elsewhere.setattr(credentials, "_left", lambda at: left(at) if at == fleet.address(here) else None)
            here = "kim"
            assert main(["drain", "hub", "--peer", fleet.address(here)]) == mesh.IdentityError.exit_code
            assert "run this command at hub, or set MESH_TOKEN" in capsys.readouterr().err
            here = "hub"
            job = json.loads(run(here, "ps", "--json"))["jobs"][0]["id"]
            run(here, "stop", tiny_gguf.name, code=mesh.NotAllowed.exit_code)  # kim's job, not named by its id
            assert "eve" in run(here, "grant", job, "eve", "--json")
            assert "cancelled" in run(here, "stop", job, "--json")
            run(here, "drain", "kim")
            elsewhere.setenv("MESH_TOKEN", run(here, "token", "create", "ada"))
            run(here, "undrain", "kim", code=mesh.NotAllowed.exit_code)
        run("hub", "guest", "close")
        assert not (fleet.data_dir("hub") / "guests/port.json").exists()
