"""The last stage's handling of requests: sampling tokens, verifying drafts and detecting the end of generation."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from mesh.common.codec import encode
from mesh.errors import RequestError
from mesh.protocol.sequences import is_branch
from mesh.protocol.worker import ProtocolError
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.pooler import Pooler
from mesh.worker.ring.sampling import TokenHistory, logprobs
from mesh.worker.ring.timing import PassTimes

if TYPE_CHECKING:
    import numpy as np

    from mesh.models.text.grammar import Grammar


class SampleFunction(Protocol):
    """A function that samples one token id from logits, such as `mesh.worker.ring.sampling.sample`."""

    def __call__(
        self, logits: np.ndarray, params: SamplingParams, index: int = 0, history: TokenHistory | None = None
    ) -> int: ...


class SampledToken(NamedTuple):
    """A sampled token as reported to the daemon: see `mesh.protocol.worker.TokenEvent`."""

    request: str
    ordinal: int
    token: int
    finish_reason: str
    timings: dict[str, Any]
    logprobs: list[list[float]] = []  # noqa: RUF012 - never changed
    prompt_logprobs: bytes = b""
    output: bytes = b""


class _PassEnd(NamedTuple):
    """When a pass ended, how long its sampling took, and what became of its draft tokens."""

    at: float
    sampling_s: float = 0.0
    drafted: int = 0
    accepted: int = 0
    rejected: int = 0


@dataclass(slots=True)
class _Generation:
    """The sampling state of one request on the last stage."""

    sampling: SamplingSetup
    #: Timings of the request's current pass around the ring.
    times: PassTimes
    #: Number of prompt tokens served from the prefix cache.
    cached: int
    #: Number of prompt tokens whose first layers a prefiller has computed.
    prefilled: int = 0
    #: Index in the output of the next token.
    ordinal: int = field(init=False)
    stop: frozenset[int] = field(init=False)
    params: SamplingParams = field(init=False)
    history: TokenHistory | None = field(init=False)
    grammar: Grammar | None = None
    pooler: Pooler | None = None
    #: Log probabilities of the prompt's tokens, collected until the first token is sampled.
    scored: list[list[list[float]]] = field(default_factory=list)
    code_rms: float = 0.0
    code_worst: float = 0.0
    #: The last sampled token and its position.
    last: tuple[int, int] = (-1, -1)
    #: The sequence whose row gave that token: the request's own, or a branch of its draft tree.
    last_seq_id: int = -1
    #: Number of draft tokens that arrived behind a rejected one.
    useless: int = 0
    #: Whether the last sampled token differs from the draft in its own part. Another branch may still have it.
    differs: bool = False

    def __post_init__(self) -> None:
        self.ordinal = self.sampling.ordinal
        self.stop = frozenset(self.sampling.stop_tokens)
        self.params = SamplingParams.unpack(self.sampling.params)
        self.history = TokenHistory(*self._text, self.params.penalty_window) if self.params.penalises else None

    @property
    def _text(self) -> tuple[list[int], list[int]]:
        """The request's prompt tokens, and the output tokens that were sampled before it entered this ring."""
        tokens, prompt_tokens = self.sampling.history, self.sampling.prompt_tokens
        return tokens[:prompt_tokens], tokens[prompt_tokens:]

    def constrain(self, model: str) -> None:
        """Build the request's grammar, if it has one that is not built yet. Raises RequestError."""
        if self.params.constrained and self.grammar is None:
            from mesh.models.text.grammar import Grammar  # a worker without such requests does not load it

            self.grammar = Grammar(self.params, model, self.stop, self._text[1])
            self.stop = self.grammar.stop

    def score(self, part: BatchSlice, rows: np.ndarray) -> np.ndarray:
        """Record the log probabilities of prompt tokens. Returns the logits [0 or 1, vocabulary] left to sample
        from.
        """
        prompt = self.sampling.history
        first = part.position + 1
        following = prompt[first : first + len(rows)]
        self.scored += [
            logprobs(logits, token, self.params.prompt_logprobs) for logits, token in zip(rows, following, strict=False)
        ]
        return rows[len(following) :]

    def add(self, step: StepFrame, index: int) -> None:
        """Add a computed step's times and quantisation errors to the current pass. The request is its part at
        `index`.
        """
        self.times.add(step.spent, step.waits[index] if step.waits else 0.0)
        self.prefilled += step.is_prefilled and step.rows
        self.code_rms = max(self.code_rms, step.code_rms)
        self.code_worst = max(self.code_worst, step.code_worst)

    def finish_reason(self, token: int, position: int, context: int) -> str:
        """Return "stop" or "length" if `token`, at `position`, ends the generation; otherwise an empty string."""
        if token in self.stop:
            return "stop"
        if self.ordinal + 1 >= self.sampling.max_tokens or position + 1 >= context:
            return "length"
        return ""

    def end_pass(self, end: _PassEnd) -> dict[str, Any]:
        """Return the timings of the pass that has ended, and start the next pass."""
        now, sampling_s, drafted, accepted, rejected = end
        timings = self.times.end(now, sampling_s)
        if self.code_rms:
            timings |= {"code_rms": self.code_rms, "code_worst": self.code_worst}
        if drafted or self.useless or rejected:
            timings |= {"drafted": drafted + self.useless, "accepted": accepted, "rejected": rejected}
        if self.cached:
            timings["cached"] = self.cached
        if self.prefilled:
            timings["prefilled"] = self.prefilled
        self.useless = self.cached = self.prefilled = 0
        return timings


class Sampler:
    """Samples tokens for all requests on the last stage. `model` is the path of the model's files on this site."""

    def __init__(
        self, sample: SampleFunction, context: int, clock: Callable[[], float] = time.monotonic, model: str = ""
    ) -> None:
        self._sample = sample
        self._model = model
        self._context = context
        self._clock = clock
        self._generations: dict[int, _Generation] = {}
        #: For each branch of a draft tree, the sequence id of its request.
        self._trunks: dict[int, int] = {}

    def get_ready(self) -> None:
        """Preload what grammars need while the worker is idle, so that no request waits for it."""
        from mesh.models.text.grammar import get_ready

        get_ready(self._model)

    def begin(self, step: StepFrame) -> None:
        """Register the requests that start with this step."""
        forked = {fork.seq_id: fork.position for fork in step.forks}
        for sampling in step.sampling:
            # A resumed request that reuses its own cache does not count as a prefix cache hit.
            cached = 0 if sampling.ordinal else forked.get(sampling.seq_id, 0)
            self._generations[sampling.seq_id] = _Generation(sampling, PassTimes(self._clock()), cached)
        for fork in step.forks:
            if fork.move:  # a cancelled request's sequence, which gets no END
                self._generations.pop(fork.source, None)
        generation = self._generations.get(step.parts[0].seq_id)
        if step.load and step.load.is_whole and generation is not None and not generation.ordinal:
            generation.cached += step.load.segment.end - max([step.load.segment.start, *forked.values()])

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self._generations.pop(seq_id, None)
        self._trunks.pop(seq_id, None)

    def follows(self, step: StepFrame, index: int) -> bool:
        """Whether a part continues its request. Drafts behind a rejected token, or after the request ended, do not.

        Of the parts of a draft tree in one step, at most one does: its first row is the last sampled token, and
        follows the row that gave this token.
        """
        part, drafts = step.parts[index], step.drafts[index] if step.drafts else []
        if len(drafts) < part.num_tokens:
            return True
        before = next((fork.source for fork in step.forks if fork.seq_id == part.seq_id), part.seq_id)
        trunk = self._trunks.get(before, before)
        if is_branch(part.seq_id):
            self._trunks[part.seq_id] = trunk
        generation = self._generations.get(trunk)
        if generation is None:
            return False
        follows = generation.last == (drafts[0], part.position) and generation.last_seq_id == before
        generation.useless += 0 if follows else len(drafts)
        return follows

    def take(
        self,
        step: StepFrame,
        logits: np.ndarray | None,
        final_states: Sequence[np.ndarray] = (),
        *,
        on_sampled: Callable[[list[SampledTokens]], None] = lambda sampled: None,
    ) -> tuple[list[SampledTokens], list[SampledToken], dict[int, str]]:
        """Sample from a step's logits. Returns the results for the first stage, the tokens for the daemon, and the
        reasons of failures by sequence id.

        `on_sampled` gets those results as soon as they are known, so that the timings are added up while they travel.
        """
        timed: list[tuple[_Generation, int]] = []
        ended: list[tuple[_Generation, SampledToken, _PassEnd]] = []
        sampled, tokens, failed = [], [], {}
        row = 0
        for index, part in enumerate(step.parts):
            seq_id = self._trunks.get(part.seq_id, part.seq_id)
            generation = self._generations.get(seq_id)
            if generation is None:
                raise ProtocolError(f"request {part.seq_id} reached the last stage without its sampling parameters")
            if part.pooled:
                generation.add(step, index)
                try:
                    results = self._pool(generation, part, final_states[index : index + 1])
                except RequestError as error:
                    failed[part.seq_id] = str(error)
                    continue
                sampled.append(SampledTokens(part.seq_id, finish_reason="stop" if results else ""))
                tokens += results
                continue
            timed.append((generation, index))
            if not part.num_logits:
                sampled.append(SampledTokens(part.seq_id))
                continue
            if logits is None:
                raise ProtocolError("the last stage gave no logits where a token is due")
            rows = logits[row : row + part.num_logits]
            row += part.num_logits
            if not generation.ordinal and generation.params.prompt_logprobs >= 0:
                rows = generation.score(part, rows)
                if not len(rows):
                    sampled.append(SampledTokens(part.seq_id))
                    continue
            position = part.position + part.num_tokens - len(rows) + 1
            try:
                generation.constrain(self._model)
                found, end = self._tokens(generation, rows, step.drafts[index] if step.drafts else [], position)
            except RequestError as error:
                failed[part.seq_id] = str(error)
                continue
            reason, generation.last_seq_id = found[-1].finish_reason, part.seq_id
            forced = generation.grammar.forced() if generation.grammar is not None and not reason else []
            sampled.append(SampledTokens(seq_id, found[0].ordinal, [each.token for each in found], reason, forced))
            tokens += found
            ended.append((generation, found[0], end))
            if reason:
                self.drop(seq_id)
        on_sampled(sampled)
        for generation, index in timed:
            generation.add(step, index)
        for generation, token, end in ended:
            token.timings.update(generation.end_pass(end))
        return sampled, tokens, failed

    def _pool(self, generation: _Generation, part: BatchSlice, states: Sequence[np.ndarray]) -> list[SampledToken]:
        """Pool a chunk's `states`. Returns the request's one result after its last chunk. Raises RequestError."""
        pooler = generation.pooler = generation.pooler or Pooler(generation.params)
        for rows in states:
            pooler.add(rows)
        if part.position + part.num_tokens < part.prompt_len:
            return []
        self.drop(part.seq_id)
        timings = generation.end_pass(_PassEnd(self._clock()))
        return [SampledToken(generation.sampling.request, 0, 0, "stop", timings, output=pooler.result())]

    def _tokens(
        self, generation: _Generation, rows: np.ndarray, drafts: list[int], position: int
    ) -> tuple[list[SampledToken], _PassEnd]:
        """Sample from `rows` of logits [n, vocabulary] in order, verifying the draft tokens up to the first mismatch.

        The first sampled token goes at `position`. If all rows are drafts, the first draft was already sampled.
        """
        began, params, history, grammar = self._clock(), generation.params, generation.history, generation.grammar
        known = len(drafts) == len(rows)
        said = drafts[known:]
        found: list[SampledToken] = []
        for index, logits in enumerate(rows):
            allowed = logits if grammar is None else grammar.allowed(logits)
            token = self._sample(allowed, params, generation.ordinal, history)
            if history is not None:
                history.add(token)
            reason = generation.finish_reason(token, position + index, self._context)
            logged = [] if params.logprobs < 0 else logprobs(logits, token, params.logprobs)
            found.append(SampledToken(generation.sampling.request, generation.ordinal, token, reason, {}, logged))
            generation.ordinal += 1
            if grammar is not None and not reason:
                grammar.add(token)
            if reason or index >= len(said) or said[index] != token:
                break
        generation.last = (found[-1].token, position + len(found) - 1)
        # Only now is it certain that no window or branch guessed the token with which the pass before ended.
        rejected = not known and (generation.differs or generation.useless > 0)
        generation.differs = len(found) <= len(said)
        now = self._clock()
        if generation.scored:
            found[0] = found[0]._replace(prompt_logprobs=encode(generation.scored))
            generation.scored = []
        return found, _PassEnd(now, now - began, len(drafts), len(found) - 1 + known, int(rejected))
