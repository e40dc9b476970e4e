"""Runs cases on shared peers, and gives each its verdict."""

import contextlib
import re
import tempfile
import traceback
from pathlib import Path
from typing import NamedTuple

from tests.support.combinations.cluster import Cluster
from tests.support.combinations.files import files_of
from tests.support.combinations.oracle import TIE, deviation, oracle_peer, whole_model
from tests.support.combinations.trial import Refused, Trial


class Verdict(NamedTuple):
    """`outcome` is "right", "refused" or "failed". `values` are the (axis, name) that took effect in a right case."""

    outcome: str
    why: str
    values: tuple = ()
    #: After a failure, its traceback and what the peers logged during the case.
    log: str = ""


def _layout(plan):
    return " | ".join("+".join(shard.key for shard in stage.shards) for stage in plan.stages)


class Runner(contextlib.ExitStack):
    """A context manager with the cluster and the oracle. The cluster is replaced after a failure."""

    def __init__(self, *, gpu):
        super().__init__()
        self._gpu = gpu

    def __enter__(self):
        super().__enter__()
        self._models = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="isthmus-"))) / "models"
        self._models.mkdir()
        self._oracle = self.enter_context(oracle_peer())
        self._peers, self._cluster = self.enter_context(contextlib.ExitStack()), None
        return self

    def run(self, case):
        if self._cluster is None:
            self._cluster = self._peers.enter_context(Cluster(self._models, gpu=self._gpu))
            self._cluster.settle()
            self._cluster.mark_trusted()
        cluster = self._cluster
        starts = {site: len(cluster.log(site)) for site in cluster.sites}

        def logs():
            return "".join(f"\n--- {site}\n{cluster.log(site)[start:]}" for site, start in starts.items())

        try:
            verdict = self._judge(case)
            cluster.settle()
            assert "Traceback" not in logs(), "a peer logged a traceback"
            assert "no token and no step" not in logs(), "the ring stalled until its owner deployed it again"
        except Exception as error:  # whatever it is, the case has failed and the search goes on
            verdict = Verdict("failed", f"{type(error).__name__}: {error}", log=traceback.format_exc() + logs())
            self._peers.close()
            self._cluster = None
        return verdict

    def _judge(self, case):
        files = files_of(case, self._models)
        trial = Trial(case, self._cluster, files)
        try:
            trial.run()
        except Refused as refusal:
            if any(re.search(reason, str(refusal)) for reason in case.refusals):
                return Verdict("refused", str(refusal))
            return Verdict("failed", f"refused without a true reason: {refusal}")
        except Exception as error:
            error.add_note(f"plans: {[(_layout(each), each.standbys) for each in trial.plans]}")
            raise
        limit = max(TIE, case.noise)
        with whole_model(self._oracle, files.model, **files.adapters) as job:
            worst, index = max((deviation(job, each, limit), index) for index, each in enumerate(trial.answers))
        layout = ", then ".join(dict.fromkeys(map(_layout, trial.plans)))
        why = f"token {worst.position} of answer {index} is {worst.nats:.3f} nats off, of {limit:.2f} allowed; {layout}"
        assert worst.nats <= limit, why
        return Verdict("right", why, tuple(key for key, value in case.values.items() if value.took_effect(trial)))
