"""A tree of draft tokens, and how it is laid out as sequences of a KV cache. Pure.

A tree needs no attention mask of its own. It is cut into chains: the trunk is the stream's own sequence, and every
other chain is a branch, a short-lived sequence that is forked from the one that caches its parent.

    root - a - b - c        the trunk, in the first step
             \\ d - e        a branch forked after `a`, in the second step
                 \\ f        a branch forked after `d`, in the third

A fork is made before its step is computed, so a branch leaves at least one step after its parent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.common.codec import Natural, Share
from mesh.worker.backends.kv.blocks import BLOCK

#: The most branches in one KV cache.
MAX_BRANCHES: Final = 48
#: The most children of a node.
CHOICES: Final = 8
#: A row is sent if it is expected to save this share of what it adds to a pass.
ROW_PRICE: Final = 0.3
#: A node gets children if one with this chance would be worth a row.
CHILD_CHANCE: Final = 0.5


class TreeDraft(NamedTuple):
    """A node of a tree that is written as a list. Siblings are adjacent, the sampled one first."""

    #: 0 for the root, which is not listed, and else the parent's place in the list, counted from 1.
    parent: Natural
    token: Natural
    confidence: Share


@dataclass(slots=True, eq=False)
class DraftNode:
    """A token of a draft tree, at `position` in the stream's text."""

    token: int
    position: int
    #: None for the first root, and for nodes before the parent of the present root.
    parent: DraftNode | None = None
    #: The probability that it is accepted if its parent is.
    chance: float = 1.0
    #: The draft model's probability for it.
    confidence: float = 1.0
    #: The draft model's choices after it, the sampled one first; empty until that model has computed the node.
    children: list[DraftNode] = field(default_factory=list)

    def descend(self) -> Iterator[tuple[float, DraftNode]]:
        """Yield this node and those below it, parents first, each with its probability given this one."""
        stack = [(1.0, self)]
        while stack:
            reached, node = stack.pop()
            yield reached, node
            stack += [(reached * child.chance, child) for child in node.children]


@dataclass(slots=True, eq=False)
class _Chain:
    """A sequence that caches nodes from position `start` up to `tail`, and shares those before with `source`."""

    seq_id: int
    source: _Chain | None
    start: int
    tail: DraftNode


class ChainRows(NamedTuple):
    """The `nodes` that one step adds to a sequence. `source` is the sequence to fork it from first, or None."""

    seq_id: int
    source: int | None
    nodes: list[DraftNode]


class TreeLayout:
    """Tracks which sequence of one model's KV cache has each node. `new_id` returns an unused id for a branch."""

    def __init__(self, trunk_id: int, new_id: Callable[[], int]) -> None:
        self._trunk_id, self._new_id = trunk_id, new_id
        self._chain_of: dict[DraftNode, _Chain] = {}
        self._branches: list[_Chain] = []
        #: The rows of the step that is being built.
        self._step: dict[_Chain, ChainRows] = {}

    def __contains__(self, node: DraftNode | None) -> bool:
        return node in self._chain_of

    def on_trunk(self, node: DraftNode) -> bool:
        """Whether the stream's own sequence caches a node."""
        return node in self._chain_of and self._chain_of[node].source is None

    @property
    def num_branches(self) -> int:
        """How many branches exist."""
        return len(self._branches)

    @property
    def branch_positions(self) -> int:
        """The KV cache positions that the branches take, with the block that a paged cache copies for each."""
        return sum(each.tail.position + 1 - each.start + BLOCK for each in self._branches)

    def can_place(self, node: DraftNode) -> bool:
        """Whether a node can join the next step: as the first root, behind its parent, or on a new branch."""
        if node in self._chain_of or node.parent is None:
            return not self._chain_of
        chain = self._chain_of.get(node.parent)
        if chain is None or chain.tail is node.parent:
            return chain is not None
        computed = chain not in self._step or node.parent not in self._step[chain].nodes
        return computed and len(self._branches) < MAX_BRANCHES

    def place(self, node: DraftNode) -> None:
        """Add a node for which `can_place` holds to the next step."""
        if node.parent is None:
            chain = _Chain(self._trunk_id, None, node.position, node)
        elif (chain := self._chain_of[node.parent]).tail is not node.parent:
            source, chain = chain, _Chain(self._new_id(), chain, node.position, node)
            self._branches.append(chain)
            self._step[chain] = ChainRows(chain.seq_id, source.seq_id, [])
        self._step.setdefault(chain, ChainRows(chain.seq_id, None, [])).nodes.append(node)
        self._chain_of[node], chain.tail = chain, node

    def take_step(self) -> list[ChainRows]:
        """Return the rows that were placed since the last call."""
        rows, self._step = list(self._step.values()), {}
        return rows

    def prune(self, root: DraftNode) -> list[int]:
        """Forget what cannot matter once `root` is accepted. Returns the ids of the branches to drop.

        A branch stays while one that was forked from it does, since they share its positions.
        """
        nodes = [root.parent, *(node for _, node in root.descend())]
        self._chain_of = {node: self._chain_of[node] for node in nodes if node in self._chain_of}
        kept: set[_Chain] = set()
        for each in self._chain_of.values():
            chain: _Chain | None = each
            while chain is not None and chain not in kept:
                kept.add(chain)
                chain = chain.source
        dropped = [each.seq_id for each in self._branches if each not in kept]
        self._branches = [each for each in self._branches if each in kept]
        return dropped

    def release(self) -> list[int]:
        """Give up all branches, and return their ids. No node may be placed afterwards."""
        dropped, self._branches = [each.seq_id for each in self._branches], []
        return dropped
