"""Implements `draft="auto"`: which draft model pays on a plan, and what it may cost the model itself.

The catalog's draft head is a candidate like a draft model, except that it runs at the last stage.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.jobs.drafts import FILES, DraftCandidate, Drafters
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView, load_shard, unheard
from mesh.daemon.jobs.progress import weight_sizes
from mesh.daemon.owner.deployment.deploy import pack
from mesh.daemon.owner.planning.drafting import (
    assigned,
    backend_of,
    runs_drafter,
    with_inspected_draft,
    without_absent_head,
)
from mesh.daemon.owner.planning.head_choice import misfit
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.errors import MeshError
from mesh.protocol.assignment import assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import Plan, TopologyError
from topology.draft_head import why_headless
from topology.draft_model import is_large, objection, seeks_draft_model, worth
from topology.model import GGML, HEAD_CHANCE, ModelSpec
from topology.placement import may_fetch_draft
from topology.plan import Shard
from topology.search.drafted import assumed_chance, billions, rough_gain
from topology.slots import device_of
from topology.snapshot import Snapshot

logger = logging.getLogger(__name__)

#: The most candidates that are inspected at a time: each takes a few seconds.
_MAX: Final = 2
_ON_ITS_WAY: Final = "may draft: it is fetched while the job serves"
_IN_THE_LOG: Final = "the owner's log says why"
#: How often a job looks for a draft model while it serves, and how long an epoch serves before it does.
_MAX_FETCHES, _SETTLE_S = 3, 2.0
#: Fewer than the failures after which a request is blamed for them (`mesh.daemon.serving.quarantine`).
_MAX_BREAKS: Final = 2


def ranked(candidates: Iterable[DraftCandidate], plain: Plan) -> list[DraftCandidate]:
    """The candidates that may pay on a plan without a draft model, the most promising first."""
    size_bytes, target = sum(weight_sizes(plain).values()), billions(plain.model)
    chances = {each: HEAD_CHANCE if each.is_head else assumed_chance(each.billions, target) for each in candidates}
    gains = {each: rough_gain(plain, chance, each.size_bytes / size_bytes) for each, chance in chances.items()}
    paying = (each for each, gain in gains.items() if gain >= worth(plain))
    # A more distant relative, such as the base model of a tuned one, is right less often.
    return sorted(paying, key=lambda each: (-(gains[each] - 1) * each.likeness, each.name))


def _can_run(draft: ModelInfo, plan: Plan, snapshot: Snapshot) -> bool:
    """Whether the device of a plan's first stage has the backend for a draft model."""
    first = device_of(plan.stages[0].rank0.key)
    devices = (each for site in snapshot.sites for each in site.devices if f"{site.name}/{each.name}" == first)
    if backend_of(draft) == GGML:
        return any(held.startswith(f"{GGML} ") for each in devices for held in each.decoding)
    return any(each.flops for each in devices)


def _runner(candidate: DraftCandidate, plan: Plan) -> Shard:
    """The shard beside which a candidate runs."""
    return plan.stages[-1 if candidate.is_head else 0].rank0


def _wrong_file(candidate: DraftCandidate, draft: ModelInfo, info: ModelInfo) -> str:
    """Why the file `draft` is not what a job that has not named it may take for a candidate; else empty."""
    if not candidate.is_head:
        return "it is a draft head; name it as the draft" if draft.spec.only_head else ""
    if not draft.spec.only_head:
        return "it is no draft head"
    return misfit(info, draft) or ("its file here is not shared; name it as the draft" if draft.is_private else "")


def _lacks_gguf(candidate: DraftCandidate, info: ModelInfo) -> bool:
    """Whether a candidate is a head for the model's GGUF files, and the job runs a checkpoint."""
    return candidate.is_head and not any(each.own for each in info.spec.formats)


class DraftChoice:
    """Chooses the draft model of one job. `make` plans the job's model, with its draft model if it has one.

    `quota_left` returns the bytes that the job's user may still take.
    """

    def __init__(
        self,
        ring: RingState,
        view: ClusterView,
        drafters: Drafters | None,
        *,
        inspector: Inspector,
        helpers: Helpers,
        make: Callable[[ModelInfo], Awaitable[Plan]],
        quota_left: Callable[[], float],
    ) -> None:
        self._ring = ring
        self._view = view
        self._drafters = drafters
        self._inspector = inspector
        self._helpers = helpers
        self._make = make
        self._quota_left = quota_left
        #: The names of the draft models that turned out to be unusable.
        self._refused: set[str] = set()
        #: The sites that are known to have the files of the chosen draft model.
        self._sites: frozenset[str] = frozenset()
        self._attempts = self._breaks = 0
        #: The name of the catalog's head, once the job has tried it.
        self._head: str | None = None
        #: The job's model with a draft model or head that has arrived while the job served, until a plan has that.
        self.fetched: ModelInfo | None = None
        #: Why the model's draft head is left out of all further plans; else empty.
        self.no_head = ""

    def refuse(self, name: str) -> None:
        """Never choose this draft model for the job again."""
        self._refused.add(name)

    def is_refused(self, info: ModelInfo) -> bool:
        """Whether the model's draft model is one that the job must not use again."""
        return info.draft is not None and info.draft.named in self._refused

    def note_break(self, info: ModelInfo, plan: Plan) -> None:
        """Count a failure of the ring that no lost site explains. What was chosen to draft in two is refused."""
        if info.draft is not None and plan.model.drafting is not None:
            self._breaks += 1
            if self._breaks >= _MAX_BREAKS:
                self.refuse(info.draft.named)
        elif self._has_chosen_head(plan.model):
            self._breaks += 1
            if self._breaks >= _MAX_BREAKS:
                self.no_head = "the ring has failed twice with it"

    def _has_chosen_head(self, model: ModelSpec) -> bool:
        return model.head is not None and model.head.name == self._head

    def for_plan(self, info: ModelInfo, plan: Plan) -> ModelInfo:
        """The model as a new epoch's plan runs it: with what has arrived, and without a chosen head that it lacks."""
        if self.fetched is not None and runs_drafter(plan, self.fetched):
            return self.fetched
        is_dropped = plan.model.head is None and self._has_chosen_head(info.spec)
        return replace(info, spec=replace(info.spec, head=None)) if is_dropped else info

    def admitting(self, previous: Plan, info: ModelInfo) -> Plan:
        """A ring's `previous` plan as the planner has to see it, which gives a running job no head that it lacks."""
        is_new = previous.model.head is None and self._has_chosen_head(info.spec)
        return replace(previous, model=replace(previous.model, head=info.spec.head)) if is_new else previous

    async def at_hand(self, info: ModelInfo, first: Plan) -> tuple[ModelInfo, Plan]:
        """Add a draft model to a job's `first` plan, if one pays that lies both here and at the site that would run it.

        Returns the model and its plan. Without a draft model the plan's reasons say why, if there was a candidate.
        """
        plain = without_absent_head(info, first)
        candidates = await self._candidates(info, plain)
        sites = set(plain.sites) if is_large(plain) else {plain.ring[0]}
        here = [each for each in candidates if self._ring.owner in each.sites and each.sites & sites]
        here += [each for each in candidates if _lacks_gguf(each, info) and each not in here]  # to say so at once
        reason, absent = "", [each for each in candidates if each not in here]
        for candidate in here[:_MAX]:
            found, drafted, problem = await self._tried(info, plain, candidate, stored=first)
            if not problem and _runner(candidate, drafted).site in candidate.sites:
                self._sites = candidate.sites
                return found, drafted
            absent += [] if problem else [candidate]
            reason = reason or (problem and f"{shown(candidate.name)} does not draft: {problem}")
        absent = [each for each in absent if self._may_fetch(each, plain) and not plain.replicas]
        reasons = filter(None, (reason, f"{shown(absent[0].name)} {_ON_ITS_WAY}" if absent else ""))
        return info, replace(plain, why=(*plain.why, *reasons))

    def would_wait(self, former: Plan, following: Plan) -> bool:
        """Whether a large model would have to wait for its draft model's files to change from one plan to another."""
        had = former.ring[:1] if former.model.drafting is not None else ()
        return is_large(following) and following.ring[0] not in {self._ring.owner, *self._sites, *had}

    async def fetch(self, info: ModelInfo, plan: Plan) -> None:
        """Look for a draft model while a job serves without one, bring it to the site that runs it, and set `fetched`.

        The job does not notice any of this, nor a failure. A job tries once in an epoch, and `_MAX_FETCHES` times
        in its life.
        """
        self.fetched = None
        if plan.model.drafting is not None or len(self._ring.job.rings) > 1 or not is_large(plan):
            return
        if self._attempts < _MAX_FETCHES:
            await trio.sleep(_SETTLE_S)
            await self._fetch_once(replace(info, draft=None), plan)

    async def _fetch_once(self, info: ModelInfo, plan: Plan) -> None:
        candidates = [each for each in await self._candidates(info, plan) if self._may_fetch(each, plan)]
        objections: dict[str, str] = {}
        for candidate in candidates[:_MAX]:
            try:
                found, drafted, problem = await self._tried(info, await self._make(info), candidate)
                objections[f"{shown(candidate.name)} {_ON_ITS_WAY}"] = problem
                if not problem:
                    await self._send(found, drafted, candidate)
            except (MeshError, TopologyError, OSError) as error:
                self.refuse(candidate.name)
                problem = str(error)
            if not problem:
                self._sites, self.fetched = candidate.sites | {_runner(candidate, drafted).site}, found
                self._attempts += 1
                return
            logger.info("%s does not draft for job %s: %s", shown(candidate.name), self._ring.id, problem)
        self._attempts += bool(candidates)
        if (now := self._ring.plan) is not None and any(line.endswith(_ON_ITS_WAY) for line in now.why):
            why = (  # an error stays in the log, because it may name a private path
                line.replace(_ON_ITS_WAY, f"does not draft: {objections.get(line) or _IN_THE_LOG}") for line in now.why
            )
            self._ring.amend_plan(replace(now, why=tuple(why)))

    async def _send(self, info: ModelInfo, plan: Plan, candidate: DraftCandidate) -> None:
        """Have the site that runs a plan's draft model or head get its files. Raises MeshError."""
        ring, shard = self._ring, _runner(candidate, plan)
        own = assignments(plan, job=ring.id, epoch=ring.epoch, model="")[shard.key]
        part = own.head_file or assigned(info, plan, ring)
        assert part is not None, "the plan was made with the candidate"
        part = replace(part, epoch=ring.epoch)
        request = peer_pb2.PrepareRequest(
            job=ring.id, epoch=wire_epoch(ring), device=shard.device, assignment=pack(part), workload=FILES
        )
        await load_shard(self._view, shard.site, request, part, unheard)

    async def _candidates(self, info: ModelInfo, plain: Plan) -> list[DraftCandidate]:
        constraints = self._ring.wanted
        if self._drafters is None or not seeks_draft_model(plain, constraints):
            return []
        found = (each for each in await self._drafters.candidates(info) if each.name not in self._refused)
        return ranked(found, plain)

    def _may_fetch(self, candidate: DraftCandidate, plain: Plan) -> bool:
        """Whether a candidate's files may be moved for the job."""
        may_move = not candidate.is_private or plain.ring[0] == self._ring.owner
        return may_move and is_large(plain) and may_fetch_draft(candidate.sites, self._ring.wanted, self._ring.owner)

    async def _tried(
        self, info: ModelInfo, plain: Plan, candidate: DraftCandidate, stored: Plan | None = None
    ) -> tuple[ModelInfo, Plan, str]:
        """Inspect a candidate and plan with it. Returns the model, the plan, and any objection to them.

        A `stored` plan stays if it has the candidate as its head, because the sites have its layers.
        """
        assert self._drafters is not None, "candidates come from it"
        if _lacks_gguf(candidate, info):
            self.refuse(candidate.name)
            return info, plain, f"it needs the model as a GGUF file, such as {candidate.name.rpartition('/')[0]}"
        try:
            draft = await self._inspector(await self._drafters.located(candidate))
            if wrong := _wrong_file(candidate, draft, info):
                self.refuse(candidate.name)
                return info, plain, wrong
            found = await with_inspected_draft(info, draft, candidate.name, self._helpers)
            if candidate.is_head:
                self._head = shown(candidate.name)
            had = stored.model.head if stored and candidate.is_head else None
            drafted = stored if stored and had and had.content == draft.content else await self._make(found)
        except TopologyError:
            return info, plain, "there is no memory for it"
        except (MeshError, OSError) as error:
            logger.info("%s does not draft for %s: %s", shown(candidate.name), info.spec.name, error)
            self.refuse(candidate.name)
            return info, plain, "it cannot be read, or has another tokenizer"  # the error may name a private path
        if found.draft is None and drafted.model.head is None:
            return info, plain, why_headless(drafted) or "the plan has no place for it"
        if found.draft and found.draft.is_private and drafted.model.drafting is None:
            return info, plain, f"{self._ring.owner} does not share it; name it as the draft"
        if found.draft and not _can_run(found.draft, drafted, self._view.recent()):
            return info, plain, f"{drafted.stages[0].rank0.key} lacks its backend"
        return found, drafted, objection(plain, drafted) or self._over_quota(drafted)

    def _over_quota(self, drafted: Plan) -> str:
        """An objection if a job that has had an epoch may not grow to `drafted`. A new job is checked on admission."""
        ring = self._ring
        more_bytes = sum(drafted.needed_bytes.values()) - ring.job.charged_bytes
        is_over = ring.counter > 0 and more_bytes > self._quota_left()
        return "its user's memory quota has no room for it" if is_over else ""
