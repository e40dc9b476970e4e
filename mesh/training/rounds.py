"""The round protocol, by which the members of a training synchronise the model within one epoch.

It does no I/O: messages and the time go in, messages come out. One round:

    all train ... DONE ──> leader ── CLOSE ──> all: finish your step ── DONE ──> leader
    leader ── SUM (who takes part) ──> all
    each ── PART (a slice of its update) ──> the member that averages this slice
    each ── LENGTHS, then MEAN (the mean of its slice) ──> all, who take the outer step and train on

So each member sends twice the model's size per round, and a round ends when the fastest member has done its steps. With
`streaming`, training continues after DONE, and the steps until the means arrive count for the next round. A straggler
that misses SUM is not waited for, but still receives the means. It catches up by applying them, and keeps its own
update for the next round. With `sparse`, each member answers SUM with UPDATE (its whole update) to all, and each takes
the mean itself.

Members come and go, so an epoch begins by comparing their states, and the newest wins. If a member has a different
state, all that hold the winning one write it to a file at once, and keep training:

    each holder ── KEPT (the file's hash) ──> each member that lacks it, which fetches it from the holders' stores

Meanwhile that member also receives all means, and so catches up. A round that a broken epoch left unfinished is
repeated with the contributions that remain.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple, Protocol

from mesh.common import codec
from mesh.training.checkpoint import CheckpointState
from mesh.training.messages import Broken, RoundMessageKind, Send, nonsense
from mesh.training.replica import ModelCopy, RoundWork
from mesh.training.sums import RoundSum
from transport.wire.frames import HEADER_BYTES
from transport.wire.seal import TAG_BYTES

#: How long the first member waits for the states of all others.
COMPARE_S: Final = 10.0
#: The min of the default straggler timeout.
LEAST_TIMEOUT_S: Final = 5.0
#: A member that waits this long without any message blames the one it waits for. Channels and gossip detect lost
#: members much earlier; this timeout is for one that is alive but makes no progress.
SILENT_S: Final = 600.0
#: The max number of rounds whose messages are buffered. A straggler has to apply them all.
MOST_ROUNDS: Final = 1024


class RoundCompletion(NamedTuple):
    """The DONE message, by which a site reports that it has finished its local steps of a training round."""

    round: int
    position: int
    sent_bytes: int
    work: RoundWork


class RoundStores(Protocol):
    """The interface for sharing a training's state through the sites' weight stores: see `mesh.training.joining`."""

    @property
    def writing(self) -> bool:
        """Whether the training state is being written for joining sites. The model must not change meanwhile."""
        ...

    def keep(self, state: CheckpointState) -> Future[bytes]:
        """Write the training state to the weight store, for joining sites to fetch.

        The returned future gives the state's root hash, or raises OSError.
        """
        ...

    def drop(self) -> None:
        """Delete the training state that was written for joining sites, once none needs it any more."""
        ...

    def fetch(self, root: bytes, sites: Sequence[str]) -> None:
        """Start fetching the training state with this root hash from `sites`, nearest first.

        Call `RoundProtocol.joined` when done.
        """
        ...

    def fail(self, why: str) -> None:
        """Report that no other site can provide the training state that this site needs to join."""
        ...


class RoundProtocol:
    """The state machine by which one site (a member) synchronises its model with the others in each training round.

    It lasts for one epoch. Call `take` for each message, `turn` periodically, `contributed` after a round's steps, and
    `joined` once the replica has adopted a fetched state. `near` are the other members, nearest first. The leader calls
    `report` after each round.
    """

    def __init__(
        self,
        replica: ModelCopy,
        near: Sequence[str],
        send: Send,
        report: Callable[[dict[str, Any]], None],
        now: float,
        *,
        stores: RoundStores,
    ) -> None:
        self.me = replica.site
        self.members = sorted([self.me, *near])
        #: Whether this member has the common state.
        self.agreed = False
        self.sent_bytes = 0
        self._replica = replica
        self._near = tuple(near)
        self._send = send
        self._report = report
        self._stores = stores
        #: Whether a training step is in progress. Whatever reads or changes the model waits until it is over.
        self.learning = False
        self._own: deque[tuple[RoundMessageKind, Sequence[Any], bytes]] = deque()
        self._sums: dict[int, RoundSum] = {}
        self._closed = -1
        self._last_message_at = now
        #: The epoch's initial state as (round, lineage), the members that still lack it, and the future of its root
        #: hash.
        self._begun: tuple[int, bytes] | None = None
        self._lacking: set[str] = set()
        self._kept: Future[bytes] | None = None
        # As a member that lacks the state: its holders, and their KEPT messages
        self._holders: list[str] = []
        self._offers: dict[str, tuple[bytes, str]] = {}
        self._fetching = False
        # As the first member
        self._began = now
        self._stand: dict[str, tuple[int, bytes]] = {}
        self._go: list[Any] = []
        # As the leader
        self._leader = ""
        self._open = 0
        self._opened = self._summed_at = now
        self._deadline = math.inf
        self._present: set[str] = set()
        self._done: dict[str, RoundCompletion] = {}
        self._account: dict[str, Any] = {}
        self._send_to(self.members[0], RoundMessageKind.STAND, [replica.round, replica.lineage])
        self.turn(now)

    # -- for the learner

    @property
    def learns(self) -> bool:
        """Whether the local model should take training steps now."""
        replica = self._replica
        return self.agreed and not replica.finished and (replica.contribution is None or replica.streams)

    @property
    def due(self) -> bool:
        """Whether this site should send its model update now: its steps are done, or the leader closed the round."""
        replica = self._replica
        if not self.agreed or replica.finished or replica.contribution is not None or not replica.work.steps:
            return False
        wanted = 1 if replica.is_parallel else replica.options.steps
        return replica.work.steps >= wanted or self._closed >= replica.round

    def contributed(self, now: float) -> None:
        """Notify the leader that this member's update for the round is ready."""
        self._send_done()
        self.turn(now)

    def joined(self, now: float) -> None:
        """Announce that this site has loaded the training state fetched from others, and apply the rounds it missed.

        Raises Broken if a site is silent or violates the protocol.
        """
        replica = self._replica
        self.agreed, self._fetching = True, False
        self._sums = {number: found for number, found in self._sums.items() if number >= replica.round}
        self._broadcast(RoundMessageKind.STAND, [replica.round, replica.lineage])
        self.turn(now)

    def _send_done(self) -> None:
        replica, sent_bytes = self._replica, self.sent_bytes
        self.sent_bytes = 0
        self._send_to(
            self._leader, RoundMessageKind.DONE, [replica.round, replica.position, sent_bytes, *replica.offered]
        )

    # -- messages

    def take(self, sender: str, kind: int, head: Any, payload: bytes, now: float) -> None:
        """Handle a message from another training site. Raises Broken if a site is silent or violates the protocol."""
        self._last_message_at = now
        self._read(sender, kind, head, payload, now)
        self.turn(now)

    def turn(self, now: float) -> None:
        """Advance the training round as far as the received messages and the timeouts allow.

        Raises Broken if a site is silent or violates the protocol.
        """
        while True:
            while self._own:
                self._read(self.me, *self._own.popleft(), now)
            self._compare(now)
            self._lead(now)
            self._advance(now)
            self._send_kept()
            self._fetch()
            if not self._own:
                break
        rests = self._replica.finished or self._fetching
        if rests or (self.learns and self._replica.contribution is None):
            self._last_message_at = now
        elif now > self._last_message_at + SILENT_S:
            raise Broken(self._awaited(), f"has said nothing for {SILENT_S:.0f} s")

    def _awaited(self) -> str:
        """Return the name of the site whose message this site is waiting for, to blame it on a timeout."""
        found = self._sums.get(self._replica.round)
        if not self.agreed or found is None or not found.tokens:
            return next(iter(self._holders), self._leader or self.members[0])
        return found.awaited(sparse=self._replica.sparse is not None) or self._leader

    def _send_to(self, to: str, kind: RoundMessageKind, head: Sequence[Any], payload: bytes = b"") -> None:
        if to == self.me:
            self._own.append((kind, head, payload))
        else:
            self.sent_bytes += message_bytes(kind, head, len(payload))
            self._send(to, kind, head, payload)

    def _broadcast(self, kind: RoundMessageKind, head: Sequence[Any], payload: bytes = b"") -> None:
        for member in self.members:
            self._send_to(member, kind, head, payload)

    def _read(self, sender: str, kind: int, head: Any, payload: bytes, now: float) -> None:
        try:
            match kind, head:
                case RoundMessageKind.STAND, [int(number), bytes(lineage), *_]:
                    self._stands(sender, number, lineage)
                case RoundMessageKind.GO, [int(number), bytes(lineage), list(holders), *_] if sender == self.members[0]:
                    self._goes(number, lineage, [self._member(name) for name in holders], now)
                case RoundMessageKind.KEPT, [bytes(root), str(why), *_]:
                    self._offers[sender] = (root, why)
                case RoundMessageKind.DONE, [
                    int(number),
                    int(position),
                    int(sent),
                    int(steps),
                    int(tokens),
                    loss,
                    seconds,
                    *_,
                ]:
                    if min(position, sent, steps) < 0 or tokens <= 0:
                        raise ValueError("a number that is negative")
                    work = RoundWork(steps, tokens, float(loss), float(seconds))
                    self._done[sender] = RoundCompletion(number, position, sent, work)
                    self._present.add(sender)
                case RoundMessageKind.CLOSE, [int(number), *_] if self._leader in ("", sender):
                    self._closed = max(self._closed, number)
                case RoundMessageKind.SUM, [int(number), list(rows), *_] if self._leader in ("", sender) and rows:
                    found = self._sum(number)
                    found.tokens = {self._member(name): max(1, int(tokens)) for name, tokens, *_ in sorted(rows)}
                    found.positions = {name: int(position) for name, _, position, *_ in rows}
                    found.sent_bytes = sum(int(sent) for _, _, _, sent, *_ in rows)
                case RoundMessageKind.PART, [int(number), *_]:
                    self._sum(number).parts[sender] = payload
                case RoundMessageKind.LENGTHS, [int(number), list(lengths), *_]:
                    self._sum(number).lengths[sender] = [float(each) for each in lengths]
                case RoundMessageKind.MEAN, [int(number), list(outside), *_]:
                    self._sum(number).means[sender] = ([int(each) for each in outside], payload)
                case RoundMessageKind.UPDATE, [int(number), *_]:
                    self._sum(number).updates[sender] = payload
                case _:
                    raise ValueError(f"a message of kind {kind} that does not belong here")
        except (ValueError, TypeError, KeyError, OverflowError) as error:
            raise nonsense(sender, error) from None

    def _member(self, name: Any) -> str:
        if name not in self.members:
            raise ValueError(f"{name!r:.80} is no member")
        return str(name)

    def _sum(self, number: int) -> RoundSum:
        """Return a round's averaging state, creating it if needed. A finished round gets a throwaway one."""
        if self.agreed and number < self._replica.round:
            return RoundSum()
        if len(self._sums) >= MOST_ROUNDS:
            raise ValueError(f"messages of {MOST_ROUNDS} rounds at a time")
        return self._sums.setdefault(number, RoundSum())

    # -- the beginning of an epoch

    def _stands(self, sender: str, number: int, lineage: bytes) -> None:
        self._stand[sender] = (number, lineage)
        if self._begun == (number, lineage):
            self._present.add(sender)
            self._has_joined(sender)
        if self._go and self.me == self.members[0]:
            self._send_to(sender, RoundMessageKind.GO, self._go)

    def _compare(self, now: float) -> None:
        """Choose the newest of the sites' training states as the one to continue from, and announce it.

        Only the first site by name does this, once all have reported their state or `COMPARE_S` has passed.
        """
        if self._go or self.me != self.members[0]:
            return
        if len(self._stand) < len(self.members) and now < self._began + COMPARE_S:
            return
        many = Counter(self._stand.values())
        best = max(many, key=lambda state: (state[0], many[state], state[1]))
        self._go = [*best, [name for name in self.members if self._stand.get(name) == best]]
        for member in self._stand:
            self._send_to(member, RoundMessageKind.GO, self._go)

    def _goes(self, number: int, lineage: bytes, holders: list[str], now: float) -> None:
        if self.agreed:
            return
        self._leader, self._open, self._opened = holders[0], number, now
        self._present = set(self.members)  # a member without the state may get it within the first round
        self._begun, replica = (number, lineage), self._replica
        if (replica.round, replica.lineage) != self._begun:
            self._holders = [name for name in self._near if name in holders]
            return
        self._lacking = {name for name in self.members if name not in holders and self._stand.get(name) != self._begun}
        if self._lacking and self.me in holders:
            self._kept = self._stores.keep(replica.common())
        else:
            self._stores.drop()
        self.agreed = True
        if replica.contribution is not None:
            self._send_done()

    def _send_kept(self) -> None:
        """Once the training state is written, send its root hash or the write error to the sites that lack the
        state.
        """
        if self._kept is None or not self._kept.done():
            return
        error = self._kept.exception()
        head = [b"", f"{self.me}: {error}"] if error else [self._kept.result(), ""]
        self._kept = None
        for member in sorted(self._lacking):
            self._send_to(member, RoundMessageKind.KEPT, head)

    def _fetch(self) -> None:
        """Start fetching the training state that this site lacks, once a site that has it has sent its root hash."""
        offers = [self._offers[holder] for holder in self._holders if holder in self._offers]
        if self.agreed or self._fetching or not offers:
            return
        root = next((root for root, _ in offers if root), b"")
        self._fetching = bool(root) or len(offers) == len(self._holders)
        if root:
            self._stores.fetch(root, self._holders)
        elif self._fetching:
            self._stores.fail(offers[0][1])

    def _has_joined(self, member: str) -> None:
        if member in self._lacking:
            self._lacking.remove(member)
            if not self._lacking:
                self._stores.drop()

    # -- as the leader

    def _lead(self, now: float) -> None:
        """End the training round, if this site is its leader.

        Sends CLOSE (stop training) once one site has done its steps, and SUM (average the updates) once all have or the
        straggler timeout passes.
        """
        if self._leader != self.me or self._open >= self._replica.rounds:
            return
        done = {name: self._done[name] for name in self.members if name in self._done}
        done = {name: each for name, each in done.items() if each.round == self._open}
        if not done:
            return
        if self._deadline == math.inf:
            usual_s = max(LEAST_TIMEOUT_S, (now - self._opened) / 2)
            self._deadline = now + (self._replica.options.straggler_timeout_s or usual_s)
            self._broadcast(RoundMessageKind.CLOSE, [self._open])
        if not self._present <= done.keys() and now < self._deadline:
            return
        rows = [[name, each.work.tokens, each.position, each.sent_bytes] for name, each in done.items()]
        self._broadcast(RoundMessageKind.SUM, [self._open, rows])
        self._account = _account(self._open, done, sorted(set(self.members) - done.keys()), now - self._opened)
        self._present = set(done)
        self._open += 1
        self._opened = self._summed_at = now
        self._deadline = math.inf

    # -- sums

    def _advance(self, now: float) -> None:
        """Apply the averaged update of each training round that is complete: several if this site fell behind."""
        replica = self._replica
        while self.agreed and (found := self._sums.get(replica.round)) is not None and found.tokens:
            known = found.add_up(replica, self._leader, self._send_to, self._broadcast)
            if not known or self.learning or self._stores.writing:
                return
            number = replica.round
            blamed = found.end(replica)
            del self._sums[number]
            if self._leader == self.me:
                self._report_round(number, blamed, now)

    def _report_round(self, number: int, blamed: dict[str, str], now: float) -> None:
        if self._account.get("round") == number + 1:
            totals = {"all_tokens": self._replica.tokens, "all_sent_bytes": self._replica.sent_bytes}
            exchange_s, seconds = now - self._summed_at, self._account["seconds"]
            if not self._replica.streams:  # training paused during the exchange
                self._opened, seconds = now, seconds + exchange_s
            times = {"seconds": round(seconds, 4), "exchange_s": round(exchange_s, 4)}
            self._report({**self._account, **totals, **times, "blamed": blamed})


def message_bytes(kind: RoundMessageKind, head: Sequence[Any], payload_bytes: int) -> int:
    """Return the bytes that a message takes on a channel, with its head and one frame's header and tag."""
    return HEADER_BYTES + TAG_BYTES + len(codec.encode([kind, head, payload_bytes])) + payload_bytes


def _account(number: int, done: Mapping[str, RoundCompletion], late: list[str], seconds: float) -> dict[str, Any]:
    """Build a training round's progress report, with rounds counted from 1. `seconds` is how long the sites took."""
    tokens = sum(each.work.tokens for each in done.values())
    return {
        "round": number + 1,
        "loss": sum(each.work.loss for each in done.values()) / tokens,
        "tokens": tokens,
        "seconds": seconds,
        "sites": {name: {"steps": each.work.steps, "tokens": each.work.tokens} for name, each in done.items()},
        "late": late,
    }
