"""Finds the files or the root of a model whose name `mesh.names.rules` has resolved."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from mesh.daemon.host.weights.holdings import has_root
from mesh.daemon.host.weights.local_models import matches
from mesh.daemon.host.weights.published import PublishedModels
from mesh.errors import BY_ADDRESS, ModelError, ModelMissing, NotAllowed
from mesh.models.gguf_names import without_gguf
from mesh.models.resolve import lacking
from mesh.names.entries import RemoteModel
from mesh.names.fingerprint import Fingerprint
from mesh.names.folders import FoundModel
from mesh.names.reference import Form, ModelRef
from mesh.names.rules import held_name, originals, remote_names, trusted_root
from mesh.weights.locate import exists, locate, shown

#: How many of other sites' models an error lists when the requested model is not here.
_NAMED: Final = 4


def rows_called(model: str, holdings: Sequence[dict[str, Any]]) -> list[tuple[str, dict[str, Any]]]:
    """The rows of `LocalModels.holdings` that may be a resolved model, each after its site."""
    names = remote_names(model)
    return [(each["site"], row) for each in holdings for row in each["models"] if row["name"] in names]


class ModelNames:
    """Locates resolved models at one site, and checks which names a user may use.

    `models` is the site's folder of models, if set (see `locate`). `trust_texts` is the setting of `PeerConfig`.
    `announced()` returns the models that other sites gossip, and `holdings` lists every site's models.
    `is_outlined(model)` returns whether a hub model can be inspected without contacting the hub. `found()` returns
    the GGUF models that this site offers. `fingerprints` and `is_private_at_hub` are those of `LocalModels`.
    """

    def __init__(
        self,
        site: str,
        models: Path | None,
        published: PublishedModels,
        *,
        announced: Callable[[], list[tuple[str, list[dict[str, Any]]]]],
        trust_texts: Sequence[str] | None,
        is_outlined: Callable[[str], bool] = lambda model: False,
        holdings: Callable[[], list[dict[str, Any]]] = list,
        found: Callable[[], Mapping[str, FoundModel]] = dict,
        fingerprints: Callable[[str], Mapping[str, set[str]]] = lambda name: {},
        is_private_at_hub: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._is_private_at_hub = is_private_at_hub
        #: Whether the cluster's policy lets members use each other's models.
        self.is_open: Callable[[], bool] = lambda: False
        self._found = found
        self._fingerprints = fingerprints
        self._holdings = holdings
        self._site = site
        self._models = models
        self._published = published
        self._announced = announced
        self._is_outlined = is_outlined
        self._trust_texts = trust_texts

    def trusts(self, site: str, *, is_exact: bool = True) -> bool:
        """Whether another site's model is accepted by its name, with its tokenizer and chat template.

        An open cluster's default needs the exact name, and not only the last part of a path or a Hugging Face id.
        """
        return (is_exact and self.is_open()) if self._trust_texts is None else matches(site, self._trust_texts)

    def found(self, model: str) -> str | None:
        """The file of the GGUF model that this site offers under a name. Raises ModelError as `locate`."""
        found = None if model in self._published else self._found().get(without_gguf(model))
        if found is not None and self._models is not None and Path(found.path).is_relative_to(self._models):
            return locate(ModelRef.resolved(str(Path(found.path).absolute())), self._models)
        return None if found is None else found.path

    def check(self, model: str, administrator: bool, fetches: bool = True) -> None:
        """Raise NotAllowed if a user may not use this model name: only administrators may name arbitrary paths.

        The error is the same whether or not the path exists, so users cannot probe the disk. If `fetches` is false (an
        observer), a model that must first be downloaded from the hub is refused too: it could fill the disk.
        """
        if not fetches and self.is_at_hub(model) and not self._is_outlined(model):
            raise NotAllowed(f"{model} is not at {self._site}: fetching it needs the role 'submit'")
        ref = ModelRef.resolved(model)
        if administrator or self._models is not None or ref.root:
            return
        if ref.hub and not exists(model):
            if self._is_private_at_hub(model) and not self.is_at_hub(model):
                raise NotAllowed(f"{self._site} does not share {model}: ask an administrator to `mesh pull` it there")
            return
        if model in self._published or self.found(model):
            return
        if ref.form is Form.SHORT and any(self.trusts(site) for site, _ in self.elsewhere(model)) and not exists(model):
            return
        raise NotAllowed(
            f"{self._site} has no folder of models for its users (`models` in its configuration): "
            f"give a Hugging Face id or a model's root, or ask an administrator"
        )

    def is_at_hub(self, model: str) -> bool:
        """Whether a model has to be downloaded from the hub."""
        return (
            self._models is None and bool(ModelRef.resolved(model).hub) and not exists(model) and bool(lacking(model))
        )

    def located(self, model: str) -> str:
        """Resolve a model name to a local path or a hub id (see `locate`), falling back to the models published at this
        site.
        """
        try:
            return self.found(model) or locate(ModelRef.resolved(model), self._models)
        except ModelMissing:
            if (path := self._published.path(model)) is None:
                raise
            return path

    def elsewhere(self, model: str) -> list[tuple[str, dict[str, Any]]]:
        """The other sites that share a model of this name, each with its description of that model."""
        return [(site, row) for site, row in rows_called(model, self._holdings()) if site != self._site]

    def originals(self, model: str) -> list[RemoteModel]:
        """The models that the other live sites announce under this name, without outdated copies."""

        def described(site: str, row: dict[str, Any]) -> RemoteModel:
            own = self._fingerprints(row["name"]).get(site, set())
            fingerprint = min(own) if len(own) == 1 and not row["cached"] else ""
            return RemoteModel(site, row["name"], row["root"], row["cached"], fingerprint, row.get("former_root", ""))

        names = remote_names(model)
        models = [described(site, row) for site, rows in self._announced() for row in rows if row["name"] in names]
        return originals(models, self.trusts)

    def is_shared_model(self, model: str, fingerprint: str) -> bool:
        """Whether a job's model is one that a trusted site shares, or this one, as far as its `fingerprint` tells."""
        name = without_gguf(model)
        present = set().union(*self._fingerprints(name).values())
        sites = (each["site"] for each in self._holdings() if any(row["name"] == name for row in each["models"]))
        is_listed = any(site == self._site or self.trusts(site) for site in sites)
        return is_listed and not (fingerprint and present and fingerprint not in present)

    def cached_copy(self, model: str) -> dict[str, Any] | None:
        """This site's row of `holdings` for what it has cached of a model that other sites list, also sleeping ones."""
        listed = [
            RemoteModel(site, row["name"], bytes.fromhex(row["root"]), row["cached"], "", "")
            for site, row in self.elsewhere(model)
        ]
        root = trusted_root(model, listed, lambda site, is_exact: self.trusts(site, is_exact=is_exact))
        own = (row for holding in self._holdings() if holding["site"] == self._site for row in holding["models"])
        return None if root is None else next((row for row in own if row["root"] == root.hex()), None)

    def fingerprint_of(self, name: str, root: bytes) -> Fingerprint:
        """The fingerprint that a trusted site announces for its own model of this name and root, if any does."""
        known = (each.fingerprint for each in self.originals(name) if each.root == root and self.trusts(each.site))
        return Fingerprint(sampled=max(known, default=""))

    def _without_root(self, model: str) -> str:
        """The error message for a model that another site holds but has not hashed; empty if no site holds the
        model.
        """
        for site, row in self.elsewhere(model):
            again = "" if row.get("hub") else ", or try again once it has hashed the files"
            return f"{self._site} cannot get {shown(model)}, but {site} holds it: submit it there, {BY_ADDRESS}{again}"
        return ""

    def root(self, model: str, missing: str) -> tuple[bytes, str]:
        """Find the root hash and the name of a model that is not stored here.

        The root is the one that the user gave, a published model's, or the only one that the trusted sites
        hold under this name. Otherwise raises ModelError, which lists other sites' models of that name, or says
        `missing` if there are none.
        """
        announced = [(site, row) for site, rows in self._announced() for row in rows if row["root"]]
        ref = ModelRef.resolved(model)
        wanted = ref.root or self._published.root(model)
        if wanted is not None:
            return wanted, next((row["name"] for _, row in announced if has_root(row, wanted)), "model")
        models = self.originals(model)
        root = trusted_root(model, models, lambda site, is_exact: self.trusts(site, is_exact=is_exact))
        if not models and (copy := self.cached_copy(model)) is not None:  # the sites with the model sleep
            root = bytes.fromhex(copy["root"])
        if root is not None:
            return root, model if ref.hub else held_name(model)
        sites = {each.root: each.site for each in models if each.root}
        if not sites:
            raise ModelError(self._without_root(model) or missing)
        which = ", ".join(f"that of {site} is root:{root.hex()}" for root, site in list(sites.items())[:_NAMED])
        raise ModelError(
            f"{self._site} has no model {shown(model)}. Other sites have one of that name: {which}. Submit it by that "
            f"root to run it with its tokenizer and its chat template"
        )
