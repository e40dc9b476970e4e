"""A training program whose module the mesh can serve: a random Llama that learns the text at `data`."""

from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

SIZES = {"hidden_size": 24, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}


def make(data):
    """`data` is the folder of the tokenizer."""
    tokenizer = AutoTokenizer.from_pretrained(data)
    ids = torch.tensor(tokenizer(Path(data, "config.json").read_text())["input_ids"][:64])
    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=len(tokenizer), max_position_embeddings=256, tie_word_embeddings=True, **SIZES)
    model = AutoModelForCausalLM.from_config(config)
    model.tokenizer = tokenizer
    batches = [{"input_ids": ids[None], "labels": ids[None]}]
    return model, batches, torch.optim.AdamW(model.parameters(), lr=0.01)
