"""The scheduler's state for one request."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from mesh.errors import RequestError
from mesh.protocol.admission import expected_positions
from mesh.protocol.disk_keys import block_start
from mesh.protocol.worker import WorkerRequest
from mesh.sampling import SamplingParams
from mesh.worker.ring.disk.messages import Load
from mesh.worker.ring.frames import Fork
from mesh.worker.speculative.drafter import Drafter


class SequenceState:
    """The scheduler's state for a waiting or running request. `tokens` are its prompt and the output so far."""

    def __init__(self, request: WorkerRequest, arrival: int, context: int) -> None:
        """Create the state of a newly queued request. Raises RequestError for options out of bounds.

        `arrival` is the request's index in arrival order, and `context` the max sequence length.
        """
        self.request = request
        self.request_id = request.request
        self.arrival = arrival
        self.params = SamplingParams.unpack(request.sampling)
        self.tokens = list(request.tokens)
        self.drafter = Drafter(self.tokens)
        #: Max length of the sequence, prompt included.
        self.max_len = min(context, request.prompt_tokens + request.max_tokens)
        self.seq_id = 0
        #: Position of the next row. Earlier rows are computed or in flight.
        self.position = 0
        #: Number of positions that all stages are known to cache.
        self.num_computed_tokens = 0
        #: Position of the first row of its prefill; earlier ones were cached.
        self.prefill_start = 0
        #: Whether the sequence's first chunk has entered the ring.
        self.entered = False
        #: Whether its chunks let streams' steps overtake on a slow link (`mesh.worker.ring.scheduling.priorities`).
        self.is_bulk = False
        #: The positions up to which the stages cache the sequence from an earlier epoch. No prefill chunk crosses one.
        self.bounds: tuple[int, ...] = ()
        #: A position at which a prefill chunk ends, so that a recurrent model takes a snapshot there; 0 for none.
        self.tail_start = 0
        #: KV cache positions allocated.
        self.num_allocated = 0
        #: Lengths of the chunks of its prompt that are in the ring, oldest first.
        self.chunks: deque[int] = deque()
        #: The sequence id of an earlier request with the same prefix, and the prefix length: worth waiting for.
        self.prefix_donor: tuple[int, int] | None = None
        #: A cached sequence that this request takes over when it enters the ring.
        self.fork: Fork | None = None
        #: The running sequence that this one was forked from, until all stages have made the fork; else 0.
        self.forked_from = 0
        #: Likewise the cached sequence that it has taken over.
        self.moved_from = 0
        #: The segments that stages load from disk, by their first position. No prefill chunk runs into one.
        self.loads: dict[int, Load] = {}
        #: Whether a prefiller may compute its first layers, and the positions of the chunks in the ring where one has.
        self.may_delegate = True
        self.prefilled: set[int] = set()
        #: How often it has started anew after a possible cache miss (`DiskTier.may_have_missed`).
        self.misses = 0
        #: Whether it was cancelled, and only waits for its chunks in flight before it goes into the prefix cache.
        self.is_cancelled = False
        #: Whether the log probabilities of its prompt are wanted, and so the logits of each position.
        self.wants_prompt_logprobs = not self.ordinal and self.params.prompt_logprobs >= 0
        #: Whether its result is a vector of its final hidden states, and no token.
        self.pooled = bool(self.params.pooling)
        self.adapters = self.params.adapters
        #: Only sequences with equal scopes share a prefix.
        self.scope = request.user, self.adapters
        #: Tokens that the request's grammar forces next.
        self.forced: list[int] = []
        #: Whether the next step waits for tokens from the draft model.
        self.awaits_drafts = False
        #: Whether it may get draft trees: none of their branches has failed. Images need state that branches lack.
        self.drafts_trees = not request.images
        #: Since when its next rows could have entered the ring.
        self.ready_s = 0.0

    def run(self, seq_id: int, starts: Collection[int] = ()) -> None:
        """Prepare the request to enter the ring as `seq_id`. The stages already cache it up to the positions
        `starts`.
        """
        self.seq_id, self.entered, self.is_bulk, self.bounds = seq_id, False, False, tuple(starts)
        self.position = self.num_computed_tokens = self.prefill_start = min(starts, default=0)
        self.forked_from, self.moved_from, self.loads, self.prefilled = 0, 0, {}, set()

    @property
    def num_resumed(self) -> int:
        """The fewest positions cached from an earlier epoch, among the stages that cache any."""
        return min(filter(None, self.bounds), default=0)

    def chunk(self, limit: int, start: int | None = None) -> int:
        """Return the length of the next prefill chunk, or of the one from `start` on, at most `limit`."""
        start = self.position if start is None else start
        ends = (*self.bounds, *self.loads, self.tail_start, len(self.tokens))
        return min(limit, *(end - start for end in ends if end > start))

    @property
    def next_load(self) -> Load | None:
        """The load that replaces the next prefill chunk. A whole one may begin within what a fork has brought."""
        load = self.loads.get(block_start(self.position + 1))
        if load is None or load.segment.end <= self.position:
            return None
        return load if load.is_whole or load.segment.start == self.position else None

    def fits(self, rows: int) -> bool:
        """Whether the next prefill chunk can be packed into `rows` spare rows of another step.

        Only a whole prompt qualifies, or all the positions of a resumed request that some stages lack.
        """
        return not self.loads and (not self.entered or bool(self.bounds)) and self.chunk(rows + 1) <= rows

    @property
    def ordinal(self) -> int:
        """The index in the output of the next token."""
        return len(self.tokens) - self.request.prompt_tokens

    @property
    def num_drafts_in_flight(self) -> int:
        """How many of the request's draft tokens are in flight in the ring."""
        return max(0, self.position - len(self.tokens))

    @property
    def max_drafts(self) -> int:
        """The most draft tokens that are useful: if all are accepted, the token after them is the request's last."""
        return self.max_len - len(self.tokens) - 1

    @property
    def needs_all_rows(self) -> bool:
        """Whether the last stage has to compute every position of its prompt, so that no cached prefix helps."""
        return self.wants_prompt_logprobs or self.pooled

    @property
    def expected_len(self) -> int:
        """KV cache positions that the request occupies, or will occupy soon."""
        return max(self.num_allocated, expected_positions(len(self.tokens), self.max_len))

    @property
    def preemption_order(self) -> tuple[int, int]:
        """The sort key for preemption, greatest first: lowest priority, then latest arrival."""
        return -self.request.priority, self.arrival


def check(request: WorkerRequest, context: int, vocabulary: int, *, pooled: bool = False) -> None:
    """Raise RequestError if a request is empty, has no token left to generate, or does not fit the model.

    `context` is the max sequence length, and `vocabulary` the number of rows of the model's embedding.
    """
    name = f"request {request.request}"
    if not 1 <= request.prompt_tokens <= len(request.tokens):
        raise RequestError(f"{name}: the prompt is empty; give at least one token")
    if len(request.tokens) + (not pooled) > context:  # a generation needs a position for its first token
        raise RequestError(f"{name}: {len(request.tokens)} tokens leave no room in a context of {context}")
    if request.index >= request.max_tokens:
        raise RequestError(f"{name}: max_tokens {request.max_tokens} leaves no token to generate")
    if request.images and request.images[-1].end > request.prompt_tokens:
        raise RequestError(f"{name}: an image lies beyond the end of the prompt")
    unknown = next((token for token in request.tokens if not 0 <= token < vocabulary), None)
    if unknown is not None:
        raise RequestError(
            f"{name}: the model has no embedding for token id {unknown}, only for 0 to {vocabulary - 1}; "
            "leave that token out"
        )
