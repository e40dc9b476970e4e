"""Tells whether a submission has the weights of a revision, whose files may be at another site."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.daemon.jobs.revisions import Specification
from mesh.errors import MeshError
from mesh.names.rules import is_same_model
from mesh.weights.locate import shown


async def root_of(view: ClusterView, model: str, content: str) -> str:
    """The root hash of an inspected model, in hex, for which its files may be read. Empty if they have changed."""
    with suppress(MeshError):
        return WeightsOffer.read(await view.offer(model, content, unheard)).root.hex()
    return ""


async def has_weights_of(
    other: Specification,
    model: str,
    info: ModelInfo,
    view: ClusterView,
    *,
    site: str,
    other_root: Callable[[], Awaitable[str]] | None = None,
) -> bool:
    """Whether a resolved model, inspected at `site`, has a specification's weights. `other_root()` hashes those.

    Samples do not prove that, because a fine-tune may differ in one tensor. So copies are hashed.
    """
    weights = other.weights
    if info.contents == weights.contents:
        return True
    if len(info.contents) > 1 or len(weights.contents) > 1:
        return False  # only the site that has opened an adapter knows it again
    if info.fingerprint.local and weights.site == site and info.fingerprint == weights.fingerprint:
        return True
    samples = {info.fingerprint.sampled, weights.fingerprint.sampled}
    if info.outline or (info.is_at_hub and "" in samples):
        return is_same_model(shown(model), shown(other.model))
    if len(samples - {""}) > 1:
        return False
    root = weights.root or (await other_root() if other_root else "")
    return bool(root) and root == await root_of(view, model, info.content)
