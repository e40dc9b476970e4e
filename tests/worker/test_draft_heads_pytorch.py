"""The draft head of a checkpoint in safetensors, against transformers' own multi-token prediction and llama.cpp's."""

import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.numpy import load_file, save_file
from transformers import AutoModelForCausalLM
from transformers.generation.candidate_generator import MTPCandidateGenerator

from benchmarks.families import tiny
from benchmarks.families.qwen_heads import write_qwen
from benchmarks.families.tiny_heads import PROMPT, own_drafts, write_safetensors_with_head
from mesh.protocol.assignment import assignments
from mesh.weights.ranges import spans
from mesh.weights.scan import scan
from mesh.worker.inspect import _spec
from mesh.worker.loader.draft_head import HEAD_FAMILIES, QWEN_FAMILIES
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from tests.support.worker.head_rings import MESH, answer, ring_of
from tests.support.worker.recurrent_fakes import total
from topology import partition
from topology.cache_size import CacheSize, resized

#: llama.cpp's greedy tokens, and its two drafts after each, as `python -m benchmarks.families.qwen_heads` prints them.
OF_LLAMA_CPP = {
    "qwen3_5": ([53, 76, 35, 81, 15, 71], [[15, 72], [58, 74], [89, 74], [77, 50], [72, 18], [34, 77]]),
    "qwen3_5_moe": ([34, 74, 37, 4, 52, 43], [[32, 42], [78, 75], [3, 15], [46, 34], [18, 38], [65, 37]]),
    "qwen3_next": ([45, 23, 92, 70, 42, 62], [[92, 77], [0, 42], [53, 95], [11, 87], [37, 53], [31, 17]]),
}


def planned(folder, **constraints):
    return partition(MESH, _spec(open_model(str(folder)), folder), {"stages": 2, "context": 128, **constraints})


def parts_of(plan, folder):
    found = assignments(plan, job="", epoch=(0, ""), model=str(folder)).values()
    return [replace(each, device="cpu", threads=1) for each in found]


def loaded(parts):
    return [load_stage(each, None, lambda *_: None) for each in parts]


def fetched(folder, part):
    """The names of the tensors that a shard fetches, and their bytes."""
    manifest = scan(folder, "model")
    names = {(tensor.file, tensor.offset): tensor.name for tensor in manifest.tensors}
    return {names[file, start]: end - start for file, start, end in spans(manifest, part)}


@pytest.fixture(scope="module")
def counting(tmp_path_factory):
    """A model whose head is often right."""
    write_safetensors_with_head("glm4_moe", folder := tmp_path_factory.mktemp("counting"), noise=0.3)
    return folder


@pytest.mark.parametrize("family", HEAD_FAMILIES)
def test_tokens_and_first_drafts_are_those_of_transformers(tmp_path, monkeypatch, family):
    write_safetensors_with_head(family, tmp_path)
    theirs, get = {}, MTPCandidateGenerator.get_candidates

    def recorded(self, input_ids, *args, **options):
        found = get(self, input_ids, *args, **options)
        theirs[input_ids.shape[1] - len(PROMPT) - 1] = found[0][0, input_ids.shape[1] :].tolist()
        return found

    monkeypatch.setattr(MTPCandidateGenerator, "get_candidates", recorded)
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    model._keys_to_ignore_on_load_unexpected = [rf"model\.layers\.{tiny.LAYERS}\..*"]  # it knows real models' numbers
    expected = model.generate(
        torch.tensor([PROMPT]), max_new_tokens=12, eos_token_id=None, do_sample=False, use_mtp=True
    )
    parts = parts_of(planned(tmp_path), tmp_path)
    stages = loaded(parts)
    tokens, drafts = own_drafts(stages)
    assert tokens == expected[0, len(PROMPT) :].tolist()
    del theirs[-1]
    assert len(theirs) > 8 and theirs == {index: drafts[index][:1] for index in theirs}
    assert stages[-1].weight_bytes + stages[-1].kv_bytes <= parts[-1].memory_bytes
    plain, drafting = (sum(fetched(tmp_path, parts[-1].changed(head=head)).values()) for head in (False, True))
    assert drafting - plain == stages[-1].head.nbytes


@pytest.mark.parametrize("family", QWEN_FAMILIES)
def test_a_qwen_head_drafts_as_in_llama_cpp_and_only_the_last_stage_fetches_it(tmp_path, family):
    write_qwen(family, tmp_path)
    plan = planned(tmp_path)
    first, last = parts = parts_of(plan, tmp_path)
    stages = loaded(parts)
    assert own_drafts(stages, 6) == OF_LLAMA_CPP[family.removesuffix("_text")]
    stored = load_file(tmp_path / "model.safetensors")
    assert plan.model.head.weight_bytes == sum(each.nbytes for name, each in stored.items() if name.startswith("mtp."))
    assert stages[-1].weight_bytes + stages[-1].kv_bytes <= last.memory_bytes
    plain = fetched(tmp_path, last.changed(head=False))
    assert not any(name.startswith("mtp.") for name in (*plain, *fetched(tmp_path, first)))
    assert sum(fetched(tmp_path, last).values()) - sum(plain.values()) == stages[-1].head.nbytes


def test_a_qwen_head_drafts_with_a_tied_embedding_and_behind_a_recurrent_layer(tmp_path):
    write_qwen("qwen3_5", tmp_path, tie_word_embeddings=True, layer_types=["full_attention", "linear_attention"] * 2)
    tensors = load_file(path := tmp_path / "model.safetensors")
    save_file({name.replace("mtp.", "model.mtp."): each for name, each in tensors.items()}, path)
    alone, split = (loaded(parts_of(planned(tmp_path, stages=stages), tmp_path)) for stages in (1, 2))
    tokens, drafts = own_drafts(split, 3)
    assert (tokens, drafts) == own_drafts(alone, 3) and all(drafts)
    last = split[-1].assignment
    plain, drafting = (sum(fetched(tmp_path, last.changed(head=head)).values()) for head in (False, True))
    assert drafting - plain == split[-1].head.nbytes


def test_a_recurrent_model_gives_the_texts_of_draft_off_although_drafts_are_rejected(tmp_path, monkeypatch):
    write_qwen("qwen3_5_moe", tmp_path, noise=0.45)
    found = {}
    for draft in ("off", "auto"):
        cast = ring_of(monkeypatch, parts_of(planned(tmp_path, draft=draft, concurrency=2), tmp_path))
        cast.start(PROMPT, 16, request="greedy", temperature=0).check()
        cast.start([*PROMPT, 7], 16, request="sampled", temperature=0.7, seed=1).check()
        found[draft] = [cast.finish(name) for name in ("greedy", "sampled")]
    assert found["auto"] == found["off"]
    assert 4 <= total(cast, "accepted", "greedy") < total(cast, "drafted", "greedy")


def test_a_qwen_model_with_an_unusable_head_serves_and_its_plan_says_why(tmp_path, monkeypatch):
    write_qwen("qwen3_next", tmp_path)
    tensors = load_file(path := tmp_path / "model.safetensors")
    save_file({name: each for name, each in tensors.items() if not name.startswith("mtp.")}, path)
    assert "draft head" not in " ".join(planned(tmp_path).why)
    save_file({name: each for name, each in tensors.items() if "mtp.layers.0.mlp.experts.3.up" not in name}, path)
    plan = planned(tmp_path)
    assert "draft head is not used: " in plan.why[-1] and "experts.gate_up_proj" in plan.why[-1]
    assert answer(ring_of(monkeypatch, parts_of(plan, tmp_path)), count=3) == OF_LLAMA_CPP["qwen3_next"][0][:3]


def test_batches_and_shared_prefixes_give_the_texts_of_draft_off_in_fewer_passes(counting, monkeypatch):
    prompts, found = {"a": list(range(3, 73)), "b": [*range(3, 73), 7, 8], "c": PROMPT}, {}
    for draft in ("off", "auto"):
        cast = ring_of(monkeypatch, parts_of(planned(counting, draft=draft, concurrency=4), counting))
        for seed, (name, prompt) in enumerate(prompts.items()):
            cast.start(prompt, 16, request=name, temperature=0.7, seed=seed).check()
        found[draft] = [cast.finish(name) for name in prompts]
    assert found["auto"] == found["off"]
    assert total(cast, "cached", "b")
    assert 4 <= total(cast, "accepted", "c") < total(cast, "drafted", "c")


def test_a_head_with_damaged_weights_is_not_loaded_and_the_model_serves(counting, tmp_path, monkeypatch, capsys):
    folder = shutil.copytree(counting, tmp_path / "model")
    tensors = load_file(folder / "model.safetensors")
    tensors[f"model.layers.{tiny.LAYERS}.enorm.weight"][:] = float("nan")
    save_file(tensors, folder / "model.safetensors")
    assert len(answer(ring_of(monkeypatch, parts_of(planned(folder), folder)), count=4)) == 4
    assert "draft head cannot be loaded" in capsys.readouterr().err
    del tensors[f"model.layers.{tiny.LAYERS}.enorm.weight"]
    save_file(tensors, folder / "model.safetensors")
    assert "draft head is not used: model has no tensor layers.0.enorm.weight" in planned(folder).why[-1]


def test_a_longer_context_grows_the_heads_cache_too(counting):
    def last_grows(draft):
        plan = planned(counting, context=64, draft=draft)
        return resized(plan, CacheSize(128, 1)).shards[-1].memory_bytes - plan.shards[-1].memory_bytes

    assert last_grows("auto") > last_grows("off")
