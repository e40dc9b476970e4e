"""Text and protected jobs on real peers with identities: a slow home has the model's file, and a hub is faster."""

import json
import re
import shutil
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec
from tests.support.e2e.fleets import NO_PROBES
from tests.support.e2e.friends import WAIT_S, Friends, until
from tests.support.e2e.small import steady

pytestmark = pytest.mark.long

SLOW = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=1e9"
FAST = "cpu,threads=1,memory=1GiB,flops=100e9,bandwidth=100e9"
TOKENS = 200
SECRET = "3f9a1c7e5b2d8046"
#: By prompt, a seed with which no token depends on rounding.
SEEDS = {SECRET: 25, "the sea": 10}


@pytest.fixture(name="models")
def _models(exact_gguf, tmp_path):
    (tmp_path / "models").mkdir()
    shutil.copy(exact_gguf, tmp_path / "models" / "notes.gguf")
    (tmp_path / "models" / "twin.gguf").hardlink_to(tmp_path / "models" / "notes.gguf")
    return tmp_path / "models"


@pytest.fixture(name="fleet")
def _fleet(models):
    sites = [
        SiteSpec("hub", (FAST,)),
        SiteSpec("kim", (SLOW,), settings={"model_stores": [str(models)]}),
        SiteSpec("lee", ("none",)),
    ]
    with Friends(sites, http=True, settings={"download_drafts": False, **NO_PROBES}) as fleet:
        until(lambda: all(len(asked(fleet, site, lambda peer: peer.topology().links)) == 6 for site in fleet.sites))
        assert main(["cluster", "open", "--peer", fleet.address("hub")]) == 0
        yield fleet


def asked(fleet, site, ask):
    with suppress(mesh.MeshError), mesh.connect(fleet.address(site)) as peer:
        return ask(peer)
    return ()


def live_jobs(fleet, site="kim"):
    return [job for job in asked(fleet, site, mesh.Mesh.jobs) if job.state not in ("cancelled", "failed")]


def post(fleet, site, **body):
    body = {"raw": True, "stream": False, "options": {"num_predict": 2}, **body}
    return httpx.post(f"http://{fleet.http_address(site)}/api/generate", json=body, timeout=WAIT_S, trust_env=False)


def has_in_memory(fleet, site, text):
    """Whether the memory of a site's peer has the text."""
    process = Path("/proc", str(fleet.pid(site)))
    with (process / "mem").open("rb", buffering=0) as memory:
        for start, end in re.findall(r"^(\w+)-(\w+) rw", (process / "maps").read_text(), re.MULTILINE):
            with suppress(OSError):
                memory.seek(int(start, 16))
                if text.encode() in memory.read(int(end, 16) - int(start, 16)):
                    return True
    return False


def test_no_name_and_no_unloading_takes_a_private_model_to_the_hub(fleet, models, monkeypatch, capsys):
    def command(*words, site="kim"):
        return main([*words, "--max-tokens", "2", "--peer", fleet.address(site)])

    def is_only_at_home():
        found = {each.id: each.sites for site in fleet.sites for each in live_jobs(fleet, site)}
        assert list(found) == [job] and not fleet.workers("hub"), found
        return True

    def is_unloaded():
        return [each.condition for each in live_jobs(fleet)] == ["asleep"] and not fleet.workers("kim")

    private = ["-c", "private=true", "-c", "max_sites=1"]
    monkeypatch.chdir(models)
    shutil.copy("notes.gguf", models.parent / "copy.gguf")
    assert command("run", "notes", "hi", *private, "--keep-alive", "0") == 0
    until(is_unloaded)
    job = live_jobs(fleet)[0].id
    assert post(fleet, "kim", model="notes", keep_alive="1m").json()["done_reason"] == "load"
    for name in ("notes", "./notes.gguf", "twin", "./twin.gguf", "../copy.gguf"):
        for words in (["run"], ["generate"], ["generate", "--model"]):
            assert command(*words, name, "hi") == 0 and is_only_at_home(), (words, name)
    assert command("run", "./twin.gguf", "hi", "-c", "max_sites=1") != 0
    assert f"mesh stop {job}" in capsys.readouterr().err
    for site in fleet.sites:
        for name in ("notes", "twin"):
            assert post(fleet, site, model=name, prompt="hi").status_code == 200 and is_only_at_home(), (site, name)
            assert command("run", name, "hi", site=site) == 0 and is_only_at_home(), (site, name)

    assert main(["submit", "notes", *private, "--peer", fleet.address("kim")]) == 0
    assert post(fleet, "kim", model="twin", keep_alive=0).json()["done_reason"] == "unload"
    until(is_unloaded)
    assert httpx.get(f"http://{fleet.http_address('kim')}/api/ps", trust_env=False).json() == {"models": []}
    assert post(fleet, "lee", model="notes", prompt="hi").status_code == 200 and is_only_at_home()
    fleet.kill("kim")
    fleet.start("kim")
    until(lambda: live_jobs(fleet))
    assert post(fleet, "kim", model="twin", prompt="hi").status_code == 200 and is_only_at_home()

    assert main(["stop", job, "--peer", fleet.address("kim")]) == 0
    assert post(fleet, "kim", model="notes", prompt="hi").status_code == 200 and fleet.workers("hub")


def test_no_site_loads_the_model_of_a_protected_job_that_has_failed(fleet, capsys):
    with mesh.connect(fleet.address("kim")) as peer:
        job = peer.submit("notes", "auto", {"sites": ["hub"], "recovery_timeout": 1}).wait(WAIT_S)
        fleet.kill("hub")
        until(lambda: job.refresh().state == "failed")
    until(lambda: not live_jobs(fleet, "lee"))
    for site in ("kim", "lee"):
        assert f"mesh stop {job.id}" in post(fleet, site, model="twin", prompt="hi").json()["error"]
        assert main(["run", "notes", "hi", "--peer", fleet.address(site)]) != 0
        assert f"mesh stop {job.id}" in capsys.readouterr().err
    assert main(["stop", job.id, "--peer", fleet.address("kim")]) == 0
    assert post(fleet, "kim", model="notes", prompt="hi").status_code == 200


def test_no_site_loads_the_model_of_a_protected_job_whose_owner_is_down(fleet, models, capsys):
    def refusal():
        return post(fleet, "lee", model="notes", prompt="hi").json().get("error", "")

    fleet.sites["hub"].settings["model_stores"] = [str(models)]
    fleet.leave("hub")
    fleet.start("hub")
    at_kim = ["-c", "sites=kim", "--for", "local@lee", "--peer", fleet.address("kim")]
    assert main(["submit", "notes", *at_kim]) == 0
    until(lambda: [job.state for job in live_jobs(fleet, "lee")] == ["ready"])
    job = live_jobs(fleet)[0].id
    assert not refusal() and not fleet.workers("hub")
    fleet.kill("kim")
    until(lambda: not live_jobs(fleet, "lee"))
    assert "its owner kim is down" in refusal() and not fleet.workers("hub")
    fleet.leave("lee")
    fleet.start("lee")
    until(lambda: len(asked(fleet, "lee", lambda peer: peer.topology().sites)) == 2)
    assert main(["run", "notes", "hi", "--peer", fleet.address("lee")]) != 0
    assert "its owner kim is down" in capsys.readouterr().err and not fleet.workers("hub")
    assert post(fleet, "hub", model="notes", prompt="hi").status_code == 200
    assert main(["submit", "notes", "-c", "sites=kim", "--peer", fleet.address("lee")]) != 0
    assert f"mesh stop {job}" in refusal()
    assert main(["stop", job, "--peer", fleet.address("lee")]) != 0
    assert "cannot be stopped while its owner kim is down" in capsys.readouterr().err and not refusal()
    fleet.start("kim")
    until(lambda: [each.state for each in live_jobs(fleet) if each.id == job] == ["ready"])
    assert "no model at" not in fleet.log("kim")


def test_a_site_that_missed_the_end_of_a_protected_job_learns_of_it_when_the_owner_is_up(fleet):
    def listed():
        return [job.state for job in asked(fleet, "lee", mesh.Mesh.jobs)]

    assert main(["submit", "notes", "-c", "sites=kim", "--for", "local@lee", "--peer", fleet.address("kim")]) == 0
    until(lambda: listed() == ["ready"])
    fleet.leave("lee")
    assert main(["stop", "notes", "--peer", fleet.address("kim")]) == 0
    fleet.leave("kim")
    fleet.start("lee")
    until(lambda: listed() == ["failed"])
    fleet.start("kim")
    until(lambda: not (fleet.data_dir("lee") / "protected_jobs.json").exists())
    assert listed() == []


def test_a_successor_that_computes_nothing_gets_no_text_and_answers_go_on_after_the_owner_is_lost(fleet, models):
    def sampling(prompt):
        return {"temperature": 1.0, "top_k": 3, "seed": SEEDS[prompt]}

    def options(prompt):
        return {"max_tokens": TOKENS, "ignore_eos": True, **sampling(prompt)}

    def events(prompt):
        body = {"model": job.id, "prompt": prompt, "stream": True, **options(prompt)}
        url = f"http://{fleet.http_address('hub')}/v1/completions"
        with httpx.stream("POST", url, json=body, timeout=WAIT_S, trust_env=False) as response:
            for line in response.iter_lines():
                if line.startswith("data: {") and (text := json.loads(line[6:])["choices"][0]["text"]):
                    yield text

    with mesh.connect(fleet.address("kim")) as peer:
        job = peer.submit("notes", "auto", {"draft": "off", "backend": "ggml"}).wait(WAIT_S)
        assert job.last.plan.sites == ("hub",)
        until(lambda: len(job.refresh().successors) == 2)
        for prompt in SEEDS:
            said = job.generate(prompt, **options(prompt)).token_ids
            assert steady(models / "notes.gguf", job.tokenize(prompt), said, **sampling(prompt)), "take another seed"
        tokens, text = job.generate(SECRET, **options(SECRET)).token_ids, "".join(events("the sea"))
        assert has_in_memory(fleet, "kim", SECRET) and not has_in_memory(fleet, "lee", SECRET)
        with job.stream(SECRET, **options(SECRET)) as stream:
            over_http = events("the sea")
            begun = next(over_http)
            next(stream)
            fleet.kill("kim")
            assert (stream.result().token_ids, begun + "".join(over_http)) == (tokens, text)
        assert job.generate(SECRET, **options(SECRET)).token_ids == tokens
        assert job.refresh().owner == "lee" or not has_in_memory(fleet, "lee", SECRET)
