"""Puts the first and the last stage of a job on the same device, so that token ids stay at the submitting site.

Each stage gets half of the device's memory, because the embedding and the LM head are equally large. If the first
layers must be there as well (`topology.placement`), the first stage may get more. The second half has a slot number
in its name (`topology.slots.SLOT`). It adds no price and runs at full speed, because a token is never in both stages at
once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from topology.model import ModelSpec
from topology.network.network_model import Group, Node
from topology.search.groups import GroupLayout, tensor_group
from topology.slots import SLOT
from topology.snapshot import EXCLUSIVE_KINDS

#: The shares of memory that are tried for the first stage if it must hold certain layers.
SHARES: Final = (0.5, 0.6, 0.7, 0.8, 0.9)


def halves(group: Sequence[Node], share: float = 0.5) -> tuple[Group, Group]:
    """Split each device of a group into two virtual devices, so that the group can run two stages.

    Returns both groups. The first gets `share` of the memory.
    """
    first = tuple(replace(node, usable_bytes=int(node.usable_bytes * share)) for node in group)
    second = tuple(
        replace(
            node, name=f"{node.name}{SLOT}1", price_per_hour=0.0, usable_bytes=node.usable_bytes - part.usable_bytes
        )
        for node, part in zip(group, first, strict=True)
    )
    return first, second


def folded_layouts(nodes: Sequence[Node], model: ModelSpec, strategy: str, *, early: bool = False) -> list[GroupLayout]:
    """The layouts in which one site's devices run both the first and the last stage of the ring.

    With `early`, the first stage may be the larger one.
    """
    nodes = [node for node in nodes if node.offload is None and node.kind not in EXCLUSIVE_KINDS]
    groups: list[Group] = [(node,) for node in nodes]
    if strategy != "pipeline" and len(nodes) > 1:
        groups.append(tensor_group(nodes, model))
    return [
        GroupLayout(halves(group, share)) for group in dict.fromkeys(groups) for share in SHARES[: None if early else 1]
    ]
