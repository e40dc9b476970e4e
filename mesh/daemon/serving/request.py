"""One request at a server: its prompt, its results so far, and their conversion to events for the client.

A request survives its plan. After a loss it resumes under the new epoch with its prompt and its tokens. The random
number of token i depends only on (seed, i), so the text continues as if nothing had happened.

Admission, routing and recovery use only the base class `Request`. Subclasses define what a result is.
"""

from __future__ import annotations

import hashlib
import json
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import trio

from mesh.common.codec import decode
from mesh.daemon.jobs.helpers import TextStream
from mesh.daemon.serving.numeric_class import Numerics, difference
from mesh.daemon.serving.timeline import Timeline
from mesh.errors import RequestError
from mesh.models.text.markup import OwnMarks
from mesh.models.text.reasoning import ReasoningParser, ThinkTags
from mesh.models.text.stop_strings import StopStrings
from mesh.protocol.content import image_files
from mesh.protocol.images import PromptImage, image_digest, read_images
from mesh.protocol.options import NO_MAX_TOKENS
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology.constraints import PRIORITIES
from topology.plan import Plan

if TYPE_CHECKING:
    from mesh.frontend.calls import TokenisedPrompt

#: Bounds of a client's stop strings.
MAX_STOPS, MAX_STOP_CHARACTERS = 64, 256
MAX_STOP_TOKENS = 256
#: Why a token is the last one, as workers report it; empty if it is not.
FINISH_REASONS = ("", "stop", "length")

#: A callback that queues a request's events for its client. It never blocks: see `mesh.daemon.serving.streams`.
EventSink = Callable[[mesh_pb2.GenerateEvent], None]


def check_options(message: mesh_pb2.GenerateRequest) -> None:
    """Raise RequestError for an option that is out of bounds. A helper process checks the sampling options."""
    if message.max_tokens < 1:
        raise RequestError(f"max_tokens is {message.max_tokens}: it must be at least 1")
    if len(message.stop) > MAX_STOPS or any(not 0 < len(stop) <= MAX_STOP_CHARACTERS for stop in message.stop):
        raise RequestError(
            f"stop takes at most {MAX_STOPS} strings of 1 to {MAX_STOP_CHARACTERS} characters", field="stop"
        )
    if len(message.text_options.stop_token_ids) > MAX_STOP_TOKENS:
        raise RequestError(f"stop_token_ids takes at most {MAX_STOP_TOKENS} ids", field="stop_token_ids")
    lowest, highest = PRIORITIES
    if not lowest <= message.priority <= highest:
        raise RequestError(f"priority is {message.priority}: it must lie between {lowest} and {highest}")


def request_name(job: str, request_id: str) -> str:
    """The name by which workers know a request. Every server of the job derives the same name."""
    return f"{job}.{request_id}"


def _tenant(caller: str, end_user: str) -> str:
    """The key by which capacity is shared fairly between users: the caller's name, plus a hash of any end
    user's name.
    """
    return f"{caller}/{hashlib.blake2b(end_user.encode(), digest_size=8).hexdigest()}" if end_user else caller


def _placed(image: PromptImage, file: bytes) -> peer_pb2.PlacedImage:
    """An image of a prompt with its file, for the first stage."""
    start, end, columns, bidirectional = image.layout
    return peer_pb2.PlacedImage(
        start=start,
        end=end,
        columns=columns,
        bidirectional=bidirectional,
        tiles=image.tiles,
        digest=image.digest,
        image_file=file,
        tile_ends=image.tile_ends,
    )


class Request(ABC):
    """A server's state of one sequence. Workers' events go into `accept`, and the client's come from `drain`."""

    def __init__(self, name: str, message: mesh_pb2.GenerateRequest, prompt: TokenisedPrompt, caller: str) -> None:
        self.name = name
        self.message = message
        self.prompt = tuple(prompt["tokens"])
        #: The images of the prompt, without their files.
        self.images = read_images(prompt.get("images", ()))
        self.prefixes = prompt.get("prefixes", [])
        #: The root hash and the scale of each of its LoRA adapters.
        self.adapters: list[tuple[str, float]] = []
        self.caller = caller
        self.user = _tenant(caller, message.user)
        #: The id of the ring that has last admitted it.
        self.ring = message.attempt.ring
        #: The tokens generated so far.
        self.tokens: list[int] = []
        self.finish_reason = ""
        #: Whether the workers have freed its KV cache by themselves.
        self.ended_by_worker = False
        self.error: RequestError | None = None
        #: When it last started or got a result, in seconds of trio's clock.
        self.progress_at = trio.current_time()
        self.timeline = Timeline()
        #: How often it was resumed because the ring was lost.
        self.recoveries = 0
        #: How often in a row the ring broke before it made progress.
        self.breaks = 0
        #: Whether another request was once found to have caused those breaks.
        self.acquitted = False
        #: How many tokens it had when it was started in the present epoch of its job; None before that.
        self.started_with: int | None = None
        #: Why its results may differ in their last bits from those of an undisturbed run; empty if they do not.
        self.inexact = ""
        #: The context for which its prompt was tokenised. A chat may have lost turns for that.
        self.tokenised_for = 0
        #: The context that it was admitted with, where the job's may change; else 0.
        self.context = 0
        #: Grows the job's context for an answer that has so many tokens, and returns the context. None if it is fixed.
        self.grow: Callable[[int], Awaitable[int]] | None = None
        #: Workers' events that `drain` has not taken yet, each with the timings of its pass through the ring.
        self.pending: list[tuple[peer_pb2.TokenEvent, dict[str, Any]]] = []
        self._longest = message.max_tokens
        self._sampling = prompt["sampling"]
        self._stop_tokens: frozenset[int] = frozenset()
        #: Those of the ring on which it last started.
        self.numerics: Numerics | None = None
        self._arrived = trio.Event()

    @abstractmethod
    def first_event(self) -> mesh_pb2.GenerateEvent:
        """The event by which the client learns that a ring has admitted the request."""

    @abstractmethod
    async def drain(self) -> list[mesh_pb2.GenerateEvent]:
        """Turn the `pending` results into events for the client. Raises RequestError."""

    @property
    def max_tokens(self) -> int:
        """The maximum length of the answer, within the context that the request was admitted with."""
        return min(self._longest, self.context - len(self.prompt)) if self.context else self._longest

    def limit_to(self, tokens_per_minute: int) -> None:
        """Let an answer without `max_tokens` end with a minute of its user's quota, if the user has one."""
        if tokens_per_minute and self._longest == NO_MAX_TOKENS:
            self._longest = max(tokens_per_minute, len(self.tokens) + 1)

    @property
    def least_context(self) -> int:
        """The shortest context in which a ring can give the request its next result."""
        return len(self.prompt) + len(self.tokens) + (not self.message.HasField("inputs") and not self.finished)

    @property
    def finished(self) -> bool:
        """Whether the request has its last result, or has failed."""
        return bool(self.finish_reason) or self.error is not None

    async def outgrow(self) -> bool:
        """If the context has ended the answer in a `pending` result, try to grow it and to take that end back.

        Returns whether the answer goes on. It must then be started again.
        """
        if self.grow is None or self.finish_reason != "length" or len(self.tokens) >= self._longest:
            return False
        context = await self.grow(len(self.tokens))
        if context <= len(self.prompt) + len(self.tokens):
            return False
        self.context = context
        self.finish_reason = self.pending[-1][0].finish_reason = ""
        self.ended_by_worker = False
        self.started_with = None
        self.progress_at = trio.current_time()
        return True

    def start_message(self, job: str, epoch: peer_pb2.Epoch, device: str) -> peer_pb2.StartRequest:
        """The message that begins or resumes this request at rank 0 of the first stage."""
        files = image_files(self.message) if self.images else []
        if len(files) > len(self.images):  # the chat has lost turns
            by_digest = {image_digest(file): file for file in files}
            files = [by_digest[image.digest] for image in self.images]
        return peer_pb2.StartRequest(
            job=job,
            epoch=epoch,
            device=device,
            request=self.name,
            tokens=[*self.prompt, *self.tokens],
            prompt_tokens=len(self.prompt),
            max_tokens=self.max_tokens,
            sampling=self._sampling,
            stop_tokens=sorted(self._stop_tokens),
            user=self.user,
            priority=self.message.priority,
            undrafted=self.message.undrafted,
            images=map(_placed, self.images, files, strict=False),
        )

    def start_on(self, plan: Plan, numerics: Numerics) -> None:
        """Record that the request starts, or resumes, on the ring of this plan."""
        if self.tokens and self.numerics is not None:
            self.inexact = self.inexact or difference(self.numerics, numerics)
        self.numerics = numerics
        self.started_with = len(self.tokens)
        self.timeline.ring = [stage.rank0.key for stage in plan.stages]
        self.progress_at = trio.current_time()

    def accept(self, event: peer_pb2.TokenEvent) -> bool:
        """Add the next result (a token or a vector) from the workers.

        Returns False for a duplicate, and after the request has finished.
        """
        if self.finished or event.index != len(self.tokens):
            return False
        if event.finish_reason not in FINISH_REASONS:  # it would be a metric's label, and the client's to read
            event.finish_reason = "stop"
        self.pending.append((event, self.timeline.add(event.timings)))
        self.progress_at = self.timeline.token(trio.current_time())
        self.ended_by_worker = bool(event.finish_reason)
        self.finish_reason = event.finish_reason
        self._arrived.set()
        return True

    async def woken(self) -> None:
        """Wait until a result arrives, or `wake` is called. The caller sets the timeout."""
        self._arrived = trio.Event()
        await self._arrived.wait()

    def wake(self) -> None:
        """Wake the task that is blocked in `woken`, because the job has changed its state."""
        self._arrived.set()

    def fail(self, error: RequestError) -> None:
        """End the request: its client gets `error`."""
        self.error = error
        self.wake()

    def report(self, default_ending: str) -> dict[str, Any]:
        """Token counts, timings and why the request ended, without any of its text.

        `default_ending` is the reason for a request that has neither finished nor failed.
        """
        ended = self.finish_reason or ("failed" if self.error is not None else default_ending)
        counts = {"prompt_tokens": len(self.prompt), "tokens": len(self.tokens), "ended": ended}
        return {**counts, **self._timings(), "gap_after_s": self.timeline.gap_after_s}

    def _timings(self) -> dict[str, Any]:
        """The request's timings for its client, with its number of `recoveries` and whether its results are `exact`."""
        exact = {"exact": not self.inexact, **({"inexact": self.inexact} if self.inexact else {})}
        return {**self.timeline.summary(len(self.tokens)), "ring": self.ring, "recoveries": self.recoveries, **exact}


class TextRequest(Request):
    """A request whose results are tokens. `text` detokenises them, and `eos` are the model's end tokens."""

    def __init__(
        self,
        name: str,
        message: mesh_pb2.GenerateRequest,
        prompt: TokenisedPrompt,
        caller: str,
        *,
        text: TextStream,
        eos: frozenset[int],
    ) -> None:
        super().__init__(name, message, prompt, caller)
        self._stop_tokens = frozenset(message.text_options.stop_token_ids).union(() if message.ignore_eos else eos)
        self._text = text
        self._reasoning_end = prompt["reasoning_end"]
        self._own_marks = prompt.get("own_marks", "")
        own = OwnMarks.read(self._own_marks)
        self._tags = ThinkTags(self._reasoning_end, own) if prompt["retag"] else None
        reasoning = ReasoningParser(own)
        if self._reasoning_end:
            reasoning.begin(self._reasoning_end)
        # Only the HTTP port's chats separate reasoning from the answer, so only their stop strings skip it.
        separates = message.HasField("chat") and message.HasField("text_options")
        self._stops = StopStrings(tuple(message.stop), reasoning if separates else None)
        self._num_drained = 0

    def first_event(self) -> mesh_pb2.GenerateEvent:
        """The stream's first event, with the prompt's length and whether the answer starts in a reasoning section."""
        end = self._reasoning_end
        return mesh_pb2.GenerateEvent(
            prompt_tokens=len(self.prompt),
            reasoning=bool(end),
            reasoning_end=end,
            own_marks_json=self._own_marks,
        )

    def accept(self, event: peer_pb2.TokenEvent) -> bool:
        """Add the next token. An end token is part of `tokens` but not of the text, as in transformers."""
        if accepted := super().accept(event):
            self.tokens.append(event.token)
        return accepted

    def resume(self, context: int) -> None:
        """Restore the tokens that the client or the entry peer already has, to continue after them. Raises
        RequestError.
        """
        received, max_tokens = self.message.received, self.message.max_tokens
        if len(received) > max_tokens or len(self.prompt) + len(received) > context:
            raise RequestError(f"the client has {len(received)} tokens already, more than this request may have")
        self.tokens += received
        self.pending += [(peer_pb2.TokenEvent(index=at, token=token), {}) for at, token in enumerate(received)]
        if received and received[-1] in self._stop_tokens:
            self.finish_reason = "stop"
        elif received and (len(received) == max_tokens or len(self.prompt) + len(received) == context):
            self.finish_reason = "length"
        if self.finish_reason:
            self.pending[-1][0].finish_reason = self.finish_reason

    async def drain(self) -> list[mesh_pb2.GenerateEvent]:
        """Detokenise the pending tokens, and return one client event for each, up to any stop string.

        Makes one call to a helper process. Raises RequestError.
        """
        batch, self.pending = self.pending, []
        last = batch[-1][0].finish_reason
        tokens = [result.token for result, _ in batch]
        prompt_scores = self._prompt_scores(batch[0][0].prompt_logprobs)
        scored = {each.token for result, _ in batch for each in result.logprobs}
        scored.update(token for position in prompt_scores for token, _ in position)
        texts, rest, raw = await self._text.push(tokens[:-1] if last == "stop" else tokens, ends=bool(last), raw=scored)
        if self._tags is not None:
            texts, rest = [self._tags.push(text) for text in texts], self._tags.push(rest, ends=bool(last))
        texts += [""] * (len(tokens) - len(texts))

        def logprob(token: int, value: float) -> mesh_pb2.Logprob:
            return mesh_pb2.Logprob(text=raw[token].decode(errors="replace"), raw=raw[token], logprob=value)

        events = []
        for (result, timings), decoded in zip(batch, texts, strict=True):
            text, hit = self._stops.push(decoded)
            reason = "stop" if hit else result.finish_reason
            if result.finish_reason and not hit:
                more, hit = self._stops.push(rest)
                text += more if hit else more + self._stops.finish()
            logprobs = [logprob(each.token, each.logprob) for each in result.logprobs]
            event = mesh_pb2.GenerateEvent(text=text, token_ids=[result.token], finish_reason=reason, logprobs=logprobs)
            if hit:
                event.stop_string = self._stops.found
            if timings and self.message.timings:
                event.turn_json = json.dumps(timings)
            events.append(event)
            self._num_drained += 1
            if reason:
                self._finish(event)
                break
        for position in prompt_scores:
            events[0].prompt_logprobs.add(tokens=[logprob(*each) for each in position])
        return events

    def _finish(self, event: mesh_pb2.GenerateEvent) -> None:
        """Complete the last event, and drop the tokens that were generated before the stop string was detected."""
        self.finish_reason, self.pending = event.finish_reason, []
        del self.tokens[self._num_drained :]
        event.timings_json = json.dumps(self._timings())
        if self.finish_reason == "length" and len(self.tokens) < self._longest:
            event.full_context = len(self.prompt) + len(self.tokens)

    def _prompt_scores(self, packed: bytes) -> list[list[tuple[int, float]]]:
        """Token ids with log probabilities for each position of the prompt; NaN for the first, which follows none."""
        if not packed:
            return []
        scores = [[(int(token), value) for token, value in position] for position in decode(packed)]
        return [[(self.prompt[0], math.nan)], *scores]


class PoolingRequest(Request):
    """Input `index` of a request for embeddings or scores. Its one result is a vector."""

    def __init__(
        self, name: str, message: mesh_pb2.GenerateRequest, prompt: TokenisedPrompt, caller: str, *, index: int
    ) -> None:
        super().__init__(f"{name}.{index}", message, prompt, caller)
        self._index = index

    @property
    def max_tokens(self) -> int:
        """Always 1, because workers count the pooled result as a token."""
        return 1

    def first_event(self) -> mesh_pb2.GenerateEvent:
        """The stream's first event, which reports the input's length in tokens."""
        return mesh_pb2.GenerateEvent(prompt_tokens=len(self.prompt))

    async def drain(self) -> list[mesh_pb2.GenerateEvent]:
        """Return the client event that carries this input's vector.

        The event has no finish reason, because other inputs may follow.
        """
        values = self.pending.pop()[0].output
        if not values or len(values) % 4:
            raise RequestError(f"the last stage gave no vector for input {self._index}")
        output = mesh_pb2.PooledOutput(index=self._index, values=values, prompt_tokens=len(self.prompt))
        return [mesh_pb2.GenerateEvent(output=output, working=True)]
