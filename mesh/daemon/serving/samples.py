"""Runs the request of `mesh verify` on a ring (`mesh.daemon.owner.verification`), or the trial of an update."""

from __future__ import annotations

import secrets
from typing import Final

from mesh.daemon.serving.manager import RequestManager
from mesh.daemon.serving.messages import SampleRun
from mesh.daemon.serving.preparing import Preparer
from mesh.protocol.pooling import pooling_request
from mesh.protocol.samples import DECODED_ROWS, SAMPLE_MARK, SAMPLE_ROWS, TRIAL_TOKENS
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2
from topology import Plan

#: A fresh number in front keeps a stage from answering with rows that it has stored.
_TEXT: Final = (
    "In the year {} a long road led from the harbour to the old town, past gardens, walls and a mill that had not "
    "turned for years. Two travellers walked along it in the evening. Their numbers were {}."
)
#: Every vocabulary has these ids.
_TRIAL_PROMPT: Final = range(16, 24)


async def run(manager: RequestManager, preparer: Preparer, user: str, site: str, *, is_trial: bool) -> SampleRun:
    """Run a short request of the server at `site`, until it has ended or its epoch has. Raises MeshError."""
    epoch, plan = manager.epoch, manager.ring.plan
    assert plan is not None
    message = await (_trial(plan, preparer) if is_trial else _message(plan, preparer))
    if not is_trial:
        message.user = secrets.token_hex(8)  # so that it shares no cached prefix
        message.request = SAMPLE_MARK.removeprefix(".") + message.user
    [request] = await preparer.prepare(message, user)
    await manager.serve(request, lambda event: None, lambda: manager.epoch is not epoch or not manager.ready, site)
    return SampleRun(request.name, list(request.prompt), request.tokens, not message.HasField("inputs"))


async def _trial(plan: Plan, preparer: Preparer) -> mesh_pb2.GenerateRequest:
    """A request that takes a prompt and `TRIAL_TOKENS` steps of decoding, or for an encoder one input."""
    message = mesh_pb2.GenerateRequest(tokens=mesh_pb2.GenerateRequest.Tokens(ids=_TRIAL_PROMPT))
    if (await preparer.tokenize(message)).is_encoder:
        return await _message(plan, preparer)
    message.max_tokens, message.ignore_eos = TRIAL_TOKENS, True
    message.sampling = SamplingParams.parse({"temperature": 0}).pack()
    return message


async def _message(plan: Plan, preparer: Preparer) -> mesh_pb2.GenerateRequest:
    """A request of at most `SAMPLE_ROWS` positions: a generation, or for an encoder one input."""
    year = 1000 + secrets.randbelow(9000)
    found = await preparer.tokenize(mesh_pb2.GenerateRequest(text=_TEXT.format(year, secrets.randbits(128))))
    prompt = found.token_ids[: SAMPLE_ROWS - DECODED_ROWS]
    if found.is_encoder and found.embeds:
        return pooling_request("", [prompt], {})
    if found.is_encoder:  # a reranker takes only texts
        return pooling_request("", [f"In the year {year}"], {}, query="When?")
    no_adapter = {0: 0.0} if plan.model.adapters else {}
    options = {"temperature": 0, "prompt_logprobs": 0, "lora": no_adapter}  # logits for every row
    return mesh_pb2.GenerateRequest(
        tokens=mesh_pb2.GenerateRequest.Tokens(ids=prompt),
        max_tokens=DECODED_ROWS + 1,
        sampling=SamplingParams.parse(options).pack(),
        ignore_eos=True,
        undrafted=True,
    )
