"""Chooses the number of draft tokens per step. The planner and all drafters use these rules.

A draft token counts only if all earlier ones are accepted too. With acceptance rate a, a window of k drafts gives

    1 + a + a^2 + ... + a^k tokens      in      turn + k * row + (k - ready) * draft seconds

The best window has the most tokens per second. It is empty if speculation does not pay (`best_window`).

A ring with idle stages need not wait for a window's result. The next window follows one step behind it, and delays the
stream only if it is reached: if all drafts before it are accepted. Its rows then cost the time of one stage, where more
rows in the first window would cost that of all stages. So windows are short where rows are dear (`best_windows`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

#: How many rows after a step's first cost `DraftCosts.early_rows`.
EARLY_ROWS: Final = 2
#: Drafts that are less likely than this to be reached are left out of a plan.
_NEGLIGIBLE: Final = 0.02
#: The search for a window's length ends where the rate has fallen to this share of the best.
_PAST_BEST: Final = 0.9
#: Trees pay where a pass takes as long as this many further rows, and as this many steps of the draft model.
TREE_ROWS, _TREE_LEVELS = 20, 20


class DraftCosts(NamedTuple):
    """The costs, in seconds, from which a stream decides how many tokens to draft."""

    #: One pass of the ring without drafts.
    pass_s: float
    #: The slowest stage's share of that pass, and so the least time between two windows. Infinite if the ring has no
    #: capacity for a second window.
    step_s: float
    #: What each draft token adds to a pass.
    row_s: float
    #: One token from the draft model; infinite if there is no draft model or it has not prefilled the text yet.
    draft_s: float = math.inf
    #: The slowest stage's share of `row_s`.
    row_share: float = 1.0
    #: What each of a step's first `EARLY_ROWS` drafts costs, in units of `row_s`. They are almost free on a device that
    #: waits for its memory, and dear on one whose fast kernels need several rows.
    early_rows: float = 1.0
    #: How much sooner the stage that drafts is done with a window than the slowest. That much drafting is free.
    idle_s: float = 0.0

    def rows_s(self, drafts: int) -> float:
        """Return what so many rows after the first add to a pass."""
        return self.row_s * (drafts + (self.early_rows - 1) * min(drafts, EARLY_ROWS))


class TreeCosts(NamedTuple):
    """The costs, in seconds, from which a stream decides whether to draft a tree, and how wide."""

    #: One pass of the ring without drafts, and the slowest stage's share of it.
    pass_s: float
    step_s: float
    stages: int
    #: What a further row takes at the slowest stage, and on a link.
    stage_row_s: float
    link_row_s: float
    #: One step of the draft model; 0 for a draft head, whose time is part of a pass.
    draft_s: float

    @property
    def row_s(self) -> float:
        """What a further row adds to a pass."""
        return self.stages * self.stage_row_s + (self.stages - 1) * self.link_row_s

    @property
    def slowest_row_s(self) -> float:
        """What a further row adds to the time between two steps."""
        return max(self.stage_row_s, self.link_row_s)

    @property
    def are_low(self) -> bool:
        """Whether a tree beats a chain: its rows are many, and its levels follow each other."""
        return self.row_s * TREE_ROWS <= self.pass_s and self.draft_s * _TREE_LEVELS <= self.pass_s


class Window(NamedTuple):
    """A speculative decoding choice: draft tokens per step, with the expected tokens/s and tokens per step."""

    drafts: int
    tokens_per_s: float
    tokens: float = 1.0


def best_window(
    chance: float, most: int, *, pass_s: float, row_s: float, ready: int = 0, draft_s: float = 0.0
) -> Window:
    """The speculation length, up to `most` draft tokens, that gives the most tokens per second.

    `chance` is the acceptance rate, `pass_s` the time of a step without drafts, and `row_s` what each draft token adds
    to it. `ready` draft tokens exist already; each further one takes `draft_s` to generate.
    """
    worth, tokens, seconds = 1.0, 1.0, pass_s
    best = Window(0, tokens / seconds)
    for count in range(1, most + 1):
        worth *= chance
        tokens += worth
        seconds += row_s + (draft_s if count > ready else 0.0)
        if tokens / seconds <= best.tokens_per_s:
            break  # each further draft gains less and costs no less, so the rate cannot rise again
        best = Window(count, tokens / seconds, tokens)
    return best


def best_windows(
    chances: Iterable[float], most: int, costs: DraftCosts, *, ready: int = 0, behind_s: float = 0.0
) -> Window:
    """The number of drafts, up to `most`, after a step's first row, if windows of equal length follow while they pay.

    `chances` are the probabilities that the successive drafts are accepted, each given all before it. `ready` of them
    exist already; -1 means that even the first row has yet to be drafted. `behind_s` is when the result of the step
    ahead is due, which this one cannot overtake. `Window.tokens` are those expected up to the first rejected draft.
    """
    reached = [1.0]
    for chance in chances:
        if reached[-1] * chance < _NEGLIGIBLE:
            break
        reached.append(reached[-1] * chance)
    if math.isinf(costs.draft_s):
        del reached[max(0, ready) + 1 :]
    tokens = list(accumulate(reached, initial=0.0))

    def drafting_s(start: int, end: int) -> float:
        unready = end - max(start, ready + 1)
        return unready * costs.draft_s if unready > 0 else 0.0

    best = Window(0, 0.0)
    for rows in range(1, min(len(reached), max(0, most) + 1) + 1):
        rows_s = costs.rows_s(rows - 1)
        step_s = costs.step_s + costs.row_share * rows_s
        seconds = drafting_s(0, rows) + costs.pass_s + rows_s
        if behind_s > 0:
            seconds = max(seconds, behind_s + step_s)
        found = Window(rows - 1, tokens[rows] / seconds, tokens[rows])
        for start in range(rows, len(reached), rows):
            end = min(start + rows, len(reached))
            seconds += reached[start] * (step_s + max(0.0, drafting_s(start, end) - costs.idle_s))
            if tokens[end] / seconds <= found.tokens_per_s:
                break
            found = Window(rows - 1, tokens[end] / seconds, tokens[end])
        if found.tokens_per_s > best.tokens_per_s:
            best = found
        elif rows > EARLY_ROWS + 1 and found.tokens_per_s < _PAST_BEST * best.tokens_per_s:
            break
    return best


def head_windows(chances: Sequence[float], costs: DraftCosts, head_s: float) -> Window:
    """`best_windows` for the drafts of a head, one for each of `chances`. They hold up each result for `head_s`."""
    costs = costs._replace(pass_s=costs.pass_s + head_s, step_s=costs.step_s + max(0.0, head_s - costs.idle_s))
    return best_windows(chances, len(chances), costs, ready=len(chances))
