"""Starts models on demand for a request, and keeps them while they are used, like Ollama's `keep_alive`."""

from __future__ import annotations

from typing import Any, Protocol

import trio

from mesh.daemon.owner.registry import Registry
from mesh.daemon.trust.guard import Caller, check, user_of
from mesh.errors import DeadlineExceeded
from mesh.names.forms import may_mean, repository_of
from mesh.rpc.channel import PLAN_S
from mesh.weights.locate import shown


class LocalModelSource(Protocol):
    """Lists the models that sites hold. Implemented by `mesh.daemon.host.weights.local_models.LocalModels`."""

    def describe(self) -> list[dict[str, Any]]: ...
    def holdings(self) -> list[dict[str, Any]]: ...


class OnDemand:
    """Starts a model that some site holds when a request names it.

    `keep_alive_s` is how long such a model may stay idle; with 0 no model is started.
    """

    def __init__(self, site: str, registry: Registry, held: LocalModelSource, keep_alive_s: float) -> None:
        self._site = site
        self._registry = registry
        self._held = held
        self._keep_alive_s = keep_alive_s

    async def submit(self, name: str, caller: Caller) -> bool:
        """Submit a job for the model `name`. Returns False if starting on demand is off here, or no site has the model.

        Raises NotAllowed for a caller who may not submit, and any error of the submission.
        """
        model = self._model(name) if self._keep_alive_s else None
        if model is None:
            return False
        check("/mesh.wire.v1.Mesh/Submit", caller)
        user = user_of(caller, self._site)
        job, _ = await self._registry.share(user, model, "auto", {}, name="" if name == shown(model) else name)
        with trio.move_on_after(PLAN_S) as scope:
            await self._registry.wait_planned(user, job)
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"{name} has no plan after {PLAN_S:.0f} s: try again")
        self._registry.cancel(user, job.id, unless_shared=True, keep_alive_s=self._keep_alive_s)
        return True

    def names(self) -> list[str]:
        """List the names of the models that a request may start on demand at this peer."""
        rows = [*self._held.describe(), *(row for site in self._held.holdings() for row in site["models"])]
        return sorted({str(row["name"]) for row in rows}) if self._keep_alive_s else []

    def _model(self, name: str) -> str | None:
        """Resolve a requested name to the model to submit: a local path, or the name under which other sites publish
        it.
        """
        if repository_of(name) and name in self.names():
            return name
        held = [(row["name"], row["name"]) for site in self._held.holdings() for row in site["models"]]
        held += [(row["name"], row["path"]) for row in self._held.describe()]
        return next((str(model) for called, model in reversed(held) if may_mean(name, called)), None)
