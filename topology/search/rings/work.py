"""The work whose time a search adds up stage by stage and hop by hop: a token, a prompt, a request or a batch."""

from __future__ import annotations

import math
from typing import NamedTuple

from topology.cost.stage import Fit
from topology.model import PREFILL_CHUNK
from topology.search.rings.batching import Batching


class Work(NamedTuple):
    """A prompt, if any, and then so many `passes` around the ring with so many `rows` each."""

    batching: Batching
    passes: int = 1
    rows: float = 1.0
    #: The prompt's tokens, and their number as a multiple of those for which a `Fit` is priced.
    prompt_tokens: int = 0
    prompt_share: float = 0.0
    #: The tokens before the prompt, to which it attends.
    cached_tokens: int = 0

    @property
    def policy(self) -> str:
        """How a stage's shards split their work for it (`topology.cost.stage.POLICIES`)."""
        return "speed" if self.passes else "prefill"

    def stage_s(self, stage: Fit) -> tuple[float, float]:
        """The seconds that it spends in one layer of a stage, and outside the stage's layers."""
        layer_s, head_s = self.batching.stage_s(stage, self.rows)
        has_prompt = self.prompt_tokens > 0
        return self.passes * layer_s + has_prompt * self.prompt_layer_s(stage), (self.passes + has_prompt) * head_s

    def prompt_layer_s(self, stage: Fit) -> float:
        """The seconds of the prompt in one layer. However short it is, it reads the weights as a token does."""
        scaled_s = self.prompt_share * (stage.prefill_layer_s + stage.prefill_layer_network_s)
        if self.prompt_share and (offload := stage.offload):  # reading and copying go by the chunk
            chunks = math.ceil(self.prompt_tokens / (offload.prefill_rows or PREFILL_CHUNK))
            scaled_s -= max(self.prompt_share - chunks, 0.0) * stage.chunk_share * stage.prefill_layer_s
            scaled_s -= self.prompt_share * offload.cost.batch_s(round(self.prompt_tokens / self.prompt_share))
            scaled_s += self.prompt_on_host_s(stage)
        scaled_s += self.batching.deeper_prompt_s(stage, self.prompt_tokens, self.cached_tokens)
        return scaled_s if self.prompt_share >= 1 else max(scaled_s, stage.layer_s + stage.layer_network_s)

    def prompt_on_host_s(self, stage: Fit) -> float:
        """The part of `prompt_layer_s` in which the stage's host computes experts, or copies them to the GPU."""
        offload = stage.offload
        return offload.cost.prompt_s(self.prompt_tokens, offload.prefill_rows or PREFILL_CHUNK) if offload else 0.0

    def seconds(self, stage: Fit, layers: int) -> float:
        """The seconds that it spends in a stage with so many layers."""
        layer_s, head_s = self.stage_s(stage)
        return layers * layer_s + head_s
