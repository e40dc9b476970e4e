"""The inventory of this site's models, published as the gossip entry "held"."""

from __future__ import annotations

import fnmatch
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from mesh.common.memo import LastResult
from mesh.daemon.host.weights.holdings import (
    MAX_HELD,
    described,
    has_root,
    modelfile_key,
    models_below,
    of_folder,
    of_hub,
    of_store,
    read_converted,
    read_files,
    read_fingerprints,
    read_held,
    read_hub,
    read_modelfiles,
    read_ollama_names,
    recognised,
    shared_roots,
    size_of,
    with_models,
)
from mesh.daemon.host.weights.sharing import FileSharing, is_shared_file, tag
from mesh.daemon.host.weights.withheld import effective, fits, unmatched
from mesh.models.converted import is_converted
from mesh.models.files import PEFT_WEIGHTS
from mesh.models.gguf_names import is_gguf, without_gguf
from mesh.models.hub import HubName
from mesh.names.drafts import source_of, weight_bytes
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.folders import FoundModel
from mesh.names.forms import ollama_listed_name, repository_of
from mesh.names.rules import is_among
from mesh.weights.calls import StoredModel

logger = logging.getLogger(__name__)

#: Sites announce the fingerprint of a projector under the name of its model with this suffix.
PROJECTOR_SUFFIX = "#projector"
#: What gossip has of a private model beside its tag.
_TAGGED = ("layers", "whole", "bytes", "total", "cached")


class LocalModels:
    """The inventory of local models: the store's contents, and the folders that jobs have opened.

    `withhold` lists patterns of models that are not sent to other sites. `publish` writes this site's gossip entry, and
    `held` returns the entries of all sites. `folders` are those whose models are shared: see the module `sharing`.
    """

    def __init__(
        self,
        site: str,
        *,
        withhold: Sequence[str],
        publish: Callable[[dict[str, Any]], None],
        held: Callable[[], Mapping[str, Any]],
        sharing: FileSharing | None = None,
        folders: Sequence[Path] = (),
    ) -> None:
        self.site = site
        self.sharing = sharing or FileSharing(site)
        self._folders_shared = _with_targets(folders)
        self._withhold = tuple(withhold)
        self._publish = publish
        self._held = held
        #: What the store holds, and the names of the opened folders by their paths.
        self.rows: list[StoredModel] = []
        self.opened: dict[str, str] = {}
        #: The sizes of the models in the Hugging Face cache, by name. Other sites can fetch only those that a job has
        #: opened.
        self.hub: dict[str, int] = {}
        self._hub_converted: set[str] = set()
        #: The folders of the repositories there that Isthmus has downloaded, by `OWNER/NAME`.
        self._downloaded: dict[str, Path] = {}
        self._folders_downloaded: tuple[Path, ...] = ()
        #: The GGUF models in the site's folder and stores, by name.
        self.found: dict[str, FoundModel] = {}
        self._paths_found: set[str] = set()
        #: The content ids of the opened folders, by their paths.
        self._contents: dict[str, str] = {}
        #: The rows that this site would publish of its private models, each after its tag.
        self._private: list[tuple[bytes, dict[str, Any]]] = []
        self._recognised: dict[str, Callable[[Any, dict[bytes, tuple[bytes, str]]], Any]] = defaultdict(
            lambda: LastResult(recognised)
        )
        self._with_own = LastResult(with_models)
        #: The present fingerprints of the site's own models that jobs have used, by name and path.
        self.fingerprints: dict[tuple[str, str], Fingerprint] = {}
        #: The last of them that were known. A file may be missing for a while before another takes its place.
        self._last_known: dict[tuple[str, str], Fingerprint] = {}
        self._cache: dict[str, int] = {}
        self._sizes: dict[str, int] = {}
        self._borrowed: set[str] = set()
        #: Whether a site is in the mesh now.
        self.alive: Callable[[str], bool] = lambda site: False
        #: Returns the last entries of the sites that sleep. Their models are listed, and nothing is fetched by them.
        self.asleep: Callable[[], Mapping[str, Any]] = dict
        #: Whether a site sleeps when it is idle.
        self.may_sleep: Callable[[str], bool] = lambda site: False

    def publish_folder(self, folder: Path) -> None:
        """Announce in gossip the models that are in the site's `models` folder."""
        for path in models_below(folder)[:MAX_HELD]:
            self.opened[str(path)] = path.name
        if self.opened:
            self._tell()

    def is_shared(self, path: str) -> bool:
        """Whether the site's own model at this path is shared."""
        return is_shared_file(_sources_of(path), self._paths_found, (*self._folders_shared, *self._folders_downloaded))

    def keeps_name(self, path: str, name: str) -> bool:
        """Whether this site's administrators may load the private model at this path by its name."""
        return self.site not in self.borrowers(name) and not any(map(self.sharing.was_protected, _sources_of(path)))

    def is_shared_row(self, row: StoredModel) -> bool:
        """Whether a model of the store is shared."""
        return self.sharing.is_shared_copy(row["root"]) if row["cached"] else self.is_shared(row["path"])

    def is_shared_root(self, root: bytes) -> bool:
        """Whether the model with this root hash is known to be shared, here or at another site."""
        rows = (row for row in self.rows if has_root(row, root))
        return self.sharing.is_shared_copy(root) or any(map(self.is_shared_row, rows)) or root in self._shared_roots()

    def is_private_root(self, root: bytes) -> bool:
        """Whether this site has, or is getting, private files with this root hash."""
        is_here = self.sharing.is_private_copy(root) or any(has_root(row, root) for row in self.rows)
        return is_here and not self.is_shared_root(root)

    def is_private_at_hub(self, name: str) -> bool:
        """Whether a hub name's repository is one that Isthmus has not downloaded into the Hugging Face cache."""
        return repository_of(name).casefold() not in map(str.casefold, self._downloaded)

    def _shared_roots(self) -> set[bytes]:
        return set().union(*(shared_roots(entry) for site, entry in self._held().items() if site != self.site))

    async def note_shared(self, roots: Collection[bytes] = ()) -> None:
        """Record and publish that these copies are shared, and those that another site lists."""
        copies = {row["root"] for row in self.rows if row["cached"]}
        new = [root for root in {*roots, *(copies & self._shared_roots())} if not self.sharing.is_shared_copy(root)]
        for root in new:
            self.sharing.note_copy(root, is_shared=True)
        if copies.intersection(new):
            self._tell()
        await self.sharing.save()

    def entries(self) -> Mapping[str, Any]:
        """The `recognised` gossip entries of all sites."""
        return self.recognised(self._held())

    def recognised(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        """Gossip entries by site, with the private models that this site may know of among their `models`."""
        in_use = self.sharing.in_use()
        own = [(each, row) for each, row in self._private if not row["cached"] or row["root"] in in_use]
        known = {tag(root): (root, name) for root, name in in_use.items()}
        known |= {each: (row["root"], row["name"]) for each, row in own}
        known |= {
            tag(self._contents[path].encode()): (b"", name)
            for path, name in self.opened.items()
            if path in self._contents
        }
        return {
            site: self._with_own(entry, [row for _, row in own])
            if site == self.site
            else self._recognised[site](entry, known)
            for site, entry in entries.items()
        }

    def describe(self, *, private: bool = True) -> list[dict[str, Any]]:
        """The rows of `models` in `mesh status --json`. Paths and private models are included only if `private`."""
        in_use = self.sharing.in_use()
        rows = [
            {**row, "root": row["root"].hex()}
            for row in self.rows
            if self.is_shared_row(row) or (private and (not row["cached"] or row["root"] in in_use or "staged" in row))
        ]
        known = {row["path"] for row in self.rows}
        for path, name in self.opened.items():
            if path not in known and (private or self.is_shared(path)):
                rows.append({"root": "", "name": name, "path": path, "cached": False})
        return rows if private else [{key: row[key] for key in row if key != "path"} for row in rows]

    def holdings(self, *, private: bool = False) -> list[dict[str, Any]]:
        """List the models that each site holds, for the command `mesh models`: this site first, then the others.

        `private` adds the site's own private models, and those of the jobs that it serves.
        """
        held = {**self.asleep(), **{site: entry for site, entry in self._held().items() if self.alive(site)}}
        entries = self.recognised(held) if private else held
        others = [described(site, entry) for site, entry in sorted(entries.items()) if site != self.site]
        entry = self._announcement()
        if private:
            in_use = self.sharing.in_use()
            rows = [row for _, row in self._private_rows() if not row["cached"] or row["root"] in in_use]
            entry |= {"models": [*entry["models"], *rows], "hub": self._hub_rows(lambda name: True)}
        own = described(self.site, entry)
        for name in sorted(self.found.keys() - {row["name"] for row in own["models"]}):  # too many, or withheld
            file = self.found[name]
            row = of_folder(name, file.size_bytes) | {"stat": [file.size_bytes, file.modified_s]}
            own["models"] += described(self.site, {"models": [row]})["models"]
        return [own, *others]

    def files(self) -> set[str]:
        """The names of this site's models that are a file NAME.gguf."""
        opened = (*self.opened.items(), *((row["path"], row["name"]) for row in self.rows if not row["cached"]))
        names = {name for path, name in opened if name not in self.found and f"{name}.gguf" in _paths_of(path)}
        return names | {name for name, found in self.found.items() if not found.is_blob}

    def files_elsewhere(self) -> set[str]:
        """The `files` of the other sites."""
        entries = {**self.asleep(), **self._held()}
        return {name for site, entry in entries.items() if site != self.site for name in read_files(entry)}

    def ollama_names(self, trusts: Callable[[str], bool]) -> dict[str, tuple[str, ...]]:
        """What ollama calls the models of the other sites that this site `trusts`, by their listed names."""
        names: dict[str, tuple[str, ...]] = {}
        for site, entry in {**self.asleep(), **self._held()}.items():
            for name in read_ollama_names(entry) if site != self.site and trusts(site) else ():
                listed = ollama_listed_name(name)
                names[listed] = (*names.get(listed, ()), name)
        return names

    def knows_modelfiles(self) -> bool:
        """Whether any model of the mesh may have a Modelfile."""
        return any(each.manifest for each in self.found.values()) or any(map(read_modelfiles, self._held().values()))

    def modelfiles_elsewhere(self, name: str) -> dict[str, bytes]:
        """The other sites that have a Modelfile for a model's name, each with its version."""
        key = modelfile_key(name)
        versions = {site: read_modelfiles(entry).get(key) for site, entry in self._held().items() if site != self.site}
        return {site: version for site, version in versions.items() if version and self.alive(site)}

    def modelfiles_of_sleepers(self, trusts: Callable[[str], bool]) -> dict[str, bytes]:
        """The versions of the Modelfiles at the other sites that may sleep and that this site `trusts`, by name."""
        by_name: dict[str, bytes] = {}
        for site, entry in self._held().items():
            if site != self.site and self.may_sleep(site) and trusts(site):
                versions = read_modelfiles(entry)
                keys = {row["name"]: modelfile_key(row["name"]) for row in read_held(entry)}
                by_name |= {name: versions[key] for name, key in keys.items() if key in versions}
        return by_name

    def needing_pytorch(self) -> set[str]:
        """The names of all sites' safetensors, but for those that their holder says llama.cpp converts."""
        others = [entry for site, entry in self._held().items() if site != self.site]
        at_hub = (*self.hub, *(name for entry in others for name in read_hub(entry)))
        names = {name for name in at_hub if (parsed := HubName.parse(name)) and not parsed.is_gguf}
        names = names.union(self._folders(_has_safetensors), *(read_files(entry, "safetensors") for entry in others))
        return names.difference(self._converted(), *map(read_converted, others))

    def _converted(self) -> set[str]:
        return self._folders(_is_converted) | self._hub_converted

    def _folders(self, is_wanted: Callable[[str], bool]) -> set[str]:
        folders = (*self.opened.items(), *((row["path"], row["name"]) for row in self.rows))
        return {name for path, name in folders if is_wanted(path)}

    def store_changed(self, rows: list[StoredModel], cache: dict[str, int]) -> None:
        """Record the store's latest list of models and its cache usage, and publish them."""
        self.rows, self._cache = rows, cache
        self._tell()

    def disk_changed(self, figures: dict[str, int]) -> None:
        """Publish the room of a cache that is empty, because its store has never run."""
        if "used" not in self._cache and figures != self._cache:
            self.store_changed(self.rows, figures)

    def hub_changed(self, sizes: dict[str, int], converted: Collection[str], downloaded: dict[str, Path]) -> None:
        """Record the models that the hub's cache holds, with their sizes in bytes, and which need no PyTorch.

        `downloaded` has the folder of each repository that Isthmus has downloaded, by `OWNER/NAME`.
        """
        if (sizes, set(converted), downloaded) != (self.hub, self._hub_converted, self._downloaded):
            self.hub, self._hub_converted, self._downloaded = sizes, set(converted), downloaded
            self._folders_downloaded = _with_targets(downloaded.values())
            self._tell()

    def found_changed(self, found: dict[str, FoundModel]) -> None:
        """Record the GGUF models in the site's folder and stores."""
        if found != self.found:
            self.found = found
            self._paths_found = {path for each in found.values() for path in _sources_of(each.path)}
            self._tell()

    def is_replaced(self, name: str, path: str, present: Fingerprint) -> bool:
        """Whether one of the site's own models was last known with another fingerprint than `present`."""
        return present not in (UNKNOWN, self._last_known.get((name, path), present))

    def note_fingerprint(self, name: str, path: str, present: Fingerprint) -> None:
        """Record and publish the fingerprint of one of the site's own models."""
        if present != self.fingerprints.get((name, path), UNKNOWN):
            others = [each for each in self.fingerprints.items() if each[0] != (name, path)]
            self.fingerprints = dict([*others, ((name, path), present)][-MAX_HELD:])
            self._last_known = {
                key: self._last_known[key] if each == UNKNOWN else each for key, each in self.fingerprints.items()
            }
            self._tell()

    def announced_fingerprints(self, name: str) -> dict[str, set[str]]:
        """The `Fingerprint.sampled` of the models that each site has under a name, this site included."""
        others = {site: read_fingerprints(entry, name) for site, entry in self._held().items()}
        own = {each.sampled for (known, _), each in self.fingerprints.items() if is_among(name, [known])}
        return others | {self.site: own - {""}}

    def forget(self, paths: Collection[str]) -> None:
        """Stop announcing model folders that jobs once opened and that have since been deleted or replaced."""
        self.opened = {path: name for path, name in self.opened.items() if path not in paths}
        self._contents = {path: content for path, content in self._contents.items() if path not in paths}
        self._tell()

    def note_opened(self, path: str, name: str, content: str = "", *, for_shard: bool = False) -> None:
        """Record a model folder that a job has opened, as its owner or `for_shard`, and its content id."""
        borrowed = set(self._borrowed)
        if not for_shard:
            self._borrowed.discard(name)
        elif name not in self.opened.values() and without_gguf(name) not in self.found:
            self._borrowed.add(name)
        is_new = path not in self.opened and len(self.opened) < MAX_HELD
        if is_new:
            self.opened[path] = name
        if is_changed := bool(content) and path in self.opened and self._contents.get(path) != content:
            self._contents[path] = content
        if is_new or is_changed or borrowed != self._borrowed:
            self._tell()

    def borrowers(self, name: str) -> set[str]:
        """The sites that have a model's files, but know them by this name only through another site's job."""
        names = {site: read_files(entry, "borrowed") for site, entry in self._held().items()}
        return {site for site, own in (names | {self.site: self._borrowed}).items() if is_among(name, own)}

    def withheld(self, name: str, path: str) -> bool:
        """Whether the setting `withhold` forbids sending a model to other sites."""
        if not self._withhold:
            return False
        found = self.found.get(without_gguf(name))
        texts = [name, without_gguf(name), *_paths_of(path), *(_paths_of(found.path) if found else ())]
        patterns = effective(self._withhold, [*texts, *self._names_and_paths()])
        return any(fits(text, pattern) for text in texts for pattern in patterns)

    def warn_of_unmatched(self) -> None:
        """Log the patterns of `withhold` that match no local model, because they may be misspelt."""
        for pattern in unmatched(self._withhold, self._names_and_paths()):
            logger.warning("withhold: %r matches no model that is here so far", pattern)

    def _names_and_paths(self) -> list[str]:
        names = [*self.opened.values(), *self.found, *(row["name"] for row in self.rows)]
        paths = [*self.opened, *(each.path for each in self.found.values()), *(row["path"] for row in self.rows)]
        return [*names, *(each for path in paths for each in _paths_of(path))]

    def _tell(self) -> None:
        self._private = self._private_rows()
        entry = self._announcement()
        tagged = [{key: row[key] for key in _TAGGED} | {"root": each, "name": ""} for each, row in self._private]
        try:
            self._publish(entry | {"private": tagged[: MAX_HELD - len(entry["models"]) // 2]})
        except ValueError as error:  # with many devices and jobs the site's entries may be too large together
            logger.warning("the models of this site were not published: %s", error)

    def _twins(self, rows: Sequence[StoredModel]) -> dict[str, tuple[StoredModel, str]]:
        """For each of ollama's names whose blob one of the `rows` has hashed, that row and its `Fingerprint.sampled`.

        The store lists a blob under one name only. Other sites need the root of each, also while this site sleeps.
        """
        blobs = {file.path: file.sole_blob for file in self.found.values() if file.sole_blob}
        sampled = {path: present.sampled for (_, path), present in self.fingerprints.items()}
        hashed: dict[str, tuple[StoredModel, str]] = {}
        for row in rows if blobs else ():
            paths = _paths_of(row["path"])
            for link in blobs.keys() & paths:
                # `_paths_of` remembers the blob that was hashed, and `ollama create` may have moved the link since.
                if sampled.get(link) and blobs[link] in map(os.path.basename, paths):
                    hashed[blobs[link]] = (row, sampled[link])
        offered = ((name, file) for name, file in self.found.items() if file.sole_blob in hashed)
        return {name: hashed[file.sole_blob] for name, file in offered if not self.withheld(name, file.path)}

    def _unwithheld(self) -> list[StoredModel]:
        return [row for row in self.rows if not row.get("staged") and not self.withheld(row["name"], row["path"])]

    def _size_of(self, path: str) -> int:
        if path not in self._sizes:
            self._sizes[path] = size_of(path)
        return self._sizes[path]

    def _private_rows(self) -> list[tuple[bytes, dict[str, Any]]]:
        """The rows of this site's private models, each after its tag. The newest come first."""
        stored = [row for row in self._unwithheld() if not self.is_shared_row(row)]
        found = [(tag(row["root"]), row["path"], of_store(row)) for row in stored]
        hashed = {row["path"] for row in self.rows}
        found += [
            (tag(self._contents[path].encode()), path, of_folder(name, self._size_of(path)))
            for path, name in self.opened.items()
            if path in self._contents and not (path in hashed or self.is_shared(path) or self.withheld(name, path))
        ]
        for _, path, row in found:
            if row["whole"] and (stat := _stat_of(path, row["total"])):
                row["stat"] = list(stat)
        return [(each, row) for each, _, row in reversed(found)]

    def _hub_rows(self, is_wanted: Callable[[str], bool]) -> list[list[Any]]:
        names = (name for name in self.hub if is_wanted(name) and not self.withheld(name, name))
        return of_hub([[name, self.hub[name]] for name in names])

    def _announcement(self) -> dict[str, Any]:
        """This site's gossip entry, without its private models."""
        rows = list(filter(self.is_shared_row, self._unwithheld()))
        opened = {path: name for path, name in self.opened.items() if self.is_shared(path)}
        announced = [of_store(row) for row in rows[:MAX_HELD]]
        known = {row["path"] for row in self.rows}
        twins = self._twins(rows)

        def row_of(name: str, size_bytes: int) -> dict[str, Any]:
            return of_store(twins[name][0]) | {"name": name} if name in twins else of_folder(name, size_bytes)

        for path, name in list(opened.items())[: MAX_HELD - len(announced)]:
            is_listed = name in twins and any(row["name"] == name and not row["cached"] for row in announced)
            if not (path in known or is_listed or self.withheld(name, path)):
                announced.append(row_of(name, self._size_of(path)))
        # A copy in the cache may have a file's former content, so it must not hide that file from the other sites.
        named = {row["name"] for row in announced if row["whole"] and not row["cached"]}
        for name, found in self.found.items():
            if len(announced) < MAX_HELD and name not in named and not self.withheld(name, found.path):
                announced.append(row_of(name, found.size_bytes))
        paths = {name: path for path, name in opened.items()} | {row["name"]: row["path"] for row in rows}
        for row in (row for row in announced if row["whole"]):
            if not row["cached"] and (file := self.found.get(row["name"])):
                row["stat"] = [file.size_bytes, file.modified_s]
            elif stat := _stat_of(paths.get(row["name"], ""), row["total"]):
                row["stat"] = list(stat)
        hub = self._hub_rows(lambda name: not self.is_private_at_hub(name))
        safetensors, converted = self._folders(_has_safetensors), self._converted()
        more: dict[str, list[Any]] = {"hub": hub}
        kinds = {"files": self.files(), "safetensors": safetensors, "converted": safetensors & converted}
        for key, names in (kinds | {"borrowed": self._borrowed}).items():
            more[key] = [index for index, row in enumerate(announced) if row["name"] in names]
        more["hub_converted"] = [index for index, (name, _) in enumerate(hub) if name in converted]
        offered = filter(None, (self.found.get(row["name"]) for row in announced))
        more["ollama"] = sorted({name for each in offered if each.manifest for name in each.spellings})
        # Other sites can also ask for a model that is not announced, once a job has opened it.
        named = {row["name"] for row in announced} | set(self.opened.values())
        versions = {name: each.modelfile_version for name, each in self.found.items() if name in named}
        models = {(name, Path(path).parent) for name, path in self.fingerprints if self.is_shared(path)}
        more["fingerprints"] = [
            [modelfile_key(name), each.sampled]
            for (name, path), each in self.fingerprints.items()
            if each.sampled and not self.withheld(model := name.removesuffix(PROJECTOR_SUFFIX), path)
            if self.is_shared(path) or (model != name and (model, Path(path).parent) in models)
        ]
        unread = sorted((named & twins.keys()) - {name for name, _ in self.fingerprints})
        more["fingerprints"] += [[modelfile_key(name), twins[name][1]] for name in unread]
        more["modelfiles"] = [[modelfile_key(name), version] for name, version in versions.items() if version]
        return {"models": announced, "cache": self._cache, **{key: value for key, value in more.items() if value}}


@lru_cache(maxsize=4096)
def _paths_of(path: str) -> tuple[str, ...]:
    """A model's path, and for a GGUF model the paths and the name of its file, which jobs open through links."""
    file = source_of(Path(path)) if path else Path()
    return (path, str(file), os.path.realpath(file), file.name) if is_gguf(file.name) else (path,)


@lru_cache(maxsize=4096)
def _sources_of(path: str) -> tuple[str, ...]:
    """The file or folder that a model's path stands for, with and without its links followed.

    Jobs open a GGUF file and an adapter through a folder of links, whose own place says nothing.
    """
    source = source_of(Path(path))
    if os.path.islink(source / PEFT_WEIGHTS):  # noqa: PTH114 - that of Path raises without permission
        source = link.parent if (link := (source / PEFT_WEIGHTS).readlink()).is_absolute() else source
    return (os.path.normpath(source.absolute()), os.path.realpath(source)) if path else ()


def _with_targets(folders: Iterable[Path]) -> tuple[Path, ...]:
    return tuple({each for folder in folders for each in (folder.absolute(), Path(os.path.realpath(folder)))})


@lru_cache(maxsize=4096)
def _has_safetensors(path: str) -> bool:
    try:
        return any(Path(path).glob("*.safetensors"))
    except OSError:
        return False


@lru_cache(maxsize=4096)
def _is_converted(path: str) -> bool:
    return _has_safetensors(path) and is_converted(Path(path))


@lru_cache(maxsize=4096)
def _stat_of(path: str, total_bytes: int) -> tuple[int, int] | None:
    """The size and the time of a model's weight files, without its tokenizer. `total_bytes` only keys the cache."""
    try:
        source = source_of(Path(path))
        return (size, int(source.stat().st_mtime)) if path and (size := weight_bytes(source)) else None
    except OSError:
        return None


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Whether a name matches one of the glob patterns."""
    return any(fnmatch.fnmatch(name, pattern) for pattern in patterns)
