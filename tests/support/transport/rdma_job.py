"""Given a folder, writes two tiny models, and the tokens with which each continues a prompt when whole."""

import json
import sys
from pathlib import Path

PROMPT, TOKENS = [5, 17, 99, 3, 42, 8], 12


def write(folder):
    import torch
    from gguf import GGMLQuantizationType
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    from tests.support import vulkan

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4, "num_key_value_heads": 2}
    config = LlamaConfig(vocab_size=128, num_hidden_layers=2, initializer_range=0.3, eos_token_id=None, **sizes)
    model = LlamaForCausalLM(config).eval()
    model.save_pretrained(folder / "model")
    words = Tokenizer(models.WordLevel({f"w{id}": id for id in range(128)}, unk_token="w0"))
    PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder / "model")
    tokens = model.generate(torch.tensor([PROMPT]), max_new_tokens=TOKENS, do_sample=False)[0, len(PROMPT) :]
    quantised = vulkan.write_model(folder / "model.gguf", kind=GGMLQuantizationType.Q4_0, kv_heads=2)
    answers = {"model": tokens.tolist(), quantised.name: vulkan.cpu_tokens(quantised, PROMPT, TOKENS)}
    (folder / "tokens.json").write_text(json.dumps(answers))


if __name__ == "__main__":
    write(Path(sys.argv[1]))
