"""A ring of real step loops that loses stages and resumes from what the others hold."""

from __future__ import annotations

from dataclasses import replace

from tests.support.worker.ring_fakes import Cast, expected

PROMPT = [5, 17, 3, 60, 2] * 20


class Ring:
    """A cast, and what its owner knows of each request: `wanted` tokens after `prompts`, of which some are there."""

    def __init__(self, sizes, prompts, wanted, layers=1, tells_held=False) -> None:
        self.cast = Cast(sizes)
        for seat in self.cast.seats:
            seat.a = replace(seat.a, start=seat.a.start * layers, end=seat.a.end * layers, tells_held=tells_held)
        self.cast.connect()
        self.prompts, self.wanted = prompts, wanted
        self.tokens: dict[str, list[int]] = {name: [] for name in prompts}
        self.start()

    def start(self, gone: str = "") -> None:
        for name, prompt in self.prompts.items():
            if len(self.tokens[name]) < self.wanted and name != gone:
                self.cast.start(prompt, self.wanted, request=name, done=self.tokens[name]).check()

    def tick(self, turns: int) -> None:
        for _ in range(turns):
            for seat in self.cast.seats:
                seat.loop.tick()
        self.hear()

    def hear(self) -> None:
        for name, known in self.tokens.items():
            known += [event.token for event in self.cast.last.tokens(name) if event.index >= len(known)]

    def recover(self, lost, gone: str = "", known=None, epoch=None) -> None:
        """Without the lost stages' workers. What the others hold is kept. The client of the request `gone` leaves."""
        for stage in lost:
            self.cast.lose(stage)
        for seat in self.cast.seats:
            seat.events.clear()
            if seat.model is not None:
                seat.model.chunks.clear()
        self.cast.epoch = epoch or (self.cast.epoch[0] + 1, "owner")
        self.resumed = self.cast.connect({n: [*self.prompts[n], *tokens] for n, tokens in self.tokens.items()}, known)
        self.start(gone)

    def finish(self) -> None:
        self.cast.until(lambda: self.hear() or all(len(each) >= self.wanted for each in self.tokens.values()))
        assert self.tokens == {name: expected(prompt, self.wanted) for name, prompt in self.prompts.items()}
        self.cast.settle()
        assert not any(self.cast.left())
        self.cast.close()
