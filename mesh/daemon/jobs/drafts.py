"""What a job's owner needs of its site to choose a draft model: the candidates, and a way to open distant ones."""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from mesh.daemon.jobs.model import ModelInfo

#: The `PrepareRequest.workload` with which a site only gets the files of the assignment's model, and starts no worker.
FILES: Final = "files"


class DraftCandidate(NamedTuple):
    """A model or a draft head that may draft for a model, as far as is known without reading it."""

    #: A path, a name at the hub, or the name under which another site holds it.
    name: str
    #: The size of its weights, and their number. Either may be an estimate.
    size_bytes: int
    billions: float
    #: From 0 to 1: see `mesh.names.drafts.likeness`.
    likeness: float = 1.0
    #: The sites that have all of its files. Empty for one that has to come from the hub.
    sites: frozenset[str] = frozenset()
    #: See `ModelInfo.is_private`. No job has named it, so it drafts only at this site.
    is_private: bool = False
    #: Whether it is the catalog's draft head, whose `billions` say nothing.
    is_head: bool = False


class Drafters(Protocol):
    """A site's search for draft models."""

    async def candidates(self, info: ModelInfo) -> list[DraftCandidate]:
        """List a model's smaller relatives and its head, at this site, at others and at the hub. It contacts none."""
        ...

    async def heads(self, info: ModelInfo) -> list[str]:
        """List the files beside a model that may be draft heads for it, the most promising first."""
        ...

    async def bases(self, adapter: ModelInfo, name: str) -> list[DraftCandidate]:
        """List the held models of that `name` in any format, for an adapter: the nearest and GGUF files first."""
        ...

    async def located(self, candidate: DraftCandidate) -> str:
        """The name by which this site's `Inspector` opens a candidate. May take minutes. Raises ModelError."""
        ...
