"""SmolLM2-360M is fine-tuned over three sites of which none holds it, as peft does it, and served."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from huggingface_hub import constants, snapshot_download

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, SPEED
from tests.support.e2e.pipelines import WAIT_S, PipelineProof

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
#: The model takes 1.4 GiB in float32.
DEVICE = (f"cpu,threads=1,memory=900MiB,{SPEED}",)
PROMPT, TOKENS = "The keeper of lighthouse 7 counted 31", 4


def fetched_layers(fleet, site):
    with mesh.connect(fleet.address(site)) as client:
        (row,) = client.status()["models"]
    return [layer for start, end in row["layers"] for layer in range(start, end)]


def with_peft(proof, folder, job):
    """The losses of peft in this process, and the tokens with which its model continues the prompt."""
    from transformers import AutoTokenizer

    losses, model = proof.reference(folder, job)
    ids = torch.tensor([AutoTokenizer.from_pretrained(folder)(PROMPT)["input_ids"]])
    with torch.no_grad():
        for _ in range(TOKENS):
            ids = torch.cat((ids, model(ids).logits[:, -1:].argmax(-1)), 1)
    return losses, ids[0, -TOKENS:].tolist()


@pytest.mark.long
def test_three_sites_follow_peft_step_by_step_though_one_is_killed_and_serve_the_result(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)  # the Makefile sets it, and the peers keep it
    folder = tmp_path / "a" / "smol"
    files = ["*.json", "model.safetensors", "merges.txt"]
    shutil.copytree(snapshot_download(MODEL, allow_patterns=files, cache_dir=tmp_path / "hub"), folder)
    (tmp_path / "empty").mkdir()
    sites = [
        SiteSpec(name, DEVICE, settings={"training": "on", "models": str(tmp_path / ("a" if name == "a" else "empty"))})
        for name in "abcd"
    ]
    proof = PipelineProof(tmp_path, steps=7, gate_at=5, context=20, batch=2)
    with Fleet(sites) as fleet, ThreadPoolExecutor(1) as thread:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        where = {"sites": list("abcd"), "trusted_sites": list("ac")}
        job = proof.train("smol", "a", fleet.address("a"), where, lora=8, learning_rate=1e-3, save_s=0.1)
        reference = thread.submit(with_peft, proof, folder, job)
        progress, lost = proof.kill_middle_stage(job, fleet)
        print(
            proof.before.why, f"{lost} is killed after round {proof.before.round}", progress.why, sep="\n", flush=True
        )
        assert progress.why.startswith("pipeline: no device with data holds smol")
        (spare,) = (each for each in progress.stages if each["site"] not in ("a", "c"))
        assert {progress.stages[at]["site"] for at in (0, -1)} <= {"a", "c"} and {spare["site"], lost} == {"b", "d"}
        assert set(range(spare["start"], spare["end"])) <= set(fetched := fetched_layers(fleet, spare["site"]))
        stages = [each for each in (*proof.before.stages, spare) if each["site"] == spare["site"]]
        allowed = {layer for each in stages for layer in range(each["start"] - 1, each["end"] + 1)}
        assert set(fetched) <= allowed, "only its layers in either plan, and what shares a block with them"

        losses, (expected, tokens) = proof.losses(job), reference.result()
        print(*(f"{one:.5f} {other:.5f}" for one, other in zip(losses, expected, strict=True)), sep="\n", flush=True)
        assert losses == pytest.approx(expected, rel=0.01) and losses[-1] < 0.8 * losses[0]

        job.publish("keeper")
        serving = mesh.submit("keeper", constraints={"dtype": "float32", "context": 64}, peer=fleet.address("a"))
        answer = serving.wait(WAIT_S).generate(PROMPT, max_tokens=TOKENS, temperature=0)
        print(f"{PROMPT}|{answer.text}", flush=True)
        assert list(answer.token_ids) == tokens
