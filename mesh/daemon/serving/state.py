"""A server's copy of a job, as the owner has last configured it."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.serving.messages import JobConfig, RingConfig
from mesh.daemon.serving.numeric_class import Numerics, numerics
from mesh.protocol.job_states import JobState
from topology import Constraints, Plan


@dataclass(eq=False)
class ServedRing:
    """One ring of a job, whichever site serves its requests."""

    config: RingConfig
    #: Its plan, or the one that it expects.
    plan: Plan | None = None
    #: Whether the job no longer has it.
    is_removed: bool = False

    def configure(self, config: RingConfig, plan: Plan | None) -> None:
        """Take the owner's news."""
        if plan is not self.plan:
            vars(self).pop("numerics", None)
        self.config, self.plan = config, plan

    @property
    def id(self) -> str:
        """The id by which hosts know the ring."""
        return self.config.id

    @property
    def is_ready(self) -> bool:
        """Whether it serves."""
        return self.config.state == JobState.READY and not self.is_removed

    @property
    def is_stuck(self) -> bool:
        """Whether it waits for capacity or for sleeping sites."""
        return not self.config.is_placed and bool(self.config.waiting)

    @property
    def planned_context(self) -> int:
        """The context of its plan in tokens; 0 if it has had none."""
        return 0 if self.plan is None or self.config.is_expected else self.plan.context

    @property
    def context(self) -> int:
        """The longest context of a request that starts now. The ring must have a plan or expect one."""
        assert self.plan is not None
        return min(self.plan.context, self.config.context_limit or self.plan.context)

    @cached_property
    def numerics(self) -> Numerics:
        """What determines the last bits of its results. The ring must have a plan."""
        assert self.plan is not None
        return numerics(self.plan)


@dataclass(eq=False)
class ServedJob:
    """The job `id` at the server of `site`."""

    id: str
    site: str
    owner: str
    config: JobConfig
    rings: dict[str, ServedRing] = field(default_factory=dict)
    model: str = ""
    #: The model with this site's paths, once its tokenizer is loaded.
    info: ModelInfo | None = None
    offer: bytes = b""
    wanted: Constraints = field(default_factory=Constraints)
    rights: Rights = field(default_factory=Rights)
    #: Whether the owner does not listen, so that nobody waits for its answers.
    is_ownerless: bool = False
    #: Whether the server ends. Its requests then go elsewhere.
    is_left: bool = False
    _changed: trio.Event = field(default_factory=trio.Event)

    @property
    def lead(self) -> ServedRing:
        """The ring by whose plan requests are checked: one that serves, or else one that has or expects a plan."""
        return min(self.rings.values(), key=lambda ring: (not ring.is_ready, ring.plan is None))

    @property
    def plan(self) -> Plan:
        """The plan of the `lead`. The job must be one that `can_check`."""
        plan = self.lead.plan
        assert plan is not None
        return plan

    @property
    def can_check(self) -> bool:
        """Whether the model is open and a plan is in sight, which checking and tokenising a prompt need."""
        return self.info is not None and self.lead.plan is not None

    @property
    def context(self) -> int:
        """The longest context that a request can have now. The job must be one that `can_check`."""
        placed = [ring.context for ring in self.rings.values() if ring.config.is_placed and ring.planned_context]
        return self.wanted.context or max(placed, default=0) or self.lead.context

    def raise_if_ended(self) -> None:
        """Raise the job's error if it has ended."""
        if self.config.ended is not None:
            raise self.config.ended.error()

    def raise_if_unavailable(self) -> None:
        """Raise the error for a request that is not to wait for the job."""
        self.raise_if_ended()
        if self.config.overdue is not None:
            raise self.config.overdue.error()

    def notify(self) -> None:
        """Wake the tasks that wait in `changed`."""
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait until the state of the job or of a ring changes, apart from their loads. The caller sets the timeout."""
        await self._changed.wait()
