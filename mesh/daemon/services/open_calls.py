"""The calls in progress by caller, so that they end when the caller's key or token is revoked.

A call is authenticated at its beginning and may then run for hours: events of workers, a generation, loading a shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import trio

from mesh.common.fair_limiter import working_for
from mesh.daemon.trust.guard import Caller
from mesh.errors import IdentityError


class OpenCalls:
    """Tracks the calls in progress by credential, so that a revocation cancels them. Use it in the trio loop only."""

    def __init__(self) -> None:
        self._proofs: dict[trio.CancelScope, frozenset[bytes]] = {}
        self._out: set[bytes] = set()
        #: How many of the calls are users' and not peers', and what to call when one of those begins.
        self.of_users = 0
        self.on_user: Callable[[], None] = lambda: None

    @contextmanager
    def held(self, caller: Caller | None) -> Iterator[None]:
        """Run the block as a call of `caller`. Cancels it and raises IdentityError if `end` revokes the caller."""
        if caller is None:
            yield
            return
        proofs = frozenset((caller.id, *caller.lineage))
        before = working_for.set(f"{caller.kind} {caller.name}")
        with trio.CancelScope() as scope:
            self._proofs[scope] = proofs
            if not proofs.isdisjoint(self._out):  # revoked while the request arrived
                scope.cancel()
            if is_user := caller.kind != "peer":
                self.on_user()
            self.of_users += is_user
            try:
                yield
            finally:
                self.of_users -= is_user
                del self._proofs[scope]
                working_for.reset(before)
        if scope.cancelled_caught:
            raise IdentityError(f"the key or token of {caller.name} was revoked")

    def end(self, proofs: Collection[bytes]) -> None:
        """Cancel the calls in progress that use these revoked site keys (by fingerprint) or access tokens (by id)."""
        self._out.update(proofs)
        for scope, shown in list(self._proofs.items()):
            if not shown.isdisjoint(proofs):
                scope.cancel()
