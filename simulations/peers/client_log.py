"""What the client of a scenario's load has met so far, for the checks and the oracle."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from mesh.errors import MeshError


@dataclass(eq=False)
class OpenRequest:
    """A request that has not ended."""

    began_s: float
    prompt_tokens: int
    answer_tokens: int
    #: How many tokens have arrived.
    tokens: int = 0


@dataclass
class ClientLog:
    """The log of a client at `site` that asks the job with the id `job`. Times are on the simulation's clock."""

    name: str
    site: str
    job: str
    open: list[OpenRequest] = field(default_factory=list)
    #: Since when it has always had an open request. One that times out does not end its wait while others are open.
    asks_since_s: float = -math.inf
    #: When its last token arrived, and how many have so far.
    token_at_s: float = -math.inf
    tokens: int = 0
    #: The errors of its requests, by their text.
    errors: dict[str, MeshError] = field(default_factory=dict)
    #: Whether an answer has ended with wrong or missing tokens, and without an error.
    has_wrong_answer: bool = False
    #: The exception that has ended the client, if any.
    fault: BaseException | None = None

    def note_request(self, request: OpenRequest) -> None:
        """Record that a request has begun."""
        if not self.open:
            self.asks_since_s = request.began_s
        self.open.append(request)

    def note_tokens(self, request: OpenRequest, count: int, now_s: float) -> None:
        """Record that so many tokens of a request have arrived."""
        if count:
            request.tokens += count
            self.tokens += count
            self.token_at_s = now_s

    @property
    def waits_since_s(self) -> float:
        """Since when the client has had an open request and no token; infinite if it has no open request."""
        return max(self.token_at_s, self.asks_since_s) if self.open else math.inf
