"""Rings of real step loops with a prefiller, on a clock that only the test advances."""

from dataclasses import astuple
from itertools import pairwise

import numpy as np

from mesh.protocol.worker import Connect, Neighbour
from mesh.worker.loading import load_stage
from tests.support.worker import ring_fakes
from tests.support.worker.disk_rings import ask
from tests.support.worker.recurrent_fakes import total
from topology.cost.prefiller import PrefillTimes

#: A prefiller that halves the time of a prompt.
HALVING = PrefillTimes(prefiller_s=0.01, link_s=0.0, ring_s=0.01, alone_s=0.02)


class RealSeat(ring_fakes.Seat):
    def _load(self, a, former, progress):
        return load_stage(a, former, progress)


class HelpedRing:
    """A ring of the model in `whole`, with a stage between each two `cuts`. It records its logits."""

    def __init__(self, whole, cuts):
        self.whole, self.logits, self.prefiller = whole, {}, None
        self.cast = ring_fakes.Cast([1] * (len(cuts) - 1))
        self.cast.seats = [self._seat(stage, len(cuts) - 1, *span) for stage, span in enumerate(pairwise(cuts))]
        self.cast.connect()

    def _seat(self, stage, stages, start, end, **changes):
        vocabulary = self.whole.shard.vocabulary if stage + 1 == stages else (0, 0)
        a = self.whole.changed(stage=stage, stages=stages, start=start, end=end, vocabulary=vocabulary, **changes)
        return RealSeat(a, sample=self._sample)

    def _sample(self, logits, params, index=0, history=None):
        self.logits[index] = logits.copy()
        return 3 + index

    def add_prefiller(self, end, times=HALVING, **changes):
        """Connect a prefiller of the layers up to `end`, and let the ring check it."""
        cast, seat = self.cast, self._seat(0, 2, 0, end, prefill_times=astuple(times), **changes)
        seat.name, self.prefiller = "prefiller", seat
        cast.standbys.append(seat)
        address, key = cast.prepare([seat])[seat.name], bytes(32)
        ends = [
            (cast.first, Neighbour("prefiller", 0, seat.name, seat.backend, address, key, b"prefiller")),
            (seat, Neighbour("previous", 0, cast.first.name, seat.backend, b"", key, b"prefiller")),
        ]
        for each, command in [(each, each.tell(Connect, cast.epoch, (other,), 5.0)) for each, other in ends]:
            cast.told(each, command).check()
        cast.settle()
        return seat

    def ask(self, prompt, **options):
        """The logits of three tokens, and how many tokens of the prompt were cached and prefilled."""
        request = f"r{self.cast.first.ids}"
        cached = ask(self.cast, prompt, 3, request=request, **options)[1]
        return np.array([self.logits[index] for index in range(3)]), cached, total(self.cast, "prefilled", request)

    def close(self):
        for seat in (*self.cast.seats, *filter(None, [self.prefiller])):
            seat.loop.links.close()
            if seat.loop._model is not None:  # or a failed load would hide behind this line's error
                seat.loop._model.close()
