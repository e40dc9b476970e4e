"""Two real sites, and a model that is named as people name it: from its first listing to its removal."""

import json
import shutil

import httpx
import pytest

import mesh
from mesh.cli import main
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, SPEED
from tests.support.e2e.small import eventually

LLAMA, COMMIT = "meta-llama/Meta-Llama-3-70B-Instruct", "12fd25f77366fa6b3b4b768ec3050bf629380bac"
DEVICE = (f"cpu,threads=1,memory=128MiB,{SPEED}",)


@pytest.mark.long
def test_a_model_of_the_hubs_cache_is_listed_run_stopped_and_removed_by_its_short_name(
    tiny, tmp_path, monkeypatch, capsys
):
    home = tmp_path / "hub" / f"models--{LLAMA.replace('/', '--')}"
    snapshot = shutil.copytree(tiny, home / "snapshots" / COMMIT)
    (home / ".downloaded").touch()  # as by `mesh pull`
    (home / "refs").mkdir()
    (home / "refs" / "main").write_text(COMMIT)
    settings = json.loads((snapshot / "tokenizer_config.json").read_text())
    del settings["chat_template"]
    (snapshot / "tokenizer_config.json").write_text(json.dumps(settings))
    shutil.copytree(tiny, tmp_path / "of-b" / "Parrot")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    sites = [
        SiteSpec("a", DEVICE, settings={"aliases": {"house": "llama3:70b"}}),
        SiteSpec("b", DEVICE, settings={"models": str(tmp_path / "of-b")}),
    ]
    with Fleet(sites, settings=NO_PROBES, http=True) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)

        def run(site, *words, code=0):
            ended = main([*words, "--peer", fleet.address(site)])
            said = capsys.readouterr()
            assert ended == code and COMMIT not in said.out + said.err, said
            return said

        def listed(site):
            return {row["name"]: row for row in json.loads(run(site, "ls", "--json").out)["models"]}

        assert eventually(lambda: listed("b").get(LLAMA))["sites"] == ["a"]
        assert "but a holds it" in run("b", "plan", "llama-3-70b", code=5).err
        assert "hub cache" in run("a", "models").out and "smollm2:135m-q4_k_m" in run("a", "list").out
        # That list has asked the planner whether the model fits, so a has opened it by now.
        assert eventually(lambda: listed("a").get("Parrot"))["sites"] == ["b"]
        # b hashes its copy when it is first asked for it.
        eventually(lambda: "that of b is root:" in run("a", "plan", "parrot", code=5).err, 90)
        for words in (
            ["plan", "hous"],
            ["plan", "house", "-c", "draft=hous"],
            ["train", "--model", "hous", "--rounds", "1", "-d", "x"],
        ):
            assert "did you mean house" in run("a", *words, code=5).err
        assert LLAMA in run("a", "plan", str(snapshot)).out

        with mesh.connect(fleet.address("a")) as client:
            assert client.plan("llama-3-70b", "tensor_parallelism", {"min_latency": "low"}).model.name == LLAMA
            job = client.submit(f"https://hf.co/{LLAMA.lower()}/tree/main", "pipeline", {"stages": 2})
            seen = [status for status in job.until_ready(READY_TIMEOUT_S) if status.total_bytes]
        assert len({status.total_bytes for status in seen}) == 1
        loaded = [status.loaded_bytes for status in seen]
        assert loaded == sorted(loaded) and loaded[-1] == seen[0].total_bytes
        assert ("b", "receiving") in {(each["site"], each["step"]) for status in seen for each in status.progress}

        said = run("a", "run", "house", "The sea", "--max-tokens", "2")
        assert f"house is job {job.id}" in said.err and f"{LLAMA} has no chat template" in said.err
        assert eventually(lambda: listed("b")[LLAMA]["jobs"])[0]["id"] == job.id
        body = {"model": "llama3:70b", "prompt": "The sea", "max_tokens": 1}
        assert httpx.post(f"http://{fleet.http_address('a')}/v1/completions", json=body, timeout=60).status_code == 200
        chat = {"model": "house", "messages": [{"role": "user", "content": "Hi"}]}
        refused = httpx.post(f"http://{fleet.http_address('a')}/v1/chat/completions", json=chat, timeout=60)
        assert "Meta-Llama-3-70B-Instruct has no chat template" in refused.text

        for site in "ab":
            assert f"mesh stop {job.id}" in run(site, "rm", "llama-3-70b", code=3).err
        run("b", "stop", "llama-3-70b")
        eventually(lambda: not listed("b")[LLAMA]["jobs"] and not fleet.workers("b"))
        assert f"removed {LLAMA}" in run("b", "rm", "llama-3-70b").err and snapshot.is_dir()
        assert "b has no copy" in run("b", "rm", "llama-3-70b", code=5).err
        run("a", "rm", "house")
        assert not home.exists()
        assert "delete" in run("b", "rm", "parrot", code=5).err and (tmp_path / "of-b" / "Parrot").is_dir()
        eventually(lambda: LLAMA not in listed("a"))
        with pytest.raises(mesh.ModelError, match=LLAMA), mesh.connect(fleet.address("a")) as client:
            client.submit("llama-3-70b").wait(READY_TIMEOUT_S)
