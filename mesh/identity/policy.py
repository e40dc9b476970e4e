"""The cluster's policy: the authority's signed statement of whether members may use each other's models.

It is apart from the cluster document, whose layout never grows. Every site keeps the newest policy that it has seen and
publishes it in gossip, so it spreads while the authority is down. A cluster without one is closed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from mesh.common.codec import encode
from mesh.identity.certificate import Anchor
from mesh.identity.keys import PrivateKey, sign
from mesh.identity.layouts import Moment, Signed, unpack, unpack_signed

#: The name of its file in `identity`, and the key of its gossip entry.
POLICY: Final = "policy"
MAX_POLICY_BYTES: Final = 128
_CONTEXT, _WHAT = "cluster policy 1", "cluster policy"


@dataclass(frozen=True)
class Policy:
    """One version of the policy. The default is that of a cluster whose authority never signed one."""

    #: When the signer took the authority over, and when it signed, in Unix time. The greatest wins.
    order: tuple[int, int] = (0, 0)
    is_open: bool = False
    signed: bytes = b""

    def following(self, key: PrivateKey, issuer_since_s: int, now: float, *, is_open: bool) -> bytes:
        """Sign the policy that replaces this one, even if the clock was set back meanwhile."""
        body = encode([issuer_since_s, max(int(now), self.order[1] + 1), int(is_open)])
        return encode(Signed(body, sign(key, _CONTEXT, body)))

    @classmethod
    def check(cls, data: bytes, anchor: Anchor) -> Policy:
        """Parse a policy and check the authority's signature. Raises Damaged."""
        body, _ = unpack_signed(data, anchor, _CONTEXT, _WHAT, MAX_POLICY_BYTES)
        issuer_since_s, issued_s, is_open = unpack(body, tuple[Moment, Moment, int], _WHAT, MAX_POLICY_BYTES)
        return cls((issuer_since_s, issued_s), is_open == 1, data)
