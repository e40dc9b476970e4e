"""The oracle's three checks, which a run makes once a second."""

from __future__ import annotations

from collections.abc import Iterator

from simulations.peers.oracle.finding import Finding
from simulations.peers.oracle.history import RunHistory
from simulations.peers.oracle.promises import PromiseJudge
from simulations.peers.oracle.reloads import reloads
from simulations.peers.oracle.waits import WaitJudge


class Oracle:
    """The judge of one `run`."""

    def __init__(self, run: RunHistory) -> None:
        self.run = run
        self.waits = WaitJudge(run)
        self._promises = PromiseJudge(run)

    def findings(self) -> Iterator[Finding]:
        """Look at the run, and yield what is wrong now. A toy in which every site has the model is not judged."""
        run = self.run
        if run.mesh.world.weights is None:
            return
        run.look()
        yield from reloads(run)
        for watched in (watched for watched in run.jobs.values() if watched.has_served):
            yield from self.waits.findings(watched)
            yield from self._promises.findings(watched)
