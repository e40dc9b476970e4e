"""Vocabularies of GGUF files, and texts to tokenise."""

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

CORPUS = [
    "The quick brown fox jumps over the lazy dog. It's 12345 o'clock, isn't it?",
    "def f(x):\n    return x  # 100 %\n\n\nfor i in range(10): print(f(i))",
    "Caf\u00e9 \u4f60\u597d, \u4f60\u597d! 1. One\n\n2. Two\n\n  3. Three",
] * 3
TEXTS = [
    *CORPUS[:3],
    " a  b",
    "x\n\n1 y  22",
    "<|im_start|>user\nhi<|im_end|>",
    "it's \u00e9\u0301 \N{GRINNING FACE}",
    "a<think>b",
    "    ",
    "THEY'RE isn't",
]
SPECIAL = ["<s>", "</s>", "<|im_start|>", "<|im_end|>"]
NO_MERGES = {"tokenizer.ggml.merges": None, "tokenizer.ggml.pre": None}
NORMAL, UNKNOWN, CONTROL, USER_DEFINED, UNUSED, BYTE = range(1, 7)


def _byte_level():
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=420, initial_alphabet=alphabet, special_tokens=SPECIAL, show_progress=False
    )
    tokenizer.train_from_iterator(CORPUS, trainer)
    return _fields(tokenizer, "gpt2") | {"tokenizer.ggml.merges": _merges(tokenizer)}


def _pieces():
    """SentencePiece as llama.cpp keeps it: no merges, but scores from which they follow."""
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>", byte_fallback=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Metaspace()
    special = ["<unk>", *SPECIAL, *(f"<0x{byte:02X}>" for byte in range(256))]
    trainer = trainers.BpeTrainer(vocab_size=400, special_tokens=special, show_progress=False)
    tokenizer.train_from_iterator(CORPUS, trainer)
    fields = _fields(tokenizer, "llama")
    kinds = fields["tokenizer.ggml.token_type"]
    kinds[0], kinds[5:261] = UNKNOWN, [BYTE] * 256
    scores = [0.0] * 261 + [-float(index) for index in range(len(kinds) - 261)]
    return fields | {"tokenizer.ggml.scores": scores, "tokenizer.ggml.unknown_token_id": 0, **NO_MERGES}


def _merges(tokenizer):
    import json

    return [" ".join(pair) for pair in json.loads(tokenizer.to_str())["model"]["merges"]]


def _fields(tokenizer, model):
    """The header's keys; `<think>` is a token of the user's, and one row is not used."""
    vocab = tokenizer.get_vocab()
    tokens = [*sorted(vocab, key=vocab.get), "<think>", "[PAD]"]
    kinds = [CONTROL if token in SPECIAL else NORMAL for token in tokens[:-2]] + [USER_DEFINED, UNUSED]
    return {
        "tokenizer.ggml.model": model,
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": kinds,
        "tokenizer.ggml.bos_token_id": tokens.index("<s>"),
        "tokenizer.ggml.eos_token_id": tokens.index("</s>"),
        "tokenizer.chat_template": "{{ bos_token }}{{ messages[0].content }}",
    }


BYTES, PIECES = _byte_level(), _pieces()
