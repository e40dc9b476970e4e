"""A GGUF model in a cluster with identities keeps a prompt on disk, for a site that did not submit it."""

import contextlib

import httpx
import pytest

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec
from tests.support.e2e.friends import WAIT_S, Friends, until

PROMPT = " ".join(f"Harbour {number} lies north of the town." for number in range(28))
#: Stages copy cached layers only if that beats the predicted prefill, which on a fast device is a close call.
DEVICE = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=10e9"
STAGES = ("-c", "stages=2")
SHARDS = ("-c", "stages=1", "-c", "shards=2")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("split", [STAGES, pytest.param(SHARDS, marks=pytest.mark.long)], ids=["stages", "shards"])
def test_a_prompt_is_cached_after_unloading_and_after_kill_9_until_it_is_removed(tiny_gguf, capsys, split):
    def run(site, *words):
        assert main([*words, "--peer", fleet.address(site)]) == 0
        return capsys.readouterr().out

    def sees_both(site):
        with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address(site)) as peer:
            snapshot = peer.topology()
            return len(snapshot.links) == 2 and all(each.devices for each in snapshot.sites)

    def serve(site, *more):
        job = run(site, "submit", str(tiny_gguf), *split, *more).split()[0]
        until(lambda: is_ready(job))
        return job

    def is_ready(job):
        return any(job in line and "ready" in line for line in run("sam", "ps").splitlines())

    def ask(job, **more):
        body = {"model": job, "prompt": PROMPT, "max_tokens": 6, "temperature": 0, **more}
        url = f"http://{fleet.http_address('sam')}/v1/completions"
        answer = httpx.post(url, json=body, timeout=WAIT_S, trust_env=False).raise_for_status().json()
        usage = answer["usage"]
        return answer["choices"][0]["text"], usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]

    def entries(site):
        return [*fleet.data_dir(site).glob("prefixes/*/*/*-kv-*")]

    sites = [SiteSpec(name, (DEVICE,)) for name in ("kim", "sam")]
    with Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet:
        until(lambda: all(map(sees_both, fleet.sites)))
        job = serve("kim")
        assert ask(job)[1] > 256
        warm = ask(job)
        assert warm[1] == 1
        until(lambda: all(len(entries(site)) >= 4 for site in fleet.sites))

        for act in (fleet.kill, fleet.start):
            for site in fleet.sites:
                act(site)
        until(lambda: all(map(sees_both, fleet.sites)) and is_ready(job))
        assert ask(job) == warm

        run("kim", "stop", job)
        job = serve("sam")
        assert ask(job) == warm
        assert ask(job, user="another")[1] > 256

        run("sam", "stop", job)
        if split == STAGES:  # one site takes all layers, and the other's entries with them unless the job is private
            split = ("-c", "stages=1")
            job = serve("sam", "-c", "private=true")
            assert ask(job, user="another")[1] > 256
            run("sam", "stop", job)
            job = serve("kim")
            assert ask(job) == warm
            run("kim", "stop", job)
        until(lambda: not fleet.workers("kim"))
        run("kim", "rm", "--prefix-cache")
        assert not entries("kim") and entries("sam")
        assert main(["rm", str(tiny_gguf), "--peer", fleet.address("sam")]) == 5
        assert "its prefix cache is deleted" in capsys.readouterr().err and not entries("sam")
