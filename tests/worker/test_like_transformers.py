"""From the same files come the tokens that transformers gives: at once, in chunks, and after a recovery.

Each case is a tiny model whose config.json or tensors were changed; what transformers makes of the folder is what is
asked of us. Where it would make weights up, or fails, the folder is refused with a line that names what is wrong.
"""

import json

import pytest
import torch
from safetensors.torch import save_file

from mesh.errors import ModelError
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.inspect import _spec
from mesh.worker.loader.source import open_model
from tests.support.worker.small_models import BASE, LLAMA3, SLIDING, YARN, build, step, whole

PROMPT = [(7 * place * place + 3 * place + 5) % BASE["vocab_size"] for place in range(30)]
COUNT = 12
LONG, SHORT = [2.0, 3.0, 5.0, 9.0], [1.0, 1.1, 1.2, 1.4]


class Folder:
    """A model's settings and tensors before they are written."""

    def __init__(self, family, **settings):
        model = build(family, **settings)
        self.config = json.loads(model.config.to_json_string())
        self.config["architectures"] = [type(model).__name__]
        self.tensors = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        if settings.get("tie_word_embeddings") or self.config.get("tie_word_embeddings"):
            self.tensors.pop("lm_head.weight", None)
        torch.manual_seed(1)

    def rope(self, **values):
        """The settings as transformers 4 wrote them."""
        self.config.pop("rope_parameters", None)
        self.config.update(values)
        return self

    def set(self, **values):
        self.config.update(values)
        return self

    def unset(self, *keys):
        for key in keys:
            self.config.pop(key, None)
        return self

    def add(self, name, *shape):
        self.tensors[name] = torch.randn(shape) * 0.3
        return self

    def drop(self, *parts):
        self.tensors = {name: each for name, each in self.tensors.items() if not any(part in name for part in parts)}
        return self

    def rename(self, old, new):
        self.tensors = {name.replace(old, new): tensor for name, tensor in self.tensors.items()}
        return self

    def cast(self, dtype, only=""):
        self.tensors = {name: tensor.to(dtype) if only in name else tensor for name, tensor in self.tensors.items()}
        return self

    def biased(self, *modules):
        sizes = {
            "q_proj": 48,
            "k_proj": 24,
            "v_proj": 24,
            "o_proj": 48,
            "gate_proj": 80,
            "up_proj": 80,
            "down_proj": 48,
        }
        for layer in range(BASE["num_hidden_layers"]):
            for module in modules:
                self.add(f"model.layers.{layer}.{module}.bias", sizes[module.split(".")[1]])
        return self

    def write(self, path, shards=1):
        path.mkdir()
        (path / "config.json").write_text(json.dumps(self.config))
        tensors = {name: tensor.contiguous() for name, tensor in self.tensors.items()}
        if shards == 1:
            save_file(tensors, path / "model.safetensors", metadata={"format": "pt"})
            return path
        index = {}
        for number in range(shards):
            file = f"model-{number + 1:05}-of-{shards:05}.safetensors"
            part = {name: tensors[name] for name in sorted(tensors)[number::shards]}
            save_file(part, path / file, metadata={"format": "pt"})
            index |= dict.fromkeys(part, file)
        (path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": index}))
        return path


def llama(**settings):
    return Folder("llama with biases", **{"attention_bias": False, "mlp_bias": False, **settings})


ATTENTION = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj", "self_attn.o_proj")
MLP = ("mlp.gate_proj", "mlp.up_proj", "mlp.down_proj")
DYNAMIC = {"rope_type": "dynamic", "rope_theta": 10000.0, "factor": 4.0}
LONGROPE = {
    "rope_type": "longrope", "rope_theta": 10000.0, "long_factor": LONG, "short_factor": SHORT, "factor": 8.0,
}  # fmt: skip


def longrope(original, **settings):
    return llama(rope_parameters={**LONGROPE, "original_max_position_embeddings": original}, **settings)


#: What is served: name to a folder. All in float32 unless it says otherwise.
SERVED = {
    "tied, as written": lambda: llama(tie_word_embeddings=True),
    "tied, with a head of its own": lambda: llama(tie_word_embeddings=True).add("lm_head.weight", 97, 48),
    "tied, only the head is there": lambda: (
        llama(tie_word_embeddings=True).rename("model.embed_tokens.weight", "lm_head.weight")
    ),
    "gemma2, tied by default, with a head of its own": lambda: (
        Folder("gemma2").unset("tie_word_embeddings").add("lm_head.weight", 97, 48)
    ),
    "gemma, tied by default": lambda: Folder("gemma").unset("tie_word_embeddings"),
    "smollm3, tied by default": lambda: Folder("smollm3", tie_word_embeddings=True).unset("tie_word_embeddings"),
    "llama, untied by default": lambda: llama().unset("tie_word_embeddings"),
    "attention's biases only in the file": lambda: llama().biased(*ATTENTION),
    "the MLP's biases only in the file": lambda: llama().biased(*MLP),
    "qwen2 with a bias of o": lambda: Folder("qwen2").biased("self_attn.o_proj"),
    "qwen3 with biases only in the file": lambda: Folder("qwen3", head_dim=8).biased(*ATTENTION),
    "mistral with biases and a setting for them": lambda: (
        Folder("mistral sliding").set(attention_bias=True).biased(*ATTENTION)
    ),
    "names without a prefix": lambda: llama().rename("model.", ""),
    "names without a prefix, tied": lambda: llama(tie_word_embeddings=True).rename("model.", ""),
    "a base model's class, tied": lambda: (
        llama(tie_word_embeddings=True).rename("model.", "").set(architectures=["LlamaModel"])
    ),
    "gemma's names without a prefix": lambda: Folder("gemma").rename("model.", ""),
    "the head with a prefix": lambda: llama().rename("lm_head.weight", "model.lm_head.weight"),
    "extra tensors": lambda: (
        llama().add("model.layers.0.self_attn.rotary_emb.inv_freq", 4).add("score.weight", 2, 48).add("model.x", 3)
    ),
    "more layers in the file than in the settings": lambda: llama().set(num_hidden_layers=4).add(
        "model.layers.4.mlp.up_proj.weight", 80, 48
    ),
    "float64": lambda: llama().cast(torch.float64),
    "some of it float64": lambda: llama().cast(torch.float64, "mlp"),
    "float16": lambda: llama().cast(torch.float16),
    "bfloat16": lambda: llama().cast(torch.bfloat16),
    "float8": lambda: llama().cast(torch.float8_e4m3fn, "mlp"),
    "integers beside it": lambda: llama().add("model.layers.0.x", 1).cast(torch.int64, "layers.0.x"),
    "the old key for the dtype": lambda: llama().unset("dtype").set(torch_dtype="float32"),
    "no dtype": lambda: llama().unset("dtype"),
    "a head dimension of its own": lambda: llama(head_dim=16),
    "a head dimension of null": lambda: llama().set(head_dim=None),
    "no number of KV heads": lambda: llama(num_key_value_heads=6).unset("num_key_value_heads"),
    "a null for the KV heads": lambda: llama(num_key_value_heads=6).set(num_key_value_heads=None),
    "no epsilon": lambda: llama().unset("rms_norm_eps"),
    "attention that this machine has not": lambda: llama().set(attn_implementation="flash_attention_2"),
    "another activation": lambda: llama(hidden_act="gelu"),
    "linear rope, old style": lambda: llama().rope(rope_theta=1e4, rope_scaling={"type": "linear", "factor": 4.0}),
    "linear rope, new key": lambda: llama().rope(rope_theta=1e4, rope_scaling={"rope_type": "linear", "factor": 4.0}),
    "linear rope by the old key in the new place": lambda: llama().set(
        rope_parameters={"type": "linear", "factor": 4.0, "rope_theta": 1e4}
    ),
    "both places for rope": lambda: llama().set(
        rope_scaling={"rope_type": "linear", "factor": 4.0, "rope_theta": 1e4},
        rope_parameters={"rope_type": "default", "rope_theta": 500.0},
    ),
    "theta beside rope's parameters": lambda: llama().set(rope_theta=777.0, rope_parameters={"rope_type": "default"}),
    "theta of the old style": lambda: llama().rope(rope_theta=777.0, rope_scaling=None),
    "no theta at all": lambda: llama().rope(),
    "llama3 rope, old style": lambda: llama().rope(rope_theta=1e4, rope_scaling={**LLAMA3, "rope_type": "llama3"}),
    "llama3 rope without its original length": lambda: llama().set(
        rope_parameters={key: value for key, value in LLAMA3.items() if key != "original_max_position_embeddings"}
    ),
    "llama3 rope with its original length outside": lambda: llama().set(
        rope_parameters=LLAMA3, original_max_position_embeddings=16
    ),
    "yarn": lambda: llama(rope_parameters=YARN),
    "yarn with an attention factor": lambda: llama(rope_parameters={**YARN, "attention_factor": 1.7}),
    "yarn, old style": lambda: llama().rope(
        rope_theta=1e4, rope_scaling={"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
    ),
    "dynamic rope, never longer": lambda: llama(rope_parameters=DYNAMIC),
    "dynamic rope, prompt longer": lambda: llama(rope_parameters=DYNAMIC, max_position_embeddings=16),
    "dynamic rope, longer on the way": lambda: llama(rope_parameters=DYNAMIC, max_position_embeddings=34),
    "dynamic rope, qwen2, old style": lambda: Folder("qwen2", max_position_embeddings=16).rope(
        rope_theta=1e4, rope_scaling={"type": "dynamic", "factor": 3.0}
    ),
    "longrope, never longer": lambda: longrope(200),
    "longrope, prompt longer": lambda: longrope(16),
    "longrope, longer on the way": lambda: longrope(34),
    "longrope, exactly as long": lambda: longrope(30),
    "longrope with its original length outside": lambda: llama().set(
        rope_parameters=LONGROPE, original_max_position_embeddings=20
    ),
    "longrope, gemma3, one kind of layers": lambda: Folder("gemma3").set(
        rope_parameters={
            "full_attention": {**LONGROPE, "long_factor": 2 * LONG, "short_factor": 2 * SHORT,
                               "original_max_position_embeddings": 33},
            "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        }
    ),
    "partial rotary embedding": lambda: Folder("qwen2").set(
        rope_parameters={"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 1.0}
    ),
    "a longest context below the one that is served": lambda: llama(max_position_embeddings=8),
    "mistral with kinds of layers": lambda: Folder("mistral sliding").set(
        layer_types=["full_attention", "sliding_attention"] * 2
    ),
    "mistral without a window": lambda: Folder("mistral sliding").set(sliding_window=None),
    "mistral with the default window": lambda: Folder("mistral sliding").unset("sliding_window"),
    "qwen2, a window that is not used": lambda: Folder("qwen2").set(sliding_window=5),
    "qwen2, kinds of layers": lambda: Folder("qwen2 sliding").set(
        layer_types=["sliding_attention", "full_attention"] * 2
    ),
    "qwen2, the default window": lambda: Folder("qwen2").unset("sliding_window", "layer_types").set(
        use_sliding_window=True, max_window_layers=1
    ),
    "qwen3 sliding": lambda: Folder("qwen3", head_dim=8, **SLIDING),
    "gemma2 with its caps": lambda: Folder("gemma2", final_logit_softcapping=5.0, attn_logit_softcapping=7.0),
    "gemma2 without caps": lambda: Folder("gemma2").set(final_logit_softcapping=None, attn_logit_softcapping=None),
    "granite's multipliers": lambda: Folder("granite", attention_multiplier=0.2, logits_scaling=3.0),
    "cohere's scale and norms": lambda: Folder("cohere", logit_scale=0.3, use_qk_norm=True),
    "a padded vocabulary": lambda: llama().set(bos_token_id=1, eos_token_id=90),
}  # fmt: skip

REFUSED = {
    "no head": (lambda: llama().drop("lm_head"), r"no tensor lm_head\.weight"),
    "no head, without a prefix": (
        lambda: llama().drop("lm_head").rename("model.", ""), r"no tensor lm_head\.weight"
    ),
    "no head nor embedding": (
        lambda: llama(tie_word_embeddings=True).drop("embed"), r"no tensor model\.embed_tokens\.weight"
    ),
    "attention's biases only in the settings": (
        lambda: llama().set(attention_bias=True), r"no tensor model\.layers\.0\.self_attn\.q_proj\.bias"
    ),
    "the MLP's biases only in the settings": (
        lambda: llama().set(mlp_bias=True), r"no tensor model\.layers\.0\.mlp\.gate_proj\.bias"
    ),
    "qwen2 without biases": (lambda: Folder("qwen2").drop("bias"), r"no tensor .*q_proj\.bias"),
    "a strange prefix": (lambda: llama().rename("model.", "model.model."), "no tensor model"),
    "a layer fewer": (lambda: llama().set(num_hidden_layers=5), r"no tensor model\.layers\.4"),
    "a missing norm": (lambda: llama().drop("layers.2.input_layernorm"), "no tensor model.layers.2.input_layernorm"),
    "more rows than the vocabulary": (lambda: llama().set(vocab_size=90), r"embed_tokens.* \[97, 48\]"),
    "fewer rows than the vocabulary": (lambda: llama().set(vocab_size=128), r"embed_tokens.* \[97, 48\]"),
    "another width": (lambda: llama().set(intermediate_size=64), r"gate_proj\.weight has shape \[80, 48\]"),
    "other KV heads": (lambda: llama().set(num_key_value_heads=6), r"k_proj\.weight has shape \[24, 48\]"),
    "tied by a null": (lambda: llama().set(tie_word_embeddings=None), "tie_word_embeddings"),
    "integers for weights": (lambda: llama().cast(torch.int8, "mlp"), "stored as I8"),
}  # fmt: skip


def expected(path):
    """transformers' tokens after the prompt. Fails where it makes weights up."""
    import transformers

    model, info = transformers.AutoModelForCausalLM.from_pretrained(
        path, dtype=torch.float32, output_loading_info=True, attn_implementation="eager"
    )
    assert not info["missing_keys"] and not info["mismatched_keys"], info
    with torch.no_grad():
        made = model.generate(
            torch.tensor([PROMPT]), max_new_tokens=COUNT, do_sample=False, eos_token_id=None, pad_token_id=0
        )
    return made[0, len(PROMPT) :].tolist()


def greedy(stage, number, chunks, count):
    """The tokens after `chunks`, which begin with the prompt."""
    position, logits = 0, None
    for chunk in chunks:
        logits = step(stage, position, chunk, number, prompt_len=len(PROMPT))
        position += len(chunk)
    found = []
    while len(found) < count:
        found.append(int(logits.argmax()))
        logits = step(stage, position, found[-1:], number, prompt_len=len(PROMPT))
        position += 1
    return found


@pytest.mark.parametrize("name", SERVED)
@pytest.mark.in_ci(rows=30)
def test_the_tokens_are_those_of_transformers(name, tmp_path):
    path = SERVED[name]().write(tmp_path / "model")
    tokens = expected(path)
    spec = _spec(open_model(str(path)), path)
    stage = StageModel.load(whole(path, kv_heads=(0, spec.kv_heads)))
    assert stage.weight_bytes <= spec.layers * spec.layer_bytes + 2 * spec.embedding_bytes + 4 * spec.hidden
    assert greedy(stage, 1, [PROMPT], COUNT) == tokens
    assert greedy(stage, 2, [PROMPT[:11], PROMPT[11:18], PROMPT[18:]], COUNT) == tokens
    for kept in (1, 7):  # the prompt and what came of it, as one prompt: a recovery
        replayed = [*PROMPT, *tokens[:kept]]
        assert greedy(stage, 10 + kept, [replayed[:20], replayed[20:]], COUNT - kept) == tokens[kept:]
    assert greedy(stage, 3, [PROMPT], COUNT) == tokens


@pytest.mark.parametrize("name", REFUSED)
def test_what_transformers_would_make_up_is_refused_by_name(name, tmp_path):
    make, line = REFUSED[name]
    path = make().write(tmp_path / "model")
    with pytest.raises(ModelError, match=line):
        _spec(open_model(str(path)), path)


def test_a_model_in_two_files_is_one_model(tmp_path):
    path = llama().write(tmp_path / "model", shards=2)
    assert greedy(StageModel.load(whole(path)), 1, [PROMPT], COUNT) == expected(path)


def test_a_whole_file_goes_before_an_index(tmp_path):
    path = llama().write(tmp_path / "model", shards=2)
    other = llama(tie_word_embeddings=False)
    other.add("model.layers.1.mlp.up_proj.weight", 80, 48)
    save_file(other.tensors, path / "model.safetensors", metadata={"format": "pt"})
    assert greedy(StageModel.load(whole(path)), 1, [PROMPT], COUNT) == expected(path)
