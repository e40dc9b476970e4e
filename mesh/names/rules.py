"""What a model's name means. Pure, and the only place that decides it: for HTTP, gRPC, the commands and trainings.

A name is parsed once into a `ModelRef`, and looked up in a `ModelIndex`.

Terms:

- *Content* is a model's files as they are at one time. A name leads to content, and a job serves the content that it
  began with.
- A *root* is the hash of all of the content. A *fingerprint* is a hash of samples, which tells contents apart quickly.
  Where it is unknown, names decide alone.
- A *hub name* is `owner/repository` at Hugging Face. The *catalog* has short names for those, such as `smollm2:135m`.
- An *alias* is a name that this peer's operator has configured. A *trusted* site is one that `trust_texts` lists.
- A site *lists* each model on its disk under one name. A model is *startable* if the caller's request may load it.
- A job is *foreign* if it was submitted at another site, whichever peer owns it now.
- A job's *companions* are its further files: an adapter, its base, a projector, a draft model or a draft head.
- A job is *protected* if its constraints or its named users keep something from somebody.

Rules from a name to a model (`ModelIndex.model`):

1. A path, a root, and a hub name with its commit are exact, so they never mean another model whose name ends alike.
2. Any other name means the first match in this list. Untrusted sites come last, so that they cannot take over a name.
   - A relative path that exists, or a model that was published here.
   - An alias.
   - The model of a job that was submitted here.
   - A model on this site's disk.
   - A trusted site's model, spelt as that site or its ollama lists it. But if the catalog has the name too, and any
     site has the catalog's model, the name means that model.
   - The catalog's model.
   - Any other site's model or job.
3. Case, separators, `:latest` and `.gguf` are ignored, unless they tell listed models apart. So a name that is spelt
   exactly as it is listed always means its own model.
4. Among other sites' models of one name, a trusted site's own file wins over copies, which may have its former content.

Rules from a name to its jobs (`ModelIndex.route`):

5. A job's id means that job, and a service's name means the one job that holds it (`mesh.daemon.jobs.revisions`). A job
   also answers to the names of its adapters and model. But a foreign job takes no name that means something here: none
   of this site's files, aliases and published models, no hub name and no name of the catalog. Only its model's own name
   counts, if the name means that model: it is the same hub name, a model that a trusted site shares, or a file with the
   exact name and the size of the catalog's.
6. The name of a file or folder at this site leads to the jobs that serve its present content, whichever of its names
   loaded them, so that one model is not loaded twice. Without such a file, the name leads to the content that the sites
   now have under it.
7. After a file is replaced, a job of the new content gets the new requests, and the former job finishes those that it
   has. If the new content has no job, a request starts one, with two exceptions in which the former job answers:
   somebody has submitted it, so that a new job would lack its constraints, or the caller may load nothing. The same
   holds when a companion is replaced.
8. Among several jobs of a model, a request prefers those that its user may use, then those that the user has submitted,
   then protected ones, and then those that this peer owns. But it does not wait for this peer's job if an equal one
   elsewhere is ready (`choose`).
9. A name without a job loads a model only if that model is startable, so a typo downloads nothing. No name loads the
   content of a protected job that the user may use: that job answers, and if it has failed, the request is refused.
   So is a request of its submitter, or of a site's account that it names, while its owner is down.

Rules for both:

10. Removing a name removes its model, or all of its repository, unless a job needs those files under any name.
11. A tie between different models is refused with the candidates, because a guess could answer from the wrong model.

Example: a request for `Coder:latest` loads this site's `coder.gguf` (rules 3 and 9). You rename a new file over that
one. The next request for `coder` starts a job of the new file (rule 7), and the first job's id still leads to the
former content (rule 5).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from mesh.errors import JobNotFound, MeshError, ModelError, RequestError
from mesh.models.gguf_names import QUANTISATION, is_gguf, quantisation_of, without_gguf
from mesh.models.hub import MAIN, HubName
from mesh.names import refusals
from mesh.names.catalog import catalog, entry_called
from mesh.names.entries import JobLocation, KnownModel, ModelFile, RemoteModel, ServiceName
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.forms import (
    LATEST,
    is_path,
    last_part,
    listed_name,
    name_key,
    repository_of,
    split_quantisation,
    without_snapshots,
    words,
)
from mesh.names.reference import Form, ModelRef, parse
from mesh.protocol.job_states import ENDED, JobState

if TYPE_CHECKING:
    from mesh.names.folders import FoundModel

#: Gossip carries only the end of a long name, after this mark.
_CUT: Final = "..."
#: Quantisation tags that mean the original checkpoint.
_UNQUANTISED: Final = ("FP16", "BF16")
#: By which factor a model's parameters may differ from the catalog's number, which is rounded.
_SAME_SIZE: Final = 1.3


class Route(NamedTuple):
    """Where a name leads: to the live `jobs` that serve it, or without any to the startable model `name`."""

    name: str
    jobs: Sequence[JobLocation] = ()


class LocalModel(NamedTuple):
    """A model's file or folder at this site."""

    #: The name under which the site offers it; empty if it does not.
    listed: str
    path: str
    fingerprint: Fingerprint = UNKNOWN


class _Fit(IntEnum):
    """How well a job suits the name of a file at this site. Only the jobs that suit it best answer."""

    NONE = 0
    #: It serves the file under another name, and nobody holds it, or it is another user's and protected.
    TWIN = 1
    #: It serves the file's former content, and somebody holds it: a new job would lack its constraints.
    FORMER = 2
    PRESENT = 3
    #: It is this peer's, and was submitted with a file of the same name that the site does not offer (rule 2).
    NAMESAKE = 4


@dataclass(frozen=True, slots=True)
class ModelIndex:
    """All that one user's names can mean at one peer. Folders, stores, the hub's cache, jobs and gossip fill it."""

    #: The operator's aliases.
    aliases: Mapping[str, str] = field(default_factory=dict)
    #: This site's models: those being served, then (`held`) those that it has on disk.
    served: Sequence[KnownModel] = ()
    held: Sequence[KnownModel] = ()
    #: Other sites' models. They come last, so that no other site can change what a name in the catalog means.
    remote: Sequence[KnownModel] = ()
    #: Those of the sites whose texts are trusted. Spelt as they are listed, they come before a download.
    trusted: Sequence[KnownModel] = ()
    #: The names that ollama has for those, by their listed names.
    ollama_names: Mapping[str, Collection[str]] = field(default_factory=dict)
    #: The URL of a mirror of the Hugging Face hub.
    endpoint: str = ""
    #: The names that mean themselves: of published models, and of what exists as a relative path.
    literal: Collection[str] = ()
    #: The GGUF files and the paths of the checkpoints that this site offers, by name.
    files: Mapping[str, FoundModel] = field(default_factory=dict)
    folders: Mapping[str, str] = field(default_factory=dict)
    #: The present fingerprints of the `paths` of the name that is looked up.
    fingerprints: Mapping[str, Fingerprint] = field(default_factory=dict)
    #: Returns the `Fingerprint.sampled` of each model that some site announces under a name.
    announced: Callable[[str], Collection[str]] = field(default_factory=lambda: lambda name: ())
    #: The jobs of the mesh, with this peer's ended ones.
    jobs: Sequence[JobLocation] = ()
    #: The names that the user's request may load, and whether any request may; None if that is unknown.
    startable: Collection[str] = ()
    loads: bool | None = None
    #: The startable models of sites that `trust_texts` does not list. They stand in for no model of the hub.
    unvouched: Collection[str] = ()

    # -- from a name to a model

    def resolve(self, typed: str) -> str:
        """Parse a name, and return its `model`."""
        return self.model(parse(typed, self.endpoint))

    def model(self, ref: ModelRef) -> str:
        """What to submit for a name: a path, a hub name, a root, or the name under which a site offers the model.

        Raises ModelError with the candidates if the name is ambiguous, and UnknownModel with near matches.
        """
        if ref.form in (Form.SHORT, Form.QUALIFIED) and ref.typed not in self.literal:
            aliased = [target for alias, target in self.aliases.items() if alias == ref.name]
            if not aliased and ref.name not in map(self._listed_as, self.files):
                aliased = self._aliased(ref.name)
            if target := _only(ref.name, aliased):
                ref = parse(target, self.endpoint)
        if ref.problem:
            raise ModelError(ref.problem)
        listed = self._listed_as(name) if "/" in ref.typed and (name := self.offered(ref)) else ""
        if ref.form is Form.PATH or ref.typed in self.literal:
            path = ref.name if ref.form is Form.PATH else ref.typed
            # A job is called by its path's last part, which may be the listed name of another file.
            return listed if listed and name_key(listed) != name_key(last_part(path)) else path
        if ref.form is Form.QUALIFIED:
            return listed or self._in_ollama_elsewhere(ref) or self._hub_name(ref.name)
        return self._short_name(ref.name) if ref.form is Form.SHORT else ref.name

    def offered(self, ref: ModelRef) -> str | None:
        """The key in `files` that a name spells, unless an alias or a published model precedes it."""
        typed = ref.typed.removesuffix(LATEST)
        if typed in self.aliases or (typed in self.literal and not is_gguf(typed)):
            return None
        if ref.form is not Form.SHORT:
            spelt = {typed, ref.name}
            return next((name for name, file in self.files.items() if spelt & {file.path, *file.spellings}), None)
        if without_gguf(ref.name) in self.files:
            return without_gguf(ref.name)
        names = [name for name in self.files if name.casefold() == name_key(ref.name)]
        return names[0] if len(names) == 1 else None

    def _listed_as(self, name: str) -> str:
        return name if self.files[name].is_blob else f"{name}.gguf"

    def _short_name(self, name: str) -> str:
        """The model that a name without a slash means, in the order of rule 2. Raises ModelError."""
        served = _spelt_so(name, self.served)
        held = _spelt_so(name, self.held)
        is_listed = served or held or any(name_key(model.name) == name_key(name) for model in self.trusted)
        if not is_listed:  # `coder++` stands for `coder` only where no model is called so
            served = self.served
            held = self.held
        elif without_gguf(name) in self.files:  # nor does `Coder`, if that is a file too
            others = self.files.keys() - {without_gguf(name)}
            served = [model for model in served if name in model.aliases or without_gguf(model.target) not in others]
        target = _find(name, served) or _find(name, held) or self._at_trusted_site(name)
        target = target or self._in_catalog(name) or _find(name, self.remote)
        if target is None:
            known = [model.name for model in (*self.served, *self.held, *self.remote)]
            raise refusals.unknown(name, self.aliases, known)
        return target

    def _in_ollama_elsewhere(self, ref: ModelRef) -> str | None:
        """The model that a trusted site's ollama calls so, unless the name is a plain hub name or one that is here."""
        typed = ref.typed.removesuffix(LATEST)
        tag = ref.name.partition(":")[2]
        is_plain_hub_name = ref.typed == ref.name and (not tag or re.search(QUANTISATION, tag, re.IGNORECASE))
        if is_plain_hub_name or is_among(ref.name, (model.name for model in (*self.served, *self.held))):
            return None
        return _only(typed, (model.target for model in self.trusted if typed in self.ollama_names.get(model.name, ())))

    def _at_trusted_site(self, name: str) -> str | None:
        """A trusted site's model of this spelling, unless any site has the model that the catalog calls so."""
        target = _find(name, [model for model in self.trusted if name_key(model.name) == name_key(name)])
        with suppress(ModelError):
            if target and (listed := self._in_catalog(name)):
                present = {model.target.casefold() for model in (*self.served, *self.held, *self.remote)}
                return listed if listed.casefold() in present else target
        return target

    def _hub_name(self, name: str) -> str:
        """Correct the letter case of a hub name's repository to match a known model. The hub itself ignores case."""
        typed = repository_of(name)
        known = [repository_of(model.name) for model in (*self.served, *self.held)]
        if typed in known:
            return name
        known += [repository for entry in catalog() for repository in (entry.model, entry.gguf)]
        known += [repository_of(model.name) for model in self.remote]
        corrected = next((spelling for spelling in known if spelling.casefold() == typed.casefold()), typed)
        return corrected + name[len(typed) :]

    def _in_catalog(self, name: str) -> str | None:
        """Look a name up in the catalog, or return None. A local folder with the repository's name takes precedence."""
        base, quantisation = split_quantisation(name)
        entry = entry_called(base)
        if entry is None:
            return None
        if not quantisation or quantisation in _UNQUANTISED:
            folders = [model for model in (*self.served, *self.held) if not repository_of(model.name)]
            folder = last_part(entry.model).casefold()
            return next((model.target for model in folders if model.name.casefold() == folder), entry.model)
        if not entry.gguf:
            raise ModelError(
                f"{base} is {entry.model}, of which no GGUF files are known here: name a repository that has them, "
                f"as in OWNER/{last_part(entry.model)}-GGUF:{quantisation}"
            )
        return f"{entry.gguf}:{quantisation}"

    # -- from a name to its jobs

    def route(self, ref: ModelRef) -> Route:
        """Where a request for a name goes. An empty name means the only model that is served.

        Raises JobNotFound, the error of the name's job if that has failed, and RequestError if a name is needed.
        """
        route = self._route(ref)
        if any(job.job == ref.typed for job in route.jobs):
            return route
        protected = [job for job in self.jobs if job.is_protected and job.usable]
        contents = self._contents(route) if protected else set()
        twins = [job for job in protected if job.fingerprint.sampled in contents]
        if live(twins) and not route.jobs:
            return Route(route.name, live(twins))
        if any(job.usable and (job.is_protected or (job.mine and not job.gives_way)) for job in route.jobs):
            return route
        for job in reversed(protected):
            is_meant = job in twins or (is_called(job, route.name) and self._may_take(job, route.name))
            if job.state == JobState.FAILED and is_meant and (job.mine or not route.jobs):
                raise refusals.failed_protected(ref.typed or route.name, job.job, job.error)
        return route

    def _contents(self, route: Route) -> set[str]:
        """The `Fingerprint.sampled` of what a route's jobs serve, or of what it would load."""
        if route.jobs:
            return {job.fingerprint.sampled for job in route.jobs} - {""}
        ref = parse(route.name)
        ref = self._target(ref) if self._is_alias(ref) else ref
        local = self._local_content(ref)
        return {local.fingerprint.sampled} if local else set(self.announced(ref.name)) - {""}

    def _route(self, ref: ModelRef) -> Route:
        if not ref.typed and (jobs := live(self.jobs)):
            if len({job.names[-1] for job in jobs}) > 1:
                raise RequestError(f"model: name one of {', '.join(served_names(jobs))}", field="model")
            return Route("", jobs)
        # Try the name as it was typed, then the model that it resolves to, and then the name of that model's job.
        if not self._is_alias(ref) and (route := self._direct_route(ref)):
            return route
        target = self._target(ref)
        name = job_name(target.name)
        if route := self._direct_route(target):
            return route
        if ref.form is Form.PATH:  # only a job whose files nobody here knows may be the path's
            jobs = [job for job in self._jobs_called(name) if not (job.path or job.fingerprint.sampled)]
            if jobs:
                return Route(name, jobs)
            local = self._local_content(ref)
            for job in self.jobs:
                if local and job.state == JobState.FAILED and job.usable and _is_protected_twin(job, local):
                    raise refusals.failed_protected(ref.typed, job.job, job.error)
            raise self._failure(ref.name) or refusals.file_not_served(ref.typed)
        is_aliased_file = self._is_alias(ref) and target.form is Form.PATH and self._local_content(target)
        if is_aliased_file and name in self.startable and not any(adapter_called(job, name) for job in live(self.jobs)):
            return Route(ref.name if self.offered(parse(name)) else name)
        if route := self._direct_route(parse(name)):
            return route
        if startable := self._startable_as(name):
            return self._direct_route(parse(startable)) or Route(startable)
        served = served_names(live(self.jobs))
        raise self._failure(name) or refusals.not_served(ref.typed, name, served, loads=self.loads)

    def listed(self, ref: ModelRef, jobs: Sequence[JobLocation], *, resolving: bool) -> list[JobLocation]:
        """Those `jobs` that are listed under a name, whatever their content, to stop or inspect one (rule 5)."""
        exact = [job for job in jobs if job.job == ref.typed] or [job for job in live(jobs) if ref.typed in job.names]
        called = exact or [job for job in jobs if _is_own_name(job, ref.typed)]
        called = [job for job in called if _is_own_name(job, ref.typed) and self._may_take(job, ref.typed)]
        if called or not resolving:
            return called
        with suppress(JobNotFound):
            name = job_name(self._target(ref).name)
            called = [job for job in jobs if _is_own_name(job, name)]
        return called

    def listed_as(self, ref: ModelRef, *, resolving: bool) -> str | None:
        """The name of the model whose Modelfile a name takes. Several names may share a job, and each keeps its own.

        Unless `resolving`, only the jobs and the site's files count, and None means that they do not have the name.
        """
        jobs = live(self.jobs)
        if not ref.typed:
            return jobs[0].names[-1] if len(jobs) == 1 else ""
        called = [] if self._is_alias(ref) else self.listed(ref, jobs, resolving=False)
        given = [job for job in called if not is_model_name(ref.name, job.names[-1])]
        if not given and (name := self.offered(ref)) is not None:
            return self._listed_as(name)
        if called:
            return (given or called)[0].names[-1]
        if not resolving:
            return None
        with suppress(ModelError):
            model = self.model(ref)
            return model if model == ref.name else ModelRef.resolved(model).shown
        return ref.name

    def is_served(self, ref: ModelRef) -> bool:
        """Whether `route` needs only the jobs and the site's own files for this name, and so no scan of the disk."""
        return not ref.typed or (not self._is_alias(ref) and bool(self._jobs_serving(ref)))

    def paths(self, ref: ModelRef, *, resolving: bool) -> set[str]:
        """The files and folders whose fingerprints `is_served` needs, or if `resolving`, that `route` needs."""
        refs = [ref]
        if resolving:
            with suppress(JobNotFound):
                target = self._target(ref)
                name = job_name(target.name)
                refs += [target, parse(name), parse(self._startable_as(name))]
        return {local.path for candidate in refs if (local := self._local_path(candidate))}

    def is_outdated(self, ref: ModelRef, fingerprint: Fingerprint) -> bool:
        """Whether a name is known to lead to other content now than that with this fingerprint."""
        if not fingerprint.sampled:
            return False
        if local := self._local_content(ref):
            return not fingerprint.matches(local.fingerprint)
        present = self.announced(ref.name) if ref.form is Form.SHORT else ()
        return bool(present) and fingerprint.sampled not in present

    def is_replaced(self, companion: ModelFile) -> bool:
        """Whether other content is known to be in place of a job's companion. A missing file may come back."""
        if companion.path:
            return self.fingerprints.get(companion.path, UNKNOWN) not in (UNKNOWN, companion.fingerprint)
        present = self.announced(companion.name)
        return bool(present) and companion.fingerprint.sampled not in present

    def _is_alias(self, ref: ModelRef) -> bool:
        """Whether a name is an alias that no live job of this site has as its id or name."""
        jobs = (job for job in live(self.jobs) if not job.is_foreign)
        is_taken = any(ref.name in (job.job, *job.names) for job in jobs)
        return ref.name in self.aliases and not is_taken

    def _target(self, ref: ModelRef) -> ModelRef:
        """The model that a name resolves to, or the name itself if it is unknown. Raises JobNotFound."""
        try:
            return parse(self.model(ref))
        except refusals.UnknownModel:
            return ref
        except ModelError as error:
            raise JobNotFound(str(error)) from None

    def _direct_route(self, ref: ModelRef) -> Route | None:
        """The route of a name that a job or a file of this site has (rules 5 to 7)."""
        if jobs := self._jobs_serving(ref):
            return Route(ref.name, jobs)
        local = self._local_content(ref)
        former = self._jobs_called(ref.name)
        startable = ""
        if local:
            startable = local.listed
        elif former:
            startable = self._startable_as(ref.name)
        if startable in self.startable:
            return Route(startable)
        if ref.form is not Form.SHORT:
            former = [job for job in former if job.is_outdated]
        return Route(ref.name, former) if former else None

    def _jobs_called(self, name: str) -> list[JobLocation]:
        return [job for job in live(self.jobs) if is_called(job, name) and self._may_take(job, name)]

    def _may_take(self, job: JobLocation, name: str) -> bool:
        """Whether a job that is called so gets a name that this site may have given to a model (rule 5)."""
        if not job.is_foreign or name == job.job:
            return True
        if any(words(alias) == words(name) for alias in self.aliases):
            return any(is_model_name(job_name(target), job.names[-1]) for target in self._aliased(name))
        return is_model_name(name, job.names[-1]) or not is_among(name, (*self.literal, *self.files, *self.folders))

    def _aliased(self, name: str) -> list[str]:
        return [target for alias, target in self.aliases.items() if words(alias) == words(name)]

    def _jobs_serving(self, ref: ModelRef) -> list[JobLocation]:
        """The live jobs that take new requests for a name (rules 5 to 7)."""
        jobs = live(self.jobs)
        if by_id := [job for job in jobs if job.job == ref.typed]:
            return by_id
        if holder := [job for job in self._jobs_called(ref.typed) if is_among(ref.typed, job.names[:-1])]:
            return holder
        jobs = [job for job in jobs if not (job.is_outdated and job.gives_way)]
        if local := self._local_content(ref):
            fits = [self._fit(job, ref, local) for job in jobs]
            return [job for job, fit in zip(jobs, fits, strict=True) if _Fit.NONE < fit == max(fits)]

        def is_present(job: JobLocation) -> bool:
            model = job.names[-1]
            return not (is_model_name(ref.name, model) and self.is_outdated(parse(model), job.fingerprint))

        # This site has no such file. Prefer the jobs with exactly this name, and then those with the present content.
        called = self._jobs_called(ref.typed) or self._jobs_called(ref.name)
        closeness = {job.job: (ref.name == job.names[-1], is_present(job)) for job in called}
        called = [job for job in called if not job.gives_way or (closeness[job.job][1] and not job.is_outdated)]

        def precedes(one: JobLocation, other: JobLocation) -> bool:
            return closeness[one.job] > closeness[other.job] and (one.usable, one.mine) >= (other.usable, other.mine)

        return [job for job in called if not any(precedes(other, job) for other in called)]

    def _fit(self, job: JobLocation, ref: ModelRef, local: LocalModel) -> _Fit:
        """How well a job suits `ref`, which names the file or folder `local` (rules 6 and 7)."""
        is_exact = ref.form is not Form.SHORT
        has_same_content = job.fingerprint.matches(local.fingerprint)
        source = self._local_path(parse(job.path))
        is_of_file = source is not None and source.path == local.path
        is_of_another = source is not None and bool(source.listed) and not is_of_file
        is_named = is_of_file or (_is_own_name(job, ref.name) and self._may_take(job, ref.name) and not is_of_another)
        # Another peer's job that is still inspecting its files will soon say what they are.
        is_unknown = not job.fingerprint.sampled and (job.own or bool(job.lacking) or job.state != JobState.PLANNING)
        is_namesake = is_named and not (is_of_file or has_same_content) and _has_same_suffix(job, local.listed)
        if is_namesake and job.own and job.usable and not (is_exact or job.is_foreign):
            return _Fit.NAMESAKE
        is_adapter = is_among(ref.name, job.adapters) and (has_same_content or not job.is_foreign)
        is_service = is_among(ref.name, job.names[:-1]) and has_same_content  # a foreign one, which rule 5 passed over
        if is_adapter or is_service or (is_named and (has_same_content or is_unknown)):
            return _Fit.PRESENT
        if has_same_content and is_exact and (job.own or is_called(job, local.listed or job_name(local.path))):
            return _Fit.PRESENT
        is_guard = job.usable and _is_protected_twin(job, local)
        if is_guard and job.mine:
            return _Fit.PRESENT
        if is_named and job.fingerprint.local and not job.gives_way:  # not a job that came with another site's file
            return _Fit.FORMER
        is_twin = has_same_content and job.own and job.gives_way and job.usable and not job.adapters
        return _Fit.TWIN if is_twin or is_guard else _Fit.NONE

    def _local_path(self, ref: ModelRef) -> LocalModel | None:
        """The file or folder at this site that a name spells, without its fingerprint."""
        if (name := self.offered(ref)) is not None:
            return LocalModel(self._listed_as(name), self.files[name].path)
        for name, path in self.folders.items():
            if ref.name in (name, path):
                return LocalModel(name, path)
        return LocalModel("", ref.name) if ref.name.startswith("/") and ref.form is Form.PATH else None

    def _local_content(self, ref: ModelRef) -> LocalModel | None:
        """The model at this site that a name spells, if its content is known."""
        local = self._local_path(ref)
        if local is None or self.fingerprints.get(local.path, UNKNOWN) == UNKNOWN:
            return None
        return local._replace(fingerprint=self.fingerprints[local.path])

    def _startable_as(self, name: str) -> str:
        """The startable model that a resolved name stands for; empty if there is none, or several."""
        for is_same in (str.__eq__, _has_same_key, _selects, _may_mean):  # the strictest comparison first
            if matching := [listed for listed in self.startable if is_same(name, listed)]:
                return matching[0] if len(matching) == 1 and self._may_stand_in(matching[0], name) else ""
        return ""

    def _may_stand_in(self, listed: str, name: str) -> bool:
        """Whether a site's model may answer for a longer name that ends with its own, such as a hub name."""
        if "/" not in name or repository_of(listed):
            return True
        file = self.files.get(without_gguf(listed))
        is_other_path = is_gguf(name) and (name.count("/") == 1 or bool(file and file.spellings))
        return not is_other_path and listed not in self.unvouched

    def _failure(self, name: str) -> MeshError | None:
        """A copy of the error of the latest failed job with this name, if the user may see it."""
        for job in reversed(self.jobs):
            if job.error is not None and job.usable and (not name or is_called(job, name)):
                if job.is_protected and name != job.job:
                    return refusals.failed_protected(name or job.names[-1], job.job, job.error)
                return type(job.error)(str(job.error))
        return None


def choose(route: Route) -> JobLocation:
    """The job of a route that gets a request: a ready one if possible. Raises JobNotFound for a tie."""
    if refusal := tie(route):
        raise JobNotFound(refusal)
    jobs = preferred(route)
    first = jobs[0]
    rank = _preference(first, route.name)[:-1]  # whichever peer owns it
    alike = (job for job in jobs if _preference(job, route.name)[:-1] == rank and not _differ(first, job))
    return max(alike, key=lambda job: job.state == JobState.READY)


def tie(route: Route) -> str:
    """The refusal for a route whose most preferred jobs serve different models; empty for any other."""
    rank = max((_preference(job, route.name) for job in route.jobs), default=None)
    best = [job for job in route.jobs if _preference(job, route.name) == rank]
    if not any(_differ(*pair) for pair in combinations(best, 2)):
        return ""
    return refusals.tie(route.name, [f"{job.job} ({job.names[-1]})" for job in best])


def preferred(route: Route) -> list[JobLocation]:
    """The jobs of a route in the order of rule 8."""
    return sorted(route.jobs, key=lambda job: (_preference(job, route.name), job.state == JobState.READY), reverse=True)


def _preference(job: JobLocation, name: str) -> tuple[bool, ...]:
    """The sort key of rule 8: the greatest is preferred."""
    return job.usable, _has_same_suffix(job, name), job.mine, job.is_protected, not job.is_outdated, job.own


def _is_protected_twin(job: JobLocation, local: LocalModel) -> bool:
    """Whether a job is protected and serves a file's content. The samples decide, so that a copy counts too."""
    return job.is_protected and job.fingerprint.sampled == local.fingerprint.sampled


def _differ(one: JobLocation, other: JobLocation) -> bool:
    """Whether two jobs are known to serve different models."""
    if one.fingerprint.sampled and other.fingerprint.sampled:
        return one.fingerprint.sampled != other.fingerprint.sampled
    return len({repository_of(job.names[-1]).casefold() for job in (one, other)} - {""}) > 1


# -- the names of jobs


def live(jobs: Iterable[JobLocation]) -> list[JobLocation]:
    """The jobs that have not ended."""
    return [job for job in jobs if job.state not in ENDED]


def served_names(jobs: Iterable[JobLocation]) -> list[str]:
    """All names under which these jobs are listed, without duplicates."""
    return list(dict.fromkeys(name for job in jobs for name in (*job.names, *job.adapters)))


def job_name(model: str) -> str:
    """The name that the job of a resolved model has: for a path its last part, or the repository of a snapshot."""
    if not is_path(model):
        return model
    name = without_snapshots(model)
    return last_part(model) if is_path(name) or is_gguf(name) else name


def is_called(job: JobLocation, name: str) -> bool:
    """Whether `name` is a job's id, or one of its names or adapters (rule 5)."""
    return _is_own_name(job, name) or bool(adapter_called(job, name))


def job_of_same_weights(name: str, roots: Mapping[str, str], jobs: Iterable[JobLocation]) -> JobLocation | None:
    """A ready job that serves a model's weights under any name, as ollama's names of one blob share a job (rule 6).

    `roots` has the root of each model by its listed name. Only jobs that the user may use count.
    """
    root = roots.get(listed_name(name))
    if root is None:
        return None
    ready = (job for job in jobs if job.usable and job.state == JobState.READY)
    return next((job for job in ready if roots.get(listed_name(job.names[-1])) == root), None)


def adapter_called(job: JobLocation, name: str) -> str:
    """The job's adapter that a request for the model `name` chooses; empty if it chooses none."""
    if not job.adapters or _is_own_name(job, name) or (job.is_foreign and _is_public(name)):
        return ""
    return next((adapter for adapter in job.adapters if is_among(name, [adapter])), "")


def service_called(job: JobLocation, name: str) -> ServiceName | None:
    """The job's service that a request for the model `name` means, if it means one."""
    return next((each for each in job.services if is_among(name, [each.name])), None)


def is_among(name: str, names: Iterable[str]) -> bool:
    """Whether `name` is one of `names`, but for its case, `:latest` and `.gguf`."""
    return name_key(name) in map(name_key, filter(None, names))


def is_model_name(name: str, model: str) -> bool:
    """Whether `name` is the name of a job's `model`, or its last part."""
    return is_among(name, (model, last_part(model)))


def is_same_model(one: str, other: str) -> bool:
    """Whether two resolved names are equal, or spell the same model at the hub."""
    first = HubName.parse(one)
    second = HubName.parse(other)
    return one == other or (first is not None and second is not None and first.key == second.key)


def _is_own_name(job: JobLocation, name: str) -> bool:
    """Whether `name` means the job itself, and not one of its adapters."""
    if is_path(name):
        return name in (job.path, *job.names)
    if job.is_foreign and _is_public(name):
        return _serves_public(job, name)
    is_cut = job.names[-1].startswith(_CUT) and not job.own and name.endswith(job.names[-1].removeprefix(_CUT))
    return is_cut or is_among(name, (job.job, job.path, *job.names)) or is_model_name(name, job.names[-1])


@lru_cache(maxsize=1024)
def is_in_catalog(name: str) -> bool:
    """Whether the catalog has a short name, in any spelling and with any quantisation."""
    return "/" not in name and entry_called(split_quantisation(name.removesuffix(LATEST))[0]) is not None


def _is_public(name: str) -> bool:
    """Whether a name means the same model at every site: it is a hub name, or the catalog has it."""
    return bool(repository_of(name)) or is_in_catalog(name)


def _serves_public(job: JobLocation, name: str) -> bool:
    """Whether a foreign job's own model is what a hub name, or a name of the catalog, means (rule 5)."""
    model = job.names[-1]
    if repository_of(name):
        return is_among(name, [model])
    base = split_quantisation(name.removesuffix(LATEST))[0]
    entry = entry_called(base)
    if entry is None or not is_model_name(name, model):
        return False
    if repository_of(model):
        return is_among(repository_of(model), (entry.model, entry.gguf))
    is_checkpoint = (
        is_among(base, [last_part(entry.model)]) and 1 / _SAME_SIZE < job.billions / entry.billions < _SAME_SIZE
    )
    return job.is_shared or is_checkpoint or (name == model and is_gguf(name))


def _has_same_suffix(job: JobLocation, name: str) -> bool:
    """Of a folder NAME and a file NAME.gguf, each gets the requests that spell it so."""
    is_by_model = name_key(name) == name_key(job.names[-1])
    return not is_by_model or is_gguf(job.names[-1]) == is_gguf(name)


# -- the names of other sites' models


def remote_names(model: str) -> tuple[str, ...]:
    """The names under which other sites may announce a resolved model. All but the last are exact."""
    return model, model.removesuffix(f"@{MAIN}"), without_gguf(model), model.rstrip("/").rpartition("/")[2]


def held_name(model: str) -> str:
    """The name under which a site holds its own file or folder of a model that another site has resolved."""
    return without_gguf(Path(model).name)


def may_be_copy(listed: str, model: str) -> bool:
    """Whether a model that is `listed` so here may be another site's resolved `model`. Its content decides."""
    return listed in (model, held_name(model))


def is_listed_as(listed: str, name: str) -> bool:
    """Whether a site's `listed` model has exactly this name, with or without `.gguf` (rule 3)."""
    return without_gguf(listed) == without_gguf(name)


def originals(models: Sequence[RemoteModel], trusts: Callable[[str], bool]) -> list[RemoteModel]:
    """The `models` of one name, without the copies that differ from a trusted site's own file (rule 4)."""
    own = {model.root for model in models if model.fingerprint and not model.is_copy and trusts(model.site)}
    return [model for model in models if not (own and model.is_copy) or model.root in own]


def trusted_root(model: str, models: Sequence[RemoteModel], trusts: Callable[[str, bool], bool]) -> bytes | None:
    """The root that a resolved name means among its `originals`; None unless the trusted sites have exactly one.

    `trusts(site, is_exact)` says whether a site's model is accepted by its exact name, or by the last part of a name.
    """
    exact = () if is_path(model) else remote_names(model)[:-1]
    # A copy that release 0.2 hashed is not a second model of that name.
    former = {remote.former_root for remote in models if trusts(remote.site, True)}
    hashed = (remote for remote in models if remote.root and remote.root.hex() not in former)
    roots = {remote.root for remote in hashed if trusts(remote.site, remote.name in exact)}
    return roots.pop() if len(roots) == 1 else None


# -- what is removed with a name


def covers(removed: ModelRef, model: str, root: bytes = b"") -> bool:
    """Whether a resolved name is that of the listed `model`, its `root`, or the repository that holds it (rule 10)."""
    if removed.root == root or is_listed_as(model, removed.name):
        return True
    is_hub_name = bool(repository_of(removed.name))
    return is_hub_name and removed.name.casefold() in (model.casefold(), repository_of(model).casefold())


def needs(model: ModelRef, removed: ModelRef, files: Collection[str], place: Callable[[str], Path | None]) -> bool:
    """Whether a job's model, draft model or adapter needs files that a resolved name removes (rule 10).

    `files` are the hub names of the cached GGUF files of that name's repository, and `place` finds a hub name there.
    """
    wholes = (removed.name, repository_of(removed.name), *files)
    names = {str(model.snapshot or model.shown), *_uncut(model.name, wholes)}
    if any(covers(removed, name) for name in names):
        return True
    path = place(removed.name)
    return path is not None and any(map(path.is_relative_to, filter(None, map(place, names))))


def _uncut(name: str, wholes: Iterable[str]) -> set[str]:
    """What a name that gossip has cut may have been, with the start of each of `wholes` that overlaps it."""
    if not name.startswith(_CUT):
        return set()
    end = name.removeprefix(_CUT)
    cuts = ((whole, cut) for whole in wholes for cut in range(len(_CUT), len(whole)))
    return {whole[:cut] + end for whole, cut in cuts if end.lower().startswith(whole[cut:].lower())}


# -- spellings


def _has_same_key(name: str, listed: str) -> bool:
    return name_key(name) == name_key(listed)


def _selects(name: str, listed: str) -> bool:
    """Whether `name` is the repository or the file of GGUF weights that are `listed` by their quantisation."""
    one = HubName.parse(name)
    other = HubName.parse(listed)
    if one is None or other is None or one.quantisation or not other.quantisation:
        return False
    quantisation = quantisation_of(one.file) if one.file else other.quantisation
    return one._replace(file="", quantisation=quantisation).key == other.key


def _may_mean(name: str, held: str) -> bool:
    """Whether `name` stands for the model `held`, ignoring case: the last parts agree, and the owners if both have one.

    Fine-tunes and re-uploads often keep the last part of their base model's name.
    """
    name = name_key(name)
    held = name_key(held)
    owners = {key.partition("/")[0] for key in (name, held) if repository_of(key)}
    return last_part(name) == last_part(held) and len(owners) < 2


def _spelt_so(name: str, models: Sequence[KnownModel]) -> Sequence[KnownModel]:
    """The models that are called `name` with the same separators."""
    return [model for model in models if name_key(name) in map(name_key, model.spellings)]


def _find(name: str, models: Sequence[KnownModel]) -> str | None:
    """Return the target of the model called `name`, matching exactly or else by `words`. None if there is no match."""
    wanted = words(name)
    exact = [model for model in models if name in (*model.spellings, model.target)]
    alike = exact or [model for model in models if wanted and wanted in map(words, model.spellings)]
    return _only(name, (model.target for model in alike))


def _only(name: str, targets: Iterable[str]) -> str | None:
    """The one model among `targets`, or None if there is none. Raises ModelError for a tie."""
    distinct = list(dict.fromkeys(targets))
    if len(distinct) > 1:
        raise ModelError(refusals.tie(name, distinct))
    return distinct[0] if distinct else None
