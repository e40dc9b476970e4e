"""Turns a client's message into requests that a ring can start: tokenises it, checks it, and finds it a context."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.serving.adapters import chosen, with_scales
from mesh.daemon.serving.cache_keys import CacheKeys
from mesh.daemon.serving.context_need import lacks_answer_room
from mesh.daemon.serving.history import read_history, restore
from mesh.daemon.serving.request import PoolingRequest, Request, TextRequest, request_name
from mesh.daemon.serving.state import ServedJob
from mesh.errors import CONTEXT_EXCEEDED, PeerUnreachable, RequestError, context_exceeded
from mesh.frontend.calls import TokenisedPrompt
from mesh.protocol.options import NO_MAX_TOKENS
from mesh.wire.v1 import mesh_pb2

_NO_ROOM: Final = "but the mesh has no room for more: shorten the prompt, or stop a job of `mesh ps`"

#: Grows the context, as far as there is room, for so many tokens of a prompt and of its answer so far.
GrowFor = Callable[[int, int], Awaitable[None]]


class Preparer:
    """Prepares the requests of a `job`, which must be one that `can_check`."""

    def __init__(self, job: ServedJob, helpers: Helpers, cache_keys: CacheKeys) -> None:
        self._job = job
        self._helpers = helpers
        self._cache_keys = cache_keys

    @property
    def _info(self) -> ModelInfo:
        assert self._job.info is not None
        return self._job.info

    async def prepare(
        self, message: mesh_pb2.GenerateRequest, caller: str = "", grow: GrowFor | None = None
    ) -> list[Request]:
        """Tokenise and validate a client's message, and return its `Request` objects.

        A generation gives one, and a pooling request one for each input. If the context may
        grow, `grow` is asked for room.
        Raises RequestError, and PeerUnreachable once its owner leaves.

        A chat that `drops_turns` loses them, and an input is truncated, only where the context does not grow.
        """
        if self._job.config.is_closing and not message.attempt.history:
            raise PeerUnreachable(f"{self._job.owner}, which owns job {self._job.id}, is leaving the mesh")
        info, context, pools = self._info, self._job.context, message.HasField("inputs")
        if not self._job.config.context_may_grow:
            grow = None
        if grow is not None:
            context = info.spec.context
        if history := read_history(message.attempt):  # if it no longer fits, it is stranded
            context = min(history.tokenised_for, info.spec.context)
        name = request_name(self._job.id, message.request)
        prompts, tokenised_for = await self._prompts(message, context), context
        scales = chosen(message.sampling, info.spec.adapters)
        if not pools:
            await self._cache_keys.prepare(message.cache_salt, len(prompts[0]["tokens"]), waits=not history)
        if history:
            context = history.context or context
        elif grow is not None:
            prompts, tokenised_for = await self._grown_for(message, prompts, grow)
            context = self._job.context
        elif context > self._job.context:  # the ring has shrunk meanwhile
            return await self.prepare(message, caller)
        for prompt in prompts if info.spec.adapters else ():
            prompt["sampling"] = with_scales(prompt["sampling"], scales)
        requests: list[Request]
        if pools:
            requests = [PoolingRequest(name, message, each, caller, index=index) for index, each in enumerate(prompts)]
        else:
            text = self._helpers.text(info.tokenizer, name, prompts[0]["tokens"], prompts[0]["shown"])
            requests = [generation := TextRequest(name, message, prompts[0], caller, text=text, eos=info.eos)]
            generation.resume(context)
            if grow is not None or self._job.wanted.context:  # after a loss a ring may have less than was stated
                generation.grow = partial(self._context_for, grow, len(generation.prompt))
        for request in requests:
            request.adapters = [(info.spec.adapters[index].root, scale) for index, scale in scales]
            request.tokenised_for, request.context = tokenised_for, context if self._job.plan.elastic else 0
            if history:
                former = self._job.rings.get(message.attempt.ring)
                restore(request, history, former.config.cause if former else "")
        return requests

    async def check(self, message: mesh_pb2.GenerateRequest, may_hold: Callable[[int], Awaitable[bool]]) -> list[int]:
        """Refuse, without a ring, what `prepare` is sure to refuse.

        `may_hold(tokens)` says whether the context may grow so far. Returns the length in tokens of each of the
        message's prompts. Raises RequestError.
        """
        longest = self._info.spec.context
        prompts = await self._prompts(message, self._job.wanted.context or longest)
        chosen(message.sampling, self._info.spec.adapters)
        lengths = [len(prompt["tokens"]) for prompt in prompts]
        must_grow = not (message.HasField("inputs") or message.chat.drops_turns) and lengths[0] >= self._job.context
        if must_grow and not await may_hold(lengths[0] + 1):
            raise context_exceeded(
                f"{lengths[0]} tokens", self._job.context, f"; the model allows {longest}, {_NO_ROOM}"
            )
        return lengths

    async def _prompts(self, message: mesh_pb2.GenerateRequest, context: int) -> list[TokenisedPrompt]:
        """Tokenise a message's prompt or inputs, each of which has to fit `context`. Raises RequestError."""
        info = self._info
        pools = message.HasField("inputs")
        try:
            if pools:
                return await self._helpers.prepare_inputs(info.tokenizer, message, context)
            prompt = await self._helpers.prepare(info.tokenizer, message, context)
        except RequestError as error:
            if error.reason == CONTEXT_EXCEEDED:
                advice = "shorten it, or set truncate" if pools else _more_context(context, info.spec.context)
                error.args = (f"{error}; {advice}",)
            raise
        if prompt.get("images") and not self._job.plan.model.vision_elements:
            raise RequestError(
                f"job {self._job.id} was planned without a vision encoder: serve the model with `-c images=true`",
                field="prompt",
            )
        return [prompt]

    async def _context_for(self, grow: GrowFor | None, prompt_tokens: int, generated: int) -> int:
        if grow is not None and not self._job.config.is_closing:
            await grow(prompt_tokens, generated)
        return self._job.context

    async def _grown_for(
        self, message: mesh_pb2.GenerateRequest, prompts: list[TokenisedPrompt], grow: GrowFor
    ) -> tuple[list[TokenisedPrompt], int]:
        """Grow the context for a message's prompts. Returns those that fit then, and the context that they were
        tokenised for. Raises RequestError if none fit.
        """
        tokenised_for = self._info.spec.context
        while True:
            length = max(len(prompt["tokens"]) for prompt in prompts)
            await grow(length, 0)
            context = self._job.context
            if lacks_answer_room(message, length, context) and length < context:
                prompts, tokenised_for = await self._prompts(message, context), context
                length = len(prompts[0]["tokens"])
            if length + (not message.HasField("inputs")) <= context:
                return prompts, tokenised_for
            if message.chat.drops_turns or message.inputs.truncate:
                # The mesh may have room for more than the present context, though not for the whole prompt.
                shorter = max(context, message.context if message.context < length else 0, length * 3 // 4)
                with suppress(RequestError):  # the question alone is too long
                    prompts, tokenised_for = await self._prompts(message, shorter), shorter
                    continue
            advice = _NO_ROOM
            if self._job.config.has_replaced_files:
                advice = "but this job's files were replaced: shorten the prompt, or submit the model again"
            longest = self._info.spec.context
            raise context_exceeded(f"{length} tokens", context, f"; the model allows {longest}, {advice}")

    async def tokenize(self, message: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
        """Tokenise a request's prompt. Raises RequestError."""
        found = await self._helpers.tokenize(self._info.tokenizer, message)
        found.context, found.reads_images = self._job.context, bool(self._job.plan.model.vision_elements)
        return found

    def budget(self, request: Request) -> int:
        """The tokens to charge to a quota when a request begins: its prompt and its longest answer, within the context.

        An answer that only the context limits is charged as the minimum context. Otherwise a long default context would
        take a user's whole quota for each request. Any excess is charged when the request ends.
        """
        return self._budget(request.message, len(request.prompt), request.max_tokens)

    def expected_budget(self, message: mesh_pb2.GenerateRequest, lengths: list[int], tokens_per_minute: int) -> int:
        """The `budget` of a message with prompts of these `lengths` in the present context, for a user with a quota."""
        answer = tokens_per_minute if message.max_tokens == NO_MAX_TOKENS else message.max_tokens
        if self._job.plan.elastic is not None:
            answer = min(answer, max(0, self._job.lead.context - max(lengths, default=0)))
        return sum(self._budget(message, length, answer) for length in lengths)

    def _budget(self, message: mesh_pb2.GenerateRequest, prompt_tokens: int, answer_tokens: int) -> int:
        plan = self._job.plan
        if plan.elastic is not None and answer_tokens < message.max_tokens:
            answer_tokens = min(answer_tokens, plan.elastic.context)
        return min(prompt_tokens + answer_tokens, plan.context)


def _more_context(context: int, longest: int) -> str:
    """Advice for a prompt that exceeds the job's `context`. `longest` is the model's maximum context."""
    if context >= longest:
        return "that is all that the model allows: shorten the prompt"
    return f"the model allows {longest}: serve it with `-c context=N`, or shorten the prompt"
