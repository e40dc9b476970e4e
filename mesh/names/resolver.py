"""Resolves a model name against the models that a peer knows of. No I/O."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.errors import ModelError
from mesh.names.catalog import CatalogEntry, catalog
from mesh.names.forms import (
    EXAMPLE,
    is_path,
    last_part,
    name_key,
    repository_of,
    split_quantisation,
    without_url,
    words,
)

#: How many candidates an error lists.
MAX_LISTED: Final = 12
#: Longer names are not looked up: comparing them would take long, and no model has one.
MAX_NAME_CHARACTERS: Final = 1024
#: Words that mark a model as chat-tuned. Every model in the catalog is, so lookups ignore them.
_TUNED: Final = frozenset({"instruct", "it", "chat", "hf"})
#: Quantisation tags that mean the original checkpoint.
_UNQUANTISED: Final = ("FP16", "BF16")


class UnknownModel(ModelError):
    """No known model has that name."""


class KnownModel(NamedTuple):
    """A model that can be looked up: its listed `name`, the `target` to submit, and its other names (`aliases`)."""

    name: str
    target: str
    aliases: tuple[str, ...] = ()

    @property
    def spellings(self) -> tuple[str, ...]:
        """All names by which the model can be requested."""
        return (*self.aliases, self.name, last_part(self.name))


@dataclass(frozen=True, slots=True)
class NameResolver:
    """Resolves a short model name by the first match in: aliases, local models, the catalog, other sites' models."""

    #: The operator's aliases.
    aliases: Mapping[str, str] = field(default_factory=dict)
    #: This site's models: those being served, then (`held`) those that it has on disk.
    served: Sequence[KnownModel] = ()
    held: Sequence[KnownModel] = ()
    entries: Sequence[CatalogEntry] = field(default_factory=catalog)
    #: Other sites' models. They come last, so that no other site can change what a name in the catalog means.
    remote: Sequence[KnownModel] = ()
    #: The URL of a mirror of the Hugging Face hub.
    endpoint: str = ""
    #: The models of the sites whose texts are trusted. Spelt as they are listed, they come before a download.
    trusted: Sequence[KnownModel] = ()

    def resolve(self, typed: str) -> str:
        """Resolve what the user typed to a path, a hub name, a `root:` hash, or the name of another site's model.

        Raises ModelError with the candidates if the name is ambiguous, and UnknownModel with near matches.
        """
        if len(typed) > MAX_NAME_CHARACTERS:
            return typed
        name = without_url(typed.strip(), self.endpoint)
        if is_path(name) or name.startswith("root:"):
            return name
        aliases = [KnownModel(target, target, (alias,)) for alias, target in self.aliases.items()]
        alias = _only(name, [each for each in aliases if words(name) == words(each.aliases[0])])
        if alias is not None:
            name = without_url(alias, self.endpoint)
            if is_path(name) or name.startswith("root:"):
                return name
        if "/" in name:
            return self._hub_name(name.rstrip("/").removesuffix(":latest"))
        served, held = _spelt_so(name, self.served), _spelt_so(name, self.held)
        is_listed = served or held or any(name_key(each.name) == name_key(name) for each in self.trusted)
        if not is_listed:  # `coder++` stands for `coder` only where no model is called so
            served, held = self.served, self.held
        found = _find(name, served) or _find(name, held) or self._trusted(name)
        found = found or self._listed(name) or _find(name, self.remote)
        if found is None:
            raise self._unknown(name)
        return found

    def _trusted(self, name: str) -> str | None:
        """A trusted site's model of this spelling, unless any site has the model that the catalog calls so."""
        found = _find(name, [each for each in self.trusted if name_key(each.name) == name_key(name)])
        with suppress(ModelError):
            if found and (listed := self._listed(name)):
                present = {each.target.casefold() for each in (*self.served, *self.held, *self.remote)}
                return listed if listed.casefold() in present else found
        return found

    def _hub_name(self, name: str) -> str:
        """Correct the letter case of a hub name's repository to match a known model. The hub itself ignores case."""
        typed = repository_of(name)
        known = [repository_of(each.name) for each in (*self.served, *self.held)]
        if typed in known:
            return name
        known += [repository for entry in self.entries for repository in (entry.model, entry.gguf)]
        known += [repository_of(each.name) for each in self.remote]
        return next((each for each in known if each.casefold() == typed.casefold()), typed) + name[len(typed) :]

    def _listed(self, name: str) -> str | None:
        """Look a name up in the catalog, or return None. A local folder with the repository's name takes precedence."""
        base, quantisation = split_quantisation(name)
        entry = self._entry(base)
        if entry is None:
            return None
        if not quantisation or quantisation in _UNQUANTISED:
            folders = [each for each in (*self.served, *self.held) if not repository_of(each.name)]
            folder = last_part(entry.model).casefold()
            return next((each.target for each in folders if each.name.casefold() == folder), entry.model)
        if not entry.gguf:
            raise ModelError(
                f"{base} is {entry.model}, of which no GGUF files are known here: name a repository that has them, "
                f"as in OWNER/{last_part(entry.model)}-GGUF:{quantisation}"
            )
        return f"{entry.gguf}:{quantisation}"

    def _entry(self, name: str) -> CatalogEntry | None:
        wanted = _untuned(name)
        found = [each for each in self.entries if wanted in map(_untuned, each.names)]
        if not found and not self._family(name)[1:]:  # `deepseek-r1` is a repository, and a family of smaller ones
            found = [each for each in self.entries if wanted == _untuned(last_part(each.model))]
        return found[0] if found else None

    def _family(self, name: str) -> list[str]:
        """The short names in the catalog that begin with the words of `name`."""
        wanted = words(name)
        return [each.names[0] for each in self.entries if wanted and words(each.names[0])[: len(wanted)] == wanted]

    def _unknown(self, name: str) -> ModelError:
        wanted = words(name)
        present = [each.name for each in (*self.served, *self.held, *self.remote)]
        family = [each for each in present if wanted and words(last_part(each))[: len(wanted)] == wanted]
        is_present = {each.names[0] for each in self.entries if each.model in family}
        family = list(dict.fromkeys([*family, *(each for each in self._family(name) if each not in is_present)]))
        if len(family) > 1:
            return _ambiguous(name, family)
        near = family or self._near(wanted, present)
        hint = f"did you mean {' or '.join(near)}? Otherwise give" if near else "give"
        return UnknownModel(
            f"no model is called {name!r:.100}: {hint} a name from `mesh list --all`, a folder, a .gguf file, or a "
            f"Hugging Face id or URL, {EXAMPLE}"
        )

    def _near(self, wanted: tuple[str, ...], present: Sequence[str]) -> list[str]:
        """The names that are spelt most like `wanted`. If that is a family of the catalog, its sizes."""
        names = [*self.aliases, *present, *(each for entry in self.entries for each in entry.names)]
        families: dict[str, list[str]] = {}
        for name in (entry.names[0] for entry in self.entries):
            families.setdefault("-".join(words(name.partition(":")[0])), []).append(name)
        single = {"-".join(words(last_part(each))): each for each in reversed(names)}
        close = difflib.get_close_matches("-".join(wanted), families.keys() | single.keys(), cutoff=0.7)
        if close and close[0] not in single:
            return families[close[0]][:MAX_LISTED]
        return [single[each] for each in close if each in single]


def _untuned(name: str) -> tuple[str, ...]:
    return tuple(word for word in words(name) if word not in _TUNED and word != "meta")


def _spelt_so(name: str, models: Sequence[KnownModel]) -> Sequence[KnownModel]:
    """The models that are called `name` with the same separators."""
    return [each for each in models if name_key(name) in map(name_key, each.spellings)]


def _find(name: str, models: Sequence[KnownModel]) -> str | None:
    """Return the target of the model called `name`, matching exactly or else by `words`. None if there is no match."""
    wanted = words(name)
    exact = [each for each in models if name in (*each.spellings, each.target)]
    return _only(name, exact or [each for each in models if wanted and wanted in map(words, each.spellings)])


def _only(name: str, models: Iterable[KnownModel]) -> str | None:
    """Return the path or hub name that `models` share, or None if empty. Raises ModelError if they differ."""
    targets = list(dict.fromkeys(each.target for each in models))
    if len(targets) > 1:
        raise _ambiguous(name, targets)
    return targets[0] if targets else None


def _ambiguous(name: str, candidates: Sequence[str]) -> ModelError:
    more = f", and {len(candidates) - MAX_LISTED} more" if len(candidates) > MAX_LISTED else ""
    return ModelError(f"{name!r:.100} could be several models: name one of {', '.join(candidates[:MAX_LISTED])}{more}")
