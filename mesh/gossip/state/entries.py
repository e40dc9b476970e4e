"""The key-value entries of all sites: stores them, pushes new ones, and runs anti-entropy.

Combines `store` (the data), `spread` (pushing new values), `fingerprint` and `reconcile` (finding missed ones).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from mesh.gossip.post import MessageQueue
from mesh.gossip.protocol.codec import pack_message
from mesh.gossip.protocol.fingerprint import Fingerprints, mark, name_hash
from mesh.gossip.protocol.members import ALIVE, SUSPECT, Claim
from mesh.gossip.protocol.messages import Buckets, Digest, EntryPage, Message, Sender, Summary, Want
from mesh.gossip.protocol.proof import CLUSTER, IDENTITY, Proofs, Statement
from mesh.gossip.protocol.sealing import Forged
from mesh.gossip.state.reconcile import Budget, Reconciler
from mesh.gossip.state.spread import Spread
from mesh.gossip.state.store import PageOutcome, StateEntry, StateStore
from mesh.gossip.state.values import unpack_value

#: Anti-entropy responses larger than this go over a stream, if streams are available.
STREAM_FROM_BYTES = 16 * 1024
#: The maximum number of unknown sites whose keys are being requested, and the time before a request is repeated.
MAX_STRANGERS = 1024
STRANGER_S = 1.0


class Members(Protocol):
    """What the key-value state needs from membership. `Swim` implements it."""

    def claim(self, site: str) -> Claim | None:
        """Return the claim that we hold about `site`, which may be this site; None if it is unknown."""

    def is_live(self, site: str) -> bool:
        """Whether another site is a live member."""

    def count_live(self) -> int:
        """Return the number of other live members."""

    def restarted(self, site: str) -> None:
        """Note that the entries of `site` come from a new process."""


class Entries:
    """The replicated key-value state of all sites, with its dissemination and anti-entropy."""

    def __init__(
        self,
        state: StateStore,
        post: MessageQueue,
        proofs: Proofs,
        members: Members,
        counters: Counter[str],
        *,
        emit: Callable[[str, str, str], None],
        fanout: int,
        gap_s: float,
    ) -> None:
        """Start with no entries. `emit(kind, site, key)` reports an event.

        `gap_s` is the interval between anti-entropy exchanges in a small mesh.
        """
        self._site = state.site
        self._post = post
        self._proofs = proofs
        self._members = members
        self._counters = counters
        self._emit = emit
        self.state = state
        self.changes = 0
        self.spread = Spread(fanout, state.pages)
        self._prints = Fingerprints()
        self._dirty: dict[str, None] = {state.site: None}
        self._reconciler = Reconciler(self._prints, state, claim=members.claim, gap_s=gap_s)
        self._budget = Budget()
        self._strangers: dict[str, float] = {}
        self._early: dict[str, tuple[Sender, EntryPage]] = {}
        #: When a site was found to have restarted, and what it had published before.
        self._former: dict[str, tuple[float, Mapping[str, StateEntry]]] = {}

    # ---------------------------------------------------------------- publishing

    def publish(self, key: str, value: dict[str, Any], *, urgent: bool) -> bool:
        """Set one of this site's gossip entries. Returns False if unchanged. Raises ValueError if out of bounds."""
        update = self.state.publish(key, value)
        if update:
            self.spread.publish(self._site, key, self._members.count_live(), urgent=urgent)
        return update

    def publish_cluster(self, key: str, value: dict[str, Any], version: int, proof: bytes) -> bool:
        """Store an entry signed by the certificate authority. Raises ValueError if out of bounds or wrongly signed."""
        update = self.state.publish_cluster(key, value, version, proof)
        if update:
            self._emit("updated", CLUSTER, key)
            self.spread.publish(CLUSTER, key, self._members.count_live(), urgent=True)
        return update

    def former(self, key: str, since_s: float) -> dict[str, dict[str, Any]]:
        """Return the last value under `key` before the restart, for each site that restarted since `since_s`."""
        found = {site: entries.get(key) for site, (at_s, entries) in self._former.items() if at_s >= since_s}
        return {site: unpack_value(entry.data) for site, entry in found.items() if entry is not None}

    def forget(self, site: str) -> None:
        """Drop the entries and pending pushes of a removed site."""
        self.state.forget(site)
        self._former.pop(site, None)
        self.spread.forget(site)
        self._reconciler.forget(site)

    # ---------------------------------------------------------------- pages

    def take(self, sender: Sender, page: EntryPage, now: float) -> None:
        """Handle a received fragment of a gossip entry. If it completes a new value, emit "updated" and forward it."""
        owner = page.owner
        if owner not in (self._site, CLUSTER):
            if not self._introduces(page):
                return
            if not self._members.is_live(owner):
                if page.key == IDENTITY and page.parts == 1:
                    self._keep_early(sender, page)
                return
        before = self.state.owner(owner)
        outcome = self.state.take(page, now, sender.site)
        if outcome is PageOutcome.NEWS:
            if 0 < before.generation < page.generation:
                self._former[owner] = (now, before.entries)
                self._members.restarted(owner)
                self._emit("restarted", owner, "")
            self._emit("updated", owner, page.key)
            self.spread.forward(page, sender.site)
            if not page.hops:
                self.learnt()
        elif outcome is PageOutcome.DEFENDED:
            for key in self.state.keys(self._site):
                self.spread.publish(self._site, key, self._members.count_live(), urgent=True)
        elif outcome not in (PageOutcome.WAITING, PageOutcome.KNOWN):
            self._counters[outcome.value] += 1

    def introduce(self, site: str, source: str, now: float) -> None:
        """Request a site's public key, membership record and entries, after an update about it could not be verified.

        The request goes to the peer that sent the update.
        """
        if now >= self._strangers.get(site, float("-inf")) + STRANGER_S:
            if len(self._strangers) >= MAX_STRANGERS:
                self._strangers.clear()
            self._strangers[site] = now
            self._answer(source, [Want(name_hash(site))], now)

    def welcome(self, site: str, now: float) -> None:
        """Process a new member's identity entry (its certificate), if that arrived before the site became a member."""
        early = self._early.pop(site, None)
        if early is not None:
            self.take(*early, now)

    def _introduces(self, page: EntryPage) -> bool:
        """Verify a changed identity entry, and so learn the site's key. Returns False if the entry is forged.

        This comes before versions are compared, because a new key starts its own sequence of versions.
        """
        if page.key != IDENTITY or page.parts != 1:
            return True
        held = self.state.owner(page.owner).entries.get(IDENTITY)
        if held is not None and held.data == page.data:
            return True
        statement = Statement(page.owner, page.generation, page.key, page.version, page.data)
        if self._proofs.entry_holds(statement, page.proof):
            return True
        self._counters[Forged.counter] += 1
        return False

    def _keep_early(self, sender: Sender, page: EntryPage) -> None:
        """Buffer the identity entry (certificate) of a site that is not a member yet, until it becomes one."""
        if len(self._early) >= MAX_STRANGERS:
            self._early.clear()
        self._early[page.owner] = (sender, page)

    # ---------------------------------------------------------------- anti-entropy

    def print(self) -> bytes:
        """Return the fingerprint: a hash of all state that live members should agree on, without transient
        suspicions.
        """
        self._mark()
        return self._prints.whole()

    def touched(self, site: str) -> None:
        """Invalidate a site's fingerprint after its incarnation, state or entry versions changed."""
        self.changes += 1
        self._dirty[site] = None

    def learnt(self) -> None:
        """Record that anti-entropy delivered something new, which may bring the next exchange forward."""
        self._reconciler.learnt()

    def reconcile(self, sender: Sender, source: str, now: float) -> bool:
        """Start anti-entropy with a peer whose fingerprint differs, unless it is too early. Returns whether it
        started.
        """
        opening = self._reconciler.open_exchange(sender.site, sender.fingerprint, now)
        self._answer(source, opening, now)
        return bool(opening)

    def on_buckets(self, source: str, message: Buckets, now: float) -> None:
        """Reply to a peer's bucket hashes with summaries of the buckets that differ."""
        self._mark()
        self._answer(source, self._reconciler.on_buckets(message), now)

    def on_summary(self, source: str, message: Summary, now: float) -> None:
        """Reply to a peer's summary with the digests, requests and entries that resolve the differences."""
        self._mark()
        self._answer(source, self._reconciler.on_summary(message), now)

    def on_want(self, source: str, message: Want, now: float) -> None:
        """Send a peer the membership records and entries of the sites that it requested."""
        self._mark()
        self._answer(source, self._reconciler.on_want(message), now)

    def on_digest(self, source: str, message: Digest, now: float) -> None:
        """Send a peer the entries of which we have newer versions than its digest lists."""
        self._answer(source, self._reconciler.on_digest(message), now)

    def _mark(self) -> None:
        """Recompute the marks (state hashes) of the sites that changed since the last call."""
        if not self._dirty:
            return
        dirty, self._dirty = self._dirty, {}
        for site in dirty:
            owner, claim = self.state.owner(site), self._members.claim(site)
            if site == CLUSTER:
                self._prints.set(site, mark(site, 1, owner.generation, owner.versions()))
            elif claim is None:
                self._prints.drop(site)
            elif claim.state in (ALIVE, SUSPECT) or site == self._site:
                self._prints.set(site, mark(site, claim.incarnation, owner.generation, owner.versions()))
            else:
                self._prints.set(site, None)

    def _answer(self, address: str, messages: list[Message], now: float) -> None:
        """Send anti-entropy messages to `address`: over a stream if they are long, else as rate-limited datagrams."""
        packed = [pack_message(message) for message in messages]
        if self._post.serving:
            self._post.queue(address, *packed)
            return
        if sum(map(len, packed)) > STREAM_FROM_BYTES and self._post.ask(address, self._post.site(address), packed):
            return
        for message in packed:
            if not self._budget.take(len(message), now):
                self._counters["throttled"] += 1
                break
            self._post.queue(address, message)
