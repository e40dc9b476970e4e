"""A file in ollama's own layout is the model that it would be in llama.cpp's, or else is refused."""

import re
import struct
from pathlib import Path

import numpy as np
import pytest

from benchmarks.families.tiny_gguf import save
from mesh.errors import ModelError
from mesh.models import gguf_templates
from mesh.models.gguf_header import read_header
from mesh.models.gguf_ollama import translate
from mesh.models.text.chat_prompt import ChatOptions, ChatPrompt
from mesh.models.text.chat_template import ChatTemplate
from mesh.models.text.tokenizer import Text
from mesh.weights.scan import scan
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.inspect import inspect_model
from tests.support.worker import tiny_files
from tests.support.worker.ggml_chains import load, through

ENCODER = dict.fromkeys(("v.blk.0.attn_q.weight", "mm.0.weight"), np.ones(32, np.float32))
PIECES = ["<pad>", "<eos>", "<bos>", "<start_of_turn>", "<end_of_turn>", "\n", "\n\n", "▁", "▁▁", "<b>", *"usermodl"]
PIECES += [f"w{number}" for number in range(139 - len(PIECES))] + ["<image_soft_token>"]
GEMMA = {"model": "llama", "tokens": PIECES, "scores": [0.0] * 140, "token_type": [3] * 5 + [1] * 135}
GEMMA = tiny_files.prefixed("tokenizer.ggml", GEMMA | {"bos_token_id": 2, "eos_token_id": 1, "merges": ["▁ ▁"]})
#: By llama.cpp's architecture: settings of the model, the keys that ollama omits, and its names of keys and tensors.
LAYOUTS = {
    "gemma3": (
        {"block_count": 34, "rope.freq_base": 1e6, "rope.scaling.type": "linear", "rope.scaling.factor": 8.0},
        r"template|rope\.(freq|scaling)",
        {},
    ),
    "gemma4": ({}, "template", {}),
    "gpt-oss": (
        {"expert_count": 4, "expert_used_count": 2, "rope.scaling.type": "yarn", "rope.scaling.factor": 32.0},
        "template|scaling.type|expert_feed",
        {"gpt-oss": "gptoss", "attn_output": "attn_out", "sinks.weight": "sinks", "post_attention_norm": "ffn_norm"},
    ),
    "qwen2vl": ({}, "ggml.pre", {"qwen2vl": "qwen25vl", "dimension_sections": "mrope_section"}),
    "qwen3vl": ({}, "deepstack", {"dimension_sections": "mrope_section"}),
    "qwen35": ({}, "ggml.pre", {"ssm_dt.bias": "ssm_dt", "dimension_sections": "mrope_section"}),
}


def twins(folder, architecture, settings=(), tensors=()):
    """A model's file in llama.cpp's layout, and in ollama's with more `settings` and `tensors`."""
    changes, omitted, names = LAYOUTS[architecture]

    def renamed(name):
        for old, new in names.items():
            name = name.replace(old, new)
        return name

    usual = tiny_files.decoder(folder / "usual.gguf", architecture, changes)
    fields = {renamed(key): each for key, each in read_header(usual).fields.items() if not re.search(omitted, key)}
    fields |= {"general.architecture": renamed(architecture), renamed(f"{architecture}.vision.block_count"): 1}
    stored = {renamed(name): each for name, each in tiny_files.tensors_of(usual).items()} | ENCODER | dict(tensors)
    save(folder / "m:1b.gguf", fields | (GEMMA if "gemma" in architecture else {}) | dict(settings), stored)
    return usual, folder / "m:1b.gguf"


def inspected(file):
    return inspect_model(str(file), file.parent / "cache", pytorch=False)


@pytest.mark.parametrize("architecture", LAYOUTS)
@pytest.mark.in_ci(rows=3)
def test_stages_give_the_logits_of_llama_cpps_layout(tmp_path, architecture):
    usual, ollamas = map(inspected, twins(tmp_path, architecture))
    starts, logits = usual["spec"]["group_starts"] or range(usual["spec"]["layers"] + 1), []
    for found, cuts in ((usual, (0, starts[-1])), (ollamas, (0, starts[1], starts[-1]))):
        stages = load(found["path"], cuts)
        logits.append(through(stages, [BatchSlice(1, 0, 30, 1)], list(range(30))).copy())
        for stage in stages:
            stage.close()
    np.testing.assert_allclose(*logits, atol=1e-5)


def test_gemma_3_chats_with_its_makers_tokens_and_no_stage_fetches_its_encoder(tmp_path):
    found = inspected(twins(tmp_path, "gemma3")[1])
    text = Text.load(found["tokenizer"])
    chat = [PIECES[each] for each in text.encode([{"role": "user", "content": "<b>  s\n\no"}])]
    turn = ["<start_of_turn>", *"user\n", "<b>", "▁▁", "s", "\n\n", "o", "<end_of_turn>", "\n"]
    assert chat == ["<bos>", *turn, "<start_of_turn>", *"model\n"]
    assert text.encode("s", add_special_tokens=False) == [PIECES.index("s")]
    assert found["eos"] == [1, 4]
    assert not ENCODER.keys() & {each.name for each in scan(Path(found["path"]), "m").tensors}


def test_gemma_3_1b_has_neither_a_soft_cap_nor_scaled_positions():
    stored = {"block_count": 26, "final_logit_softcapping": 30.0, "rope.global.freq_base": 5e5}
    stored = {"general.architecture": "gemma3", **tiny_files.prefixed("gemma3", stored), **GEMMA}
    fields, _ = translate(stored, {"token_embd.weight": (139, 64)})
    assert {key: each for key, each in fields.items() if re.search("rope|softcap", key)} == {
        "gemma3.rope.freq_base": 5e5,
        "gemma3.rope.freq_base_swa": 1e4,
    }


@pytest.mark.parametrize(
    ("architecture", "settings", "tensors"),
    [
        ("gemma3", {}, {"dense.0.weight": np.ones(32, np.float32)}),
        ("gemma3", {"tokenizer.ggml.model": "gpt2"}, {}),
        ("gemma4", {"tokenizer.ggml.tokens": 7}, {}),
        ("qwen3vl", {"general.architecture": "mllama"}, {}),
        ("qwen3vl", {"tokenizer.chat_template": ""}, {}),
        ("qwen35", {"qwen35.ssm.v_head_reordered": False}, {}),
    ],
)
def test_an_unknown_variant_is_refused(tmp_path, architecture, settings, tensors):
    with pytest.raises(ModelError, match="ollama's own layout"):
        inspected(twins(tmp_path, architecture, settings, tensors)[1])


def test_the_first_files_of_gpt_oss_are_refused(tmp_path):
    save(file := tmp_path / "m.gguf", {"general.architecture": "gptoss"}, {"exps": np.ones(32, np.float32)})
    file.write_bytes(file.read_bytes().replace(*(b"exps" + struct.pack("<IQI", 1, 32, kind) for kind in (0, 4))))
    with pytest.raises(ModelError, match="ollama's own layout"):
        inspected(file)


@pytest.mark.parametrize(
    ("template", "end"),
    [
        pytest.param(
            gguf_templates.HARMONY,
            "// D\ntype f = (_: {\nn?: number,\n}) => any;\n\n} // namespace functions<|end|>"
            "<|start|>user<|message|>Hi<|end|><|start|>assistant<|channel|>analysis<|message|>hm<|end|>"
            '<|start|>assistant to=functions.f<|channel|>commentary json<|message|>{"n": 1}<|call|>'
            '<|start|>functions.f to=assistant<|channel|>commentary<|message|>"2"<|end|><|start|>assistant',
            id="gpt-oss",
        ),
        pytest.param(
            gguf_templates.GEMMA4,
            '<|turn>system\n<|tool>declaration:f{description:<|"|>D<|"|>,parameters:{properties:'
            '{n:{type:<|"|>INTEGER<|"|>}},type:<|"|>OBJECT<|"|>}}<tool|><turn|>\n<|turn>user\nHi<turn|>\n'
            "<|turn>model\n<|channel>thought\nhm\n<channel|><|tool_call>call:f{n:1}<tool_call|>"
            '<|tool_response>response:f{value:<|"|>2<|"|>}<tool_response|>',
            id="gemma4",
        ),
    ],
)
def test_tools_are_written_in_the_makers_format(template, end):
    parameters = {"type": "object", "properties": {"n": {"type": "integer"}}}
    tool = {"type": "function", "function": {"name": "f", "description": "D", "parameters": parameters}}
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": {"n": 1}}}
    messages = [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "", "reasoning_content": "hm", "tool_calls": [call]},
        {"role": "tool", "content": "2", "tool_call_id": "1"},
    ]
    prompt = ChatPrompt(ChatTemplate(template, {}, name="m"), with_tools=True)
    assert prompt.render(messages, [tool], ChatOptions()).endswith(end)
