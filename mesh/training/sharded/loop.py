"""The main loop of a worker that trains together with others of its site.

The peer sends each rank two `Prepare`s: the first has it listen, and the second has the addresses of the other ranks.
Further commands go to rank 0 only. When a rank fails, the peer ends them all (`mesh.training.daemon.ranks`).
"""

from __future__ import annotations

import random
import secrets
import zlib
from collections.abc import Callable
from typing import Final

import numpy as np
import torch

from mesh.common.codec import convert
from mesh.errors import DeadlineExceeded, RequestError, WorkerError
from mesh.protocol.worker import Event, FailureEvent, Prepare
from mesh.training.learning import program
from mesh.training.loop import TrainingLoop
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.sharded.learner import ShardedLearner
from mesh.training.sharded.part import RANK, RankSetup
from mesh.training.sharded.process_group import SiteProcessGroup
from mesh.training.sharded.ranks import SiteRanks, is_lost_rank
from mesh.worker.blame import describe
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.links import RingChannels
from transport.place import LOOPBACK

#: How long the ranks may take to open their channels. All of them listen by then.
CONNECT_S: Final = 30.0
_POLL_S: Final = 0.02


class RankLoop(TrainingLoop):
    """The main loop of one rank: at rank 0 that of a member, and elsewhere one that follows its orders."""

    def __init__(self, inbox: CommandQueue, emit: Callable[[Event], None]) -> None:
        super().__init__(inbox, emit)
        #: The channels to the other ranks, which outlast epochs.
        self._rank_links = RingChannels()
        self._group: SiteProcessGroup | None = None
        self._sharded: ShardedLearner | None = None
        self._setup: RankSetup
        self._command: Prepare

    def run(self) -> None:
        """Run the loop until the worker is shut down."""
        try:
            super().run()
        finally:
            if self._group is not None:
                self._group.close()

    def _prepare(self, command: Prepare) -> dict[str, object]:
        self._command, self._setup = command, convert(command.assignment[RANK], RankSetup)
        if not self._setup.neighbours:
            place = LOOPBACK if self._setup.one_machine else command.place
            return {"addresses": self._rank_links.listen(("tcp",), place)}
        if not self._setup.rank:
            return super()._prepare(command)
        self._part = TrainingAssignment.from_dict({**command.assignment, "epoch": command.epoch})
        self._load(self._part)
        return {"addresses": {}}

    def _connected(self) -> SiteRanks:
        """Open the channels to the other ranks. Raises TransportError or DeadlineExceeded."""
        links, deadline = self._rank_links, self._clock() + CONNECT_S
        links.open(self._setup.neighbours)
        while not links.opened():
            if self._clock() > deadline:
                raise DeadlineExceeded(f"no answer from {', '.join(links.missing)} within {CONNECT_S:g} s")
            links.wait(_POLL_S)
        return SiteRanks(self._setup.rank, links.shards)

    def _load(self, part: TrainingAssignment) -> None:
        if self._group is not None:
            raise WorkerError("these devices train something else already")
        if part.threads:
            torch.set_num_threads(part.threads)
        ranks, setup, progress = self._connected(), self._setup, self._progress_of(self._command)
        group = self._group = SiteProcessGroup(ranks, setup, part.device, self._command.place)
        seed = int.from_bytes(ranks.share(secrets.token_bytes(4)))
        # Rank 0 is first, because a program may download or write its data. A module is whole until it is sharded, so
        # where memory is tight the others take turns too.
        turns = ranks.size if setup.tight else 2
        for turn in range(turns):
            if turn == min(ranks.rank, turns - 1):
                self._learner = self._sharded = self._made(part, group, seed)
            ranks.collect(turn)
            progress(turn + 1, turns)
        assert self._sharded is not None
        self._sharded.compare()

    def _made(self, part: TrainingAssignment, group: SiteProcessGroup, seed: int) -> ShardedLearner:
        """Run the program and shard its module. Raises RequestError."""
        random.seed(seed)
        np.random.seed(seed)
        torch.manual_seed(zlib.crc32(part.training.encode()))  # as at a site with one device
        made = program.make(part)
        torch.seed()
        clip, tight = TrainingOptions.parse(part.options).clip, self._setup.tight
        try:
            return ShardedLearner(made, group, device=part.device, clip=clip, name=part.name, tight=tight, seed=seed)
        except RequestError:
            raise
        except Exception as error:
            raise RequestError(program.explained(error, part.name)) from None

    def _work(self) -> bool:
        if self._sharded is None or self._failed:
            return False
        try:
            if not self._setup.rank:
                return super()._work()
            self._sharded.follow()
        except Exception as error:
            self._fail(error)
        return True

    def _fail(self, error: Exception) -> None:
        """Report a failure of the program. Only rank 0 reports a lost rank, as the end of the site's worker."""
        if not is_lost_rank(error):
            super()._fail(error)
        elif not self._setup.rank:
            self._emit(FailureEvent(self.epoch, "", f"one of its devices was lost: {describe(error)}", fatal=True))
            self.ended = True
        self._failed = True

    def _save(self, *, last: bool = False) -> None:
        if not self._failed and not self._setup.rank:
            super()._save(last=last)
