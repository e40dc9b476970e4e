"""A tokenizer with a token for each byte."""

from tokenizers import Tokenizer, decoders, models, pre_tokenizers


def bytewise():
    """A tokenizer whose tokens are bytes, the hardest case for a detokenizer, and one end token."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={letter: index for index, letter in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["</s>"])
    return tokenizer
