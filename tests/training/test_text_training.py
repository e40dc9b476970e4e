"""A folder of transformers is trained on text as it is, and what LoRA has learnt is published with it."""

import itertools
import json

import pytest
import torch

from mesh.errors import RequestError
from mesh.training.learning.examples import read
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.text import PackedRows, make
from mesh.training.options import TrainingOptions
from mesh.training.publish import publish
from tests.support.training.checkpoints import SMALL, trained
from tests.support.training.served_program import make as tiny


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A tiny model, with a tokenizer."""
    folder = tmp_path_factory.mktemp("models") / "tiny"
    model, _, _ = tiny(str(SMALL))
    model.bfloat16().save_pretrained(folder)
    model.tokenizer.save_pretrained(folder)
    return folder


class Letters:
    """A tokenizer of one token a letter."""

    eos_token_id = 0

    def __call__(self, text, **options):
        return {"input_ids": [ord(letter) for letter in text]}


def test_texts_are_cut_into_rows_behind_each_other_and_may_be_endless():
    rows = list(PackedRows(["abc", "defg", "h"], Letters(), 4))
    assert [bytes(row["input_ids"].tolist()) for row in rows] == [b"abc\0", b"defg", b"\0h\0\0"]
    endless = PackedRows((letter * 3 for letter in itertools.cycle("ab")), Letters(), 4)
    batch = next(iter(endless.batches(2)))
    assert batch["labels"].tolist() == [[97, 97, 97, 0], [98, 98, 98, 0]]


def test_a_text_shorter_than_a_row_is_one():
    (batch,) = PackedRows(["abc"], Letters(), 100).batches(8)
    assert batch["input_ids"].tolist() == [[97, 98, 99, 0]]
    with pytest.raises(RequestError, match="holds no text"):
        PackedRows([], Letters(), 4).batches(1)


def test_a_file_has_one_text_or_one_a_line(tmp_path):
    file = tmp_path / "notes.txt"
    file.write_text("one\ntwo")
    assert read(str(file)) == ["one\ntwo"]
    lines = tmp_path / "chats.jsonl"
    chat = [{"role": "user", "content": "Hello"}]
    lines.write_text("\n".join(map(json.dumps, [{"text": "one"}, {"messages": chat}])))
    assert read(str(lines)) == ["one", chat]
    lines.write_bytes('{"text": "\xe9\u2028\x85"}\r\n'.encode())
    assert read(str(lines)) == ["\xe9\u2028\x85"]
    lines.write_text('{"text": "one"}\n{"words": 3}')
    with pytest.raises(RequestError, match=r'chats.jsonl:2 has neither "text" nor "messages"'):
        read(str(lines))
    with pytest.raises(RequestError, match=r"no text at .*: No such file"):
        read(str(tmp_path / "none"))


def test_of_a_whole_model_everything_learns_and_of_one_with_lora_the_adapters(folder):
    texts = [[{"role": "user", "content": "Hello"}], "The sea is wide."]
    whole, batches, _ = make(str(folder), texts, TrainingOptions(1, context=8, batch=2))
    assert all(each.requires_grad and each.dtype == torch.float32 for each in whole.parameters())
    assert next(iter(batches))["input_ids"].shape == (2, 8)
    adapted, _, optimiser = make(str(folder), texts, TrainingOptions(1, lora=2))
    trained = {name for name, each in adapted.named_parameters() if each.requires_grad}
    assert trained and all("lora_" in name for name in trained)
    assert sum(len(group["params"]) for group in optimiser.param_groups) == len(trained)


@pytest.mark.parametrize("lora", [0, 2])
def test_a_model_learns_with_noise(folder, lora):
    made = make(
        str(folder),
        ["The sea is wide and the ships are small. " * 5],
        TrainingOptions(1, lora=lora, context=8, batch=2),
    )
    learner = TorchLearner(*made, device="cpu", clip=1.0, name="", noise=1.0)
    before = learner.read()
    for _ in range(8):
        learner.learn(alone=True)
    assert (learner.read() != before).any() and learner.epsilon > 0


def test_a_published_model_has_its_adapters_merged_and_the_dtype_it_had(folder, tmp_path):
    from transformers import AutoModelForCausalLM

    text = tmp_path / "text.txt"
    text.write_text("The sea is wide and the ships are small. " * 5)
    options = {"rounds": 1, "lora": 4, "context": 16, "learning_rate": 0.5}
    part, learner = trained(tmp_path, "", data=str(text), function="", model=str(folder), options=options)
    publish(part, tmp_path / "model")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    ids = torch.arange(8)[None]
    with torch.no_grad():
        before, now, wanted = (
            each.eval()(ids).logits.float()
            for each in (AutoModelForCausalLM.from_pretrained(folder), model, learner.module)
        )
    assert model.dtype == torch.bfloat16
    assert (now - wanted).abs().max() < 0.1 * (before - wanted).abs().max()
