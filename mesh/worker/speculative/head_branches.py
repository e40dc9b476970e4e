"""Grows a draft head's chain into a tree, with the head's other choices (after EAGLE-2, arXiv:2406.16858).

The most probable of them get children too. Their rows share the head's passes with the chain's, each in a fork of the
head's KV cache, so a tree takes no more passes than a chain.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from mesh.errors import RequestError
from mesh.worker.backends.contract import DraftHead, HeadRows
from mesh.worker.speculative.confidence import AcceptanceCurve, alternatives
from mesh.worker.speculative.tree import CHILD_CHANCE, CHOICES, DraftNode, TreeDraft

#: The most rows in a pass of the head, beside the chain's.
_BEAM: Final = 3


class _Leaf(NamedTuple):
    """A node with its number in the tree, its probability, and the head's sequence and state of its parent."""

    number: int
    reached: float
    source: int
    position: int
    state: np.ndarray


class HeadBranches:
    """The tree that follows one sampled token of the sequence `trunk_id`: the drafts above the chance `least`."""

    def __init__(self, head: DraftHead, trunk_id: int, curve: AcceptanceCurve, least: float) -> None:
        self.trunk_id = trunk_id
        self.drafts: list[TreeDraft] = []
        self._head, self._curve, self._least = head, curve, least
        #: For each of the head's sequences, the number and the probability of its last node.
        self._tails = {trunk_id: (0, 1.0)}
        self._leaves: list[_Leaf] = []
        self._new_id = itertools.count(-1, -1).__next__  # no sequence of the ring has a negative id

    def add(self, rows: HeadRows, token: int, logits: np.ndarray, state: np.ndarray) -> None:
        """Add the head's choices after `rows`, of which `token` is the sampled one."""
        (parent, reached), position = self._tails[rows.seq_id], rows.position + len(rows.tokens)
        tokens, confidences = alternatives(logits, token, CHOICES)
        for each, confidence, chance in zip(tokens, confidences, self._curve.chances(confidences), strict=True):
            if each != token and reached * chance < self._least:
                break
            self.drafts.append(TreeDraft(parent, each, min(1.0, confidence)))
            if each == token and rows.seq_id == self.trunk_id:
                self._tails[self.trunk_id] = (len(self.drafts), reached * chance)
            elif reached * chance * CHILD_CHANCE > self._least:
                self._leaves.append(_Leaf(len(self.drafts), reached * chance, rows.seq_id, position, state))

    def next_rows(self) -> list[HeadRows]:
        """Return the branches' rows for the head's next pass, whose sequences are forked here."""
        former, rows = list(self._tails), []
        for leaf in heapq.nlargest(_BEAM, self._leaves, key=lambda each: each.reached):
            try:
                self._head.fork(seq_id := self._new_id(), leaf.source, leaf.position, move=False)
            except RequestError:
                break  # cached prefixes hold all of the head's sequences
            self._tails[seq_id] = (leaf.number, leaf.reached)
            token = self.drafts[leaf.number - 1].token
            rows.append(HeadRows(seq_id, leaf.position, [token], leaf.state[None], wanted=True, drafted=True))
        self._leaves = []
        self._drop(former)
        return rows

    def close(self) -> None:
        """Free the branches in the head's KV cache."""
        self._drop(list(self._tails))

    def _drop(self, seq_ids: Sequence[int]) -> None:
        for seq_id in seq_ids:
            if seq_id != self.trunk_id:
                self._head.drop(seq_id)
                del self._tails[seq_id]


def graft(root: DraftNode, drafts: Sequence[TreeDraft], curve: AcceptanceCurve) -> None:
    """Put a head's tree below `root`. Nodes that are there already may be in flight, so they stay."""
    nodes = [root]
    for number, group in itertools.groupby(drafts, key=lambda each: each.parent):
        parent, choices = nodes[number], list(group)
        former = {each.token: each for each in parent.children}
        parent.children = []
        for each, chance in zip(choices, curve.chances([each.confidence for each in choices]), strict=True):
            node = former.pop(each.token, None) or DraftNode(each.token, parent.position + 1, parent)
            node.chance, node.confidence = chance, each.confidence
            parent.children.append(node)
        nodes += parent.children
        for node in former.values():
            node.chance = 0.0
            parent.children.append(node)
