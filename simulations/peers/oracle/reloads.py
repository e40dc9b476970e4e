"""No healthy worker is ended only to load the same layers again."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from simulations.peers.oracle.finding import RELOAD, Finding
from simulations.peers.oracle.history import RunHistory
from simulations.peers.workers.held import HeldShard

#: A shorter load is no loss.
RELOAD_S: Final = 5.0


def reloads(run: RunHistory) -> Iterator[Finding]:
    """Yield each load that goes on, and that a worker which could have stayed would have spared."""
    for held in (held for held in run.loading if held.worker.reading_s >= RELOAD_S and held.job in run.names):
        starts = run.mesh.sites[held.worker.site].starts
        if any(each.starts == starts and not each.was_drained and _repeats(held, each.held) for each in run.ended):
            ended = f"a healthy worker of {run.names[held.job]} at {held.worker.device} was ended"
            yield Finding(RELOAD, f"{ended}, and a new one loads the layers {held.own.start}-{held.own.end - 1} again")


def _repeats(loading: HeldShard, ended: HeldShard) -> bool:
    """Whether a worker loads only weights that an ended one had on the same devices."""
    new, old = loading.own, ended.own
    new_cut, old_cut = ([(shard.key, shard.columns) for shard in stage.shards] for stage in (new, old))
    return loading.job == ended.job and new_cut == old_cut and old.start <= new.start < new.end <= old.end
