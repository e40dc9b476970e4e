"""The network as membership sees it: the queue of outgoing messages, and the distances that sites have published."""

from __future__ import annotations

from collections.abc import Iterable

from mesh.gossip.distances import COORDINATES, LINKS, Distances, reaches
from mesh.gossip.post import MessageQueue
from mesh.gossip.protocol.codec import pack_message
from mesh.gossip.protocol.messages import Ack, Message
from mesh.gossip.state.store import StateStore


class SwimNetwork:
    """Implements `mesh.gossip.membership.interfaces.Network` with the parts of a `GossipCore`."""

    def __init__(self, post: MessageQueue, state: StateStore, distances: Distances) -> None:
        self._post = post
        self._state = state
        self._distances = distances

    def send(self, address: str, message: Message) -> None:
        """Queue a message. An ack gets our network coordinate, from which its receiver corrects its own."""
        if type(message) is Ack:
            message = Ack(message.seq, self._distances.where(), message.proof)
        self._post.queue(address, pack_message(message))

    def send_over_stream(self, address: str, site: str, messages: Iterable[Message]) -> bool:
        """Queue a stream request. Returns False if streams are unavailable or too many are in progress."""
        return self._post.ask(address, site, [pack_message(message) for message in messages])

    def reaches(self, helper: str, target: str) -> bool | None:
        """Look `target` up in the "links" entry that `helper` has published."""
        return reaches(self._state.value(helper, LINKS), target)

    def estimate_rtt_s(self, site: str) -> float | None:
        """Return the distance between our network coordinate and the one that `site` has published."""
        return self._distances.estimate_s(self._state.value(site, COORDINATES))
