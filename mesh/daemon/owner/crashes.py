"""What a job does without when its workers keep crashing. Pure.

A *crash* is the death of a worker while it loads, or at the first step of a shard that has never answered. It is no
loss, and what follows it is no recovery. After two by the same signal or exit code, the job takes the best plan without
the first of these suspects that it can do without:

| suspect | if the dead worker had | the job goes on | the user forces it with |
|---|---|---|---|
| `group` | a GPU group | with a worker for each GPU | |
| `kv_cache=q8_0` | a quantised KV cache | in float16 | `kv_cache` |
| `shards` | a part of its stage | as a pipeline | `shards` |
| `backend=NAME` | that backend | with the other backends | `backend`, `formats` |
| `device=SITE/DEVICE` | that device | on other devices | |

- A GPU group gets no second try, and has no credit for its answers: after one crash, hang or wrong result
  (`LiveEpoch.group_failure`) the job does without groups, until a GPU of that site fails to load by itself too.
- Any other option with which the job has answered is no suspect.
- A forced KV format or forced shards end the search: the error names the option. A forced backend is passed over.
- SIGKILL and SIGTERM come from outside, mostly for lack of memory. They count only while loading, and by device.
- When a device is left out, the options return whose absence did not stop the same crash.
- The fallbacks are part of the job's record, so they outlast a restart and a change of owner.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from topology.constraints import BACKENDS, PYTORCH, Constraints
from topology.model import GGML
from topology.plan import Plan
from topology.slots import device_of
from topology.snapshot import Snapshot

GROUP, KV_CACHE, SHARDS, BACKEND, DEVICE = "group", "kv_cache", "shards", "backend", "device"
#: So many crashes of one kind are no accident.
REPEATS: Final = 2
#: A crash that follows a job over more devices than these is not their fault.
MAX_DEVICES: Final = 3
#: How `mesh.processes.child` reports a death. Sites of all releases send only this text.
_DEATH: Final = re.compile(r"the worker (?:was killed by|exited with) (SIG\w+|signal \d+|code \d+).{0,300}")


class Crash(NamedTuple):
    """The death of a `worker` (`site/device`): its signal or exit code, and the `cause` with its last words."""

    worker: str
    ending: str
    cause: str

    @classmethod
    def read(cls, worker: str, report: str) -> Crash | None:
        """The death that a site's report of a failure describes; None for any other failure."""
        found = _DEATH.search(report)
        return cls(worker, found[1], found[0]) if found and worker else None

    @classmethod
    def of_group(cls, worker: str, report: str) -> Crash:
        """Any failure of a GPU group's worker, also one that the worker survives."""
        return cls(worker, GROUP, "".join(each if each.isprintable() else " " for each in report[:400]))

    @property
    def is_external(self) -> bool:
        """Whether another process or the kernel ended the worker."""
        return self.ending in ("SIGKILL", "SIGTERM")


class Suspect(NamedTuple):
    """An option or a device that may cause a crash."""

    kind: str
    value: str = ""

    def __str__(self) -> str:
        return f"{self.kind}={self.value}" if self.value else self.kind


@dataclass(frozen=True, slots=True)
class Fallbacks:
    """What a job's plans do without, each with the crash that led to it."""

    taken: tuple[tuple[Suspect, Crash], ...] = ()
    #: The options that have returned.
    acquitted: frozenset[Suspect] = frozenset()

    def adding(self, suspect: Suspect, crash: Crash) -> Fallbacks:
        """These fallbacks and one more."""
        alike = {
            each for each, former in self.taken if each.kind not in (DEVICE, GROUP) and former.cause == crash.cause
        }
        acquitted = self.acquitted | alike if suspect.kind == DEVICE else self.acquitted
        kept = (each for each in self.taken if each[0] != suspect and each[0] not in acquitted)
        return Fallbacks((*kept, (suspect, crash)), acquitted)

    def with_groups_beside(self, worker: str) -> Fallbacks:
        """These fallbacks without a failure of a group that the bad device of `worker` explains."""
        site = worker.partition("/")[0]
        kept = (each for each in self.taken if each[0].kind != GROUP or each[1].worker.partition("/")[0] != site)
        return replace(self, taken=tuple(kept))

    def of(self, kind: str) -> list[str]:
        """The values of the suspects of one kind."""
        return [suspect.value for suspect, _ in self.taken if suspect.kind == kind]

    def constraints(self, asked: Constraints) -> Constraints:
        """A job's constraints without the suspects. Raises ConstraintError if that contradicts them."""
        if self.of(BACKEND):
            asked = replace(asked, backend=self.backends(asked))
        return replace(asked, kv_cache="float16") if self.of(KV_CACHE) or self.of(BACKEND) else asked

    def backends(self, asked: Constraints) -> tuple[str, ...]:
        """The backends that are left. JAX is among them only on request."""
        return tuple(each for each in asked.backends or (PYTORCH, GGML) if each not in self.of(BACKEND))

    def devices(self, snapshot: Snapshot) -> Snapshot:
        """The mesh without the suspects."""
        snapshot = snapshot.without_devices(self.of(DEVICE))
        return snapshot.without_groups() if self.of(GROUP) else snapshot

    def strategy(self, asked: str) -> str:
        """A job's strategy without the suspects."""
        return "pipeline" if self.of(SHARDS) else asked

    def to_json(self) -> str:
        """The value of `JobStatus.fallbacks_json`."""
        rows = [{"suspect": str(suspect), "cause": f"{crash.worker}: {crash.cause}"} for suspect, crash in self.taken]
        return json.dumps(rows) if rows else ""


class CrashRecord:
    """The crashes of all rings of one job, the shards that have answered, and the `fallbacks`."""

    def __init__(self, fallbacks: Fallbacks | None = None) -> None:
        self.fallbacks = fallbacks or Fallbacks()
        self._counts: Counter[tuple[str, str]] = Counter()
        #: The suspects of each shard that has answered.
        self._proven: set[tuple[Suspect, ...]] = set()

    def note_answer(self, ring: str, plan: Plan) -> None:
        """Record that a ring has got beyond its first step on `plan`."""
        self._proven.update(_suspects(plan, shard.key) for shard in plan.workers)
        self._restart_count(ring)

    def is_proven(self, plan: Plan) -> bool:
        """Whether every worker of a plan has answered before."""
        return all(_suspects(plan, shard.key) in self._proven for shard in plan.workers)

    def counts(self, death: Crash, plan: Plan, *, is_loading: bool) -> bool:
        """Whether a death before the ring's first answer is a crash. Otherwise a request or a machine is to blame."""
        suspects = _suspects(plan, death.worker)
        return bool(suspects) and (is_loading or not (death.is_external or suspects in self._proven))

    def repeats(self, ring: str, crash: Crash) -> bool:
        """Count a ring's crash, and return whether it calls for a fallback."""
        kind = f"{crash.ending} {device_of(crash.worker)}" if crash.is_external else crash.ending
        self._counts[ring, kind] += 1
        return crash.ending == GROUP or self._counts[ring, kind] >= REPEATS

    def candidates(self, crash: Crash, plan: Plan, asked: Constraints) -> Iterator[Fallbacks]:
        """The fallbacks to plan with, in order."""
        if crash.ending == GROUP:
            yield self.fallbacks.adding(Suspect(GROUP), crash)
            return
        for suspect in self._options(crash, plan):
            fallbacks = self.fallbacks.adding(suspect, crash)
            if not _forcing(suspect, asked):
                if fallbacks.backends(asked):
                    yield fallbacks
            elif suspect.kind != BACKEND:
                return
        if len(self.fallbacks.of(DEVICE)) < MAX_DEVICES:
            yield self.fallbacks.adding(Suspect(DEVICE, device_of(crash.worker)), crash)

    def adopt(self, ring: str, fallbacks: Fallbacks) -> None:
        """Make all further plans with `fallbacks`."""
        self.fallbacks = fallbacks
        self._restart_count(ring)

    def leave_groups(self, failure: Crash) -> None:
        """Make all further plans without GPU groups, because one has failed beside a ring that goes on serving."""
        self.fallbacks = self.fallbacks.adding(Suspect(GROUP), failure)

    def note_bad_device(self, worker: str) -> None:
        """Record that the next plans leave out the device of a worker that had no group."""
        self.fallbacks = self.fallbacks.with_groups_beside(worker)

    def pardon(self, ring: str) -> bool:
        """Give the suspects another chance, since doing without them leads nowhere. Returns whether there were any."""
        had_any = bool(self.fallbacks.taken)
        self.adopt(ring, Fallbacks())
        return had_any

    def dead_end(self, crash: Crash, plan: Plan, asked: Constraints) -> str:
        """The line for the user when no candidate has a plan."""
        if crash.ending == GROUP:
            return f"the GPU group at {crash.worker} failed, and no plan does without it: {crash.cause}"
        options = self._options(crash, plan)
        if forced := next(filter(None, (_forcing(each, asked) for each in options)), ""):
            return f"{forced} is the likely cause of a crash, so leave that constraint out: {_twice(crash)}"
        suspects = " or ".join(map(str, (*options, device_of(crash.worker))))
        if tried := ", ".join(str(suspect) for suspect, _ in self.fallbacks.taken):
            return f"{_twice(crash)}; doing without {tried} did not help: see `mesh logs` at that site"
        return f"{_twice(crash)}; no plan does without {suspects}: add a device, or see `mesh logs` at that site"

    def _options(self, crash: Crash, plan: Plan) -> list[Suspect]:
        cleared = self.fallbacks.acquitted.union(*self._proven)
        suspects = () if crash.is_external else _suspects(plan, crash.worker)
        return [each for each in suspects if each.kind != DEVICE and each not in cleared]

    def _restart_count(self, ring: str) -> None:
        self._counts = Counter({key: count for key, count in self._counts.items() if key[0] != ring})


def _suspects(plan: Plan, worker: str) -> tuple[Suspect, ...]:
    """All that may make a worker of the plan crash, in the table's order. Empty for a standby."""
    found = []
    for stage, shard in ((each, part) for each in plan.stages for part in each.shards if part.key == worker):
        backend = shard.backend if shard.backend in BACKENDS else PYTORCH
        if plan.model.kv_cache and backend == GGML:
            found.append(Suspect(KV_CACHE, plan.model.kv_cache))
        if len(stage.shards) > 1:
            found.append(Suspect(SHARDS))
        found += [Suspect(BACKEND, backend), Suspect(DEVICE, device_of(worker))]
    return tuple(found)


def _forcing(suspect: Suspect, asked: Constraints) -> str:
    """The constraint that forces an option, as a user writes it; empty if the planner chose the option."""
    given = dict(asked.to_dict())
    key = "formats" if suspect == (BACKEND, GGML) and "formats" in given else suspect.kind
    if key not in given or (key == BACKEND and len(asked.backends) > 1):
        return ""
    value = given[key]
    return f"{key}={','.join(map(str, value)) if isinstance(value, list) else value}"


def _twice(crash: Crash) -> str:
    return f"twice at {crash.worker}, {crash.cause}"
