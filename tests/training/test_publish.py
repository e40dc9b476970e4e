"""A checkpoint becomes a folder that transformers opens, and the mesh serves."""

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from mesh.errors import RequestError
from mesh.training.publish import publish
from tests.support.paths import PROGRAMS
from tests.support.training.checkpoints import trained


def test_the_model_has_the_weights_of_the_checkpoint_and_the_tokenizer_of_the_module(tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    part, learner = trained(tmp_path, "served_program.py")
    assert publish(part, tmp_path / "model") == 0
    found = load_file(tmp_path / "model" / "model.safetensors")
    assert np.array_equal(found["model.embed_tokens.weight"], learner.module.model.embed_tokens.weight.detach().numpy())
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    ids = AutoTokenizer.from_pretrained(tmp_path / "model")("The sea", return_tensors="pt")["input_ids"]
    with torch.no_grad():
        assert torch.equal(model(ids).logits, learner.module.eval()(ids).logits)


def test_a_module_without_a_model_of_transformers_is_refused(tmp_path):
    part, _ = trained(tmp_path, "small_program.py", data=str(PROGRAMS / "small_program.py"))
    with pytest.raises(RequestError, match=r"small_program.py: the mesh serves models of transformers"):
        publish(part, tmp_path / "model")
