"""Stages in one process, with their messages passed by hand: they take the steps that peft takes."""

import json
import random
from dataclasses import asdict, replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers

from mesh.errors import EMPTY_DATA, RequestError
from mesh.training import checkpoint
from mesh.training.learning import program
from mesh.training.learning.learner import TorchLearner
from mesh.training.messages import Broken
from mesh.training.options import CLIP, TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline import merge
from mesh.training.pipeline.loop import load_stage
from mesh.training.pipeline.messages import StageMessage, StageMessageKind
from mesh.training.pipeline.position import StagePosition
from mesh.training.pipeline.stage import PipelineStage
from mesh.training.publish import publish
from mesh.training.replica import ModelCopy
from simulations.peft_reference import peft_training

LAYERS, WORDS, RATE = 4, 60, 0.01
OPTIONS = {"strategy": "pipeline", "rounds": 3, "steps": 1, "lora": 2, "batch": 3, "context": 12, "learning_rate": RATE}
SHAPE = {"vocab_size": WORDS, "num_hidden_layers": LAYERS, "hidden_size": 32, "num_attention_heads": 4}
GATED = {"intermediate_size": 48, "num_key_value_heads": 2, "head_dim": 8}
FAMILIES = {
    "llama": {**GATED, "tie_word_embeddings": True},
    "gemma2": {**GATED, "sliding_window": 4},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "qwen3_moe": {**GATED, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16},
}
#: peft says so when it meets GPT-2's transposed matrices.
pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out is set")


def write_model(folder, family):
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    torch.manual_seed(0)
    ids = {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": None}
    config = AutoConfig.for_model(family, **SHAPE, **FAMILIES[family], **ids, initializer_range=0.2)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    words = Tokenizer(models.WordLevel({f"w{at}": at for at in range(WORDS)}, unk_token="w1"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0").save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("llama"), "llama")


def assignment(model, folder, **options):
    """A training on prompts and completions of all lengths, so that micro-batches count unequally."""
    draw = random.Random(0)

    def text():
        return "".join(f"w{draw.randrange(2, 12)} " for _ in range(draw.randrange(1, 7)))

    data = folder / "rows.jsonl"
    data.write_text("\n".join(json.dumps({"prompt": text(), "completion": text()}) for _ in range(30)))
    return TrainingAssignment(
        "", (1, "a"), "a", "job", "rows", "", str(data), {**OPTIONS, "clip": CLIP, **options}, 1,
        model=str(model), device="cpu", folder=str(folder),
    )  # fmt: skip


class Pipeline:
    """The stages of one epoch, each at a site with a folder of its own. A tick takes a second."""

    def __init__(self, part, cuts, sites="abcd", code=""):
        self.reports, self.seen, self.ticks, self.stages, self.loaded = [], [], 0, [], []
        for index, (start, end) in enumerate(pairwise((0, *cuts, LAYERS))):
            position = StagePosition(index, len(cuts) + 1, start, end, "float32", code)
            own = replace(part, folder=f"{part.folder}/{sites[index]}", stage=asdict(position))
            loaded = load_stage(own, position, lambda done, total: None)
            self.loaded.append(loaded)
            self.stages.append(
                PipelineStage(
                    position, loaded.files, loaded.batches, loaded.options, sites=dict(enumerate(sites)),
                    lineage=sites.encode().hex(), report=self.reports.append, clock=lambda: self.ticks,
                )
            )  # fmt: skip

    def run(self, until=lambda self: False):
        """In each tick every stage advances once, and then the messages arrive."""
        while not until(self) and sum(stage.advance() + len(stage.inbox) for stage in self.stages):
            self.ticks += 1
            for index, stage in enumerate(self.stages):
                while stage.outbox:
                    message = stage.outbox.popleft()
                    self.seen.append((message.stage, message.kind))
                    self.stages[message.stage].inbox.append(message._replace(stage=index))
        return self

    @property
    def losses(self):
        return {each["round"]: each["loss"] for each in self.reports if "loss" in each}

    def reference(self, steps):
        files, batches = self.loaded[0].files, self.loaded[0].batches
        drawn = [batches.at(at, files.seed) for at in range(steps)]
        return peft_training(files.part.model, drawn, job="job", rank=2, learning_rate=RATE)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.in_ci(rows=2)
def test_three_stages_take_the_steps_of_peft_and_publish_its_model(family, tmp_path, monkeypatch):
    from transformers import AutoModelForCausalLM

    pipeline = Pipeline(assignment(write_model(tmp_path / "model", family), tmp_path), (1, 3)).run()
    losses, model = pipeline.reference(3)
    assert list(pipeline.losses.values()) == pytest.approx(losses, rel=1e-4)
    assert {"finished": 3} in pipeline.reports and pipeline.reports.count({"copied": 3}) == 3

    monkeypatch.setattr(merge, "FILE_BYTES", 50_000)
    assert publish(pipeline.loaded[1].files.part, tmp_path / "tuned") == 3
    assert len(list(tmp_path.glob("tuned/*.safetensors"))) > 1
    ids = torch.arange(10)[None]
    with torch.no_grad():
        published = AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")(ids).logits
        torch.testing.assert_close(published, model(ids).logits, atol=2e-3, rtol=0)


@pytest.mark.parametrize(("cuts", "micro_batch"), [((), 1), ((1, 2, 3), 2)])
def test_the_steps_do_not_depend_on_stages_or_micro_batches(llama, tmp_path, cuts, micro_batch):
    pipeline = Pipeline(assignment(llama, tmp_path, micro_batch=micro_batch), cuts).run()
    assert list(pipeline.losses.values()) == pytest.approx(pipeline.reference(3)[0], rel=1e-4)


def test_a_middle_stage_has_only_its_layers_and_gets_no_labels(llama, tmp_path):
    pipeline = Pipeline(assignment(llama, tmp_path, rounds=1), (1, 3)).run()
    assert {stage for stage, kind in pipeline.seen if kind == StageMessageKind.LABELS} == {2}
    held = [
        name
        for name, each in pipeline.loaded[1].files.layers._model.named_parameters()
        if not each.is_meta and each.untyped_storage().nbytes() > 4
    ]
    assert held and all(name.startswith(("model.layers.1.", "model.layers.2.")) for name in held)


def test_micro_batches_keep_all_stages_busy(llama, tmp_path):
    pipeline = Pipeline(assignment(llama, tmp_path, batch=8, rounds=1), (1, 2))
    ticks = pipeline.run(until=lambda now: now.losses).ticks
    # The first stage takes a tick for each micro-batch in each direction. Three ticks begin the epoch, and the
    # pipeline fills and empties. One micro-batch at a time would take five ticks each.
    assert ticks <= 2 * 8 + 3 + 3


def test_compressed_states_take_fewer_bytes_and_give_nearly_the_same_loss(llama, tmp_path):
    def run(sites, code):
        pipeline = Pipeline(assignment(llama, tmp_path, micro_batch=3), (2,), sites, code).run()
        return pipeline.losses, max(each.get("all_sent_bytes", 0) for each in pipeline.reports)

    exact, exact_bytes = run("ab", "")
    for sites, code, share in (("cd", "bfloat16", 0.55), ("ef", "int8", 0.35), ("gh", "fp8", 0.35)):
        losses, sent_bytes = run(sites, code)
        assert losses != exact and losses == pytest.approx(exact, rel=0.02) and sent_bytes < share * exact_bytes


@pytest.mark.parametrize("sites", ["xyb", "ab"])
def test_other_stages_go_on_from_the_last_copy_of_any_site_as_if_nothing_was_lost(llama, tmp_path, sites):
    part = assignment(llama, tmp_path, rounds=3, steps=2, micro_batch=3, save_s=12)
    before = Pipeline(part, (1, 3)).run(until=lambda now: 2 in now.losses)
    assert [each["copied"] for each in before.reports if "copied" in each] == [3, 3, 3], "within the second round"
    after = Pipeline(part, (2, 3)[: len(sites) - 1], sites).run()
    assert {"begun": 1} in after.reports and list(after.losses) == [2, 3]
    expected = np.reshape(after.reference(6)[0], (3, 2)).mean(1)
    assert [before.losses[1], *after.losses.values()] == pytest.approx(expected, rel=1e-4)


def test_a_stream_of_texts_is_read_again_after_a_loss(llama, tmp_path):
    source = "import itertools\ndef texts():\n    return (f'w{at % 7 + 2} w{at % 11 + 2}' for at in itertools.count())"
    part = replace(assignment(llama, tmp_path), program=source, function="texts")
    batches = Pipeline(part, ()).loaded[0].batches
    drawn = [batches.at(at, seed=1)["input_ids"].tolist() for at in (0, 1, 2, 1, 2)]
    assert drawn[1:3] == drawn[3:] and drawn[0] != drawn[1] != drawn[2]


def test_checkpoints_pass_between_a_pipeline_and_a_site_with_the_whole_model(llama, tmp_path):
    part = assignment(llama, tmp_path, rounds=2)
    first = Pipeline(part, (2,)).run()
    learner = TorchLearner(*program.make(part), device="cpu", clip=1.0, name="")
    whole = ModelCopy("a", learner, TrainingOptions(rounds=9, steps=1))
    whole.adopt(checkpoint.read(tmp_path / "a" / "job" / checkpoint.CHECKPOINT, learner.layout))
    assert whole.round == 2 and learner.optimiser().tensors["0.step"] == 2
    (tmp_path / "y" / "earlier").mkdir(parents=True)
    checkpoint.write(tmp_path / "y" / "earlier" / checkpoint.CHECKPOINT, learner.layout, whole.state())
    again = Pipeline(replace(part, options={**part.options, "rounds": 4}, resume="earlier"), (1,), "xy").run()
    assert list(again.losses.values()) == pytest.approx(first.reference(4)[0][2:], rel=1e-4)

    with pytest.raises(RequestError, match="the checkpoint of job is not a checkpoint of this model"):
        Pipeline(replace(part, options={**part.options, "lora": 3}), ()).run()


def test_the_held_out_loss_is_that_of_the_whole_model_before_and_after(llama, tmp_path):
    pipeline = Pipeline(assignment(llama, tmp_path, held_out=0.3, micro_batch=2), (1, 3)).run()
    first, *_, last = (each["held_out"] for each in pipeline.reports if "held_out" in each)
    rows = list(pipeline.loaded[0].batches.held_out)
    together = {key: torch.cat([each[key] for each in rows]) for key in rows[0]}
    assert len(rows) > 1
    for found, steps in ((first, 0), (last, 3)):
        assert found["round"] == steps
        assert found["loss"] == pytest.approx(pipeline.reference(steps)[1](**together).loss.item(), rel=1e-4)


def test_a_site_that_cannot_write_says_so_and_trains_on(llama, tmp_path):
    (tmp_path / "b").write_text("not a folder")
    reports = Pipeline(assignment(llama, tmp_path, rounds=1), (2,)).run().reports
    assert {"copied": 1} in reports and {"copied": 1, "unsaved": "Not a directory"} in reports


def test_what_cannot_be_learnt_from_is_said(llama, tmp_path):
    part = assignment(llama, tmp_path)
    with pytest.raises(RequestError) as empty:
        Pipeline(replace(part, program="def texts(): return []", function="texts"), ())
    assert empty.value.reason == EMPTY_DATA

    pipeline = Pipeline(assignment(llama, tmp_path, batch=1), (2,))
    pipeline.loaded[1].files.layers._model.model.norm.weight.fill_(float("nan"))
    with pytest.raises(RequestError, match="10 batches in a row had no finite loss"):
        pipeline.run()


def test_a_damaged_message_blames_its_sender(llama, tmp_path):
    stage = Pipeline(assignment(llama, tmp_path), (), "ab").stages[0]
    for kind in (*StageMessageKind, 99):
        stage.inbox.append(StageMessage(1, kind, [["float32", 7], 1, 1], b"abc"))
        with pytest.raises(Broken, match=r"^b sent what no correct site sends"):
            stage.advance()
