"""Stages of a GGUF model in one process, loaded as workers load them."""

from itertools import pairwise

import numpy as np

from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.loading import load_stage

#: What asks llama-server for the likeliest first tokens.
FIRST_TOKEN = {"max_tokens": 1, "temperature": 0, "logprobs": True, "top_logprobs": 5}


def load(folder, cuts, **more):
    shards = (layers_of(str(folder), *span, stage=at, stages=len(cuts) - 1) for at, span in enumerate(pairwise(cuts)))
    more = {"backend": "ggml", "context": 512, "requests": 2, **more}
    return [load_stage(each.changed(**more), None, lambda done, total: None) for each in shards]


def through(stages, parts, tokens):
    """The logits of a step. Only the first stage gets the files of images."""
    output = stages[0].forward(parts, tokens=tokens)
    for stage in stages[1:]:
        bare = [part._replace(images=tuple(each._replace(data=b"") for each in part.images)) for part in parts]
        output = stage.forward(bare, states=output.states)
    return output.logits


def distance(logits, answer):
    """The largest difference from the log probabilities of the likeliest first tokens in llama-server's answer."""
    ours = logits - np.logaddexp.reduce(logits)
    return max(
        abs(ours[each["id"]] - each["logprob"])
        for each in answer["choices"][0]["logprobs"]["content"][0]["top_logprobs"]
    )
