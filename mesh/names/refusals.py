"""The errors for a name that means no model, several models, or a model that no job serves. No I/O."""

from __future__ import annotations

import difflib
import shlex
from collections.abc import Iterable, Sequence
from typing import Final

from mesh.errors import JobFailed, JobNotFound, ModelError
from mesh.names.catalog import catalog, family_of
from mesh.names.forms import EXAMPLE, LATEST, last_part, words
from mesh.protocol.options import nearest

#: How many candidates an error lists.
MAX_LISTED: Final = 12


class UnknownModel(ModelError):
    """No known model has that name."""


class ProtectedJobFailed(JobFailed):
    """A name's protected job has failed or its owner is down, and any other job would lack its protection."""


def protected(name: str, job: str) -> str:
    """The message for a command that would load a model again, without the protection of the user's `job`."""
    return (
        f"{name:.100} is job {job}, which is kept from some sites or users, and a second job would not be: "
        f"repeat its constraints, or end it with `mesh stop {job}`"
    )


def failed_protected(name: str, job: str, error: object) -> ProtectedJobFailed:
    """The error for a request whose protected `job` has failed, or has the error of `owner_down`."""
    if isinstance(error, ProtectedJobFailed):
        return ProtectedJobFailed(f"{name:.100}: {error}")
    return ProtectedJobFailed(
        f"{name:.100} is kept from some sites or users by job {job}: at its owner, submit it again with its "
        f"constraints, or end it with `mesh stop {job}`; it has failed: {error}"
    )


def owner_down(job: str, owner: str) -> ProtectedJobFailed:
    """The error of a protected job that no site goes on with while its `owner` is down."""
    return ProtectedJobFailed(
        f"job {job} is protected, and its owner {owner} is down: start that site, or give the protection up "
        f"with `mesh stop {job}`"
    )


def tie(name: str, candidates: Sequence[str]) -> str:
    """The message for a name that could mean each of the `candidates`."""
    more = f", and {len(candidates) - MAX_LISTED} more" if len(candidates) > MAX_LISTED else ""
    return f"{name!r:.100} could be several models: name one of {', '.join(candidates[:MAX_LISTED])}{more}"


def unknown(name: str, aliases: Iterable[str], present: Sequence[str]) -> ModelError:
    """The error for a name that no rule resolves: a tie for a whole family, or else UnknownModel with near matches."""
    wanted = words(name)
    family = [each for each in present if wanted and words(last_part(each))[: len(wanted)] == wanted]
    is_present = {each.names[0] for each in catalog() if each.model in family}
    family = list(dict.fromkeys([*family, *(each for each in family_of(name) if each not in is_present)]))
    if len(family) > 1:
        return ModelError(tie(name, family))
    near = family or _near(wanted, [*aliases, *present])
    hint = f"did you mean {' or '.join(near)}? Otherwise give" if near else "give"
    return UnknownModel(
        f"no model is called {name!r:.100}: {hint} a name from `mesh list --all`, a folder, a .gguf file, or a "
        f"Hugging Face id or URL, {EXAMPLE}"
    )


def unshared(name: str, job: str) -> UnknownModel:
    """The error for a submission of a model that only another site's `job` has."""
    return UnknownModel(
        f"{name!r:.100} is the model of job {job}, whose site does not share the files: ask that job, as with "
        f"`mesh run {job}`, or submit the model at the site that has it"
    )


def _near(wanted: tuple[str, ...], present: Sequence[str]) -> list[str]:
    """The names that are spelt most like `wanted`. If that is a family of the catalog, its sizes."""
    names = [*present, *(each for entry in catalog() for each in entry.names)]
    families: dict[str, list[str]] = {}
    for name in (entry.names[0] for entry in catalog()):
        families.setdefault("-".join(words(name.partition(":")[0])), []).append(name)
    single = {"-".join(words(last_part(each))): each for each in reversed(names)}
    close = difflib.get_close_matches("-".join(wanted), families.keys() | single.keys(), cutoff=0.7)
    if close and close[0] not in single:
        return families[close[0]][:MAX_LISTED]
    return [single[each] for each in close if each in single]


def not_served(typed: str, name: str, served: Sequence[str], *, loads: bool | None) -> JobNotFound:
    """The error for a model that is neither served nor loaded. `typed` has resolved to `name`.

    For `loads` see `ModelIndex`.
    """
    if name != typed.removesuffix(LATEST) or any(name == each.model for each in catalog()):
        text = f"{name:.200} is not served: start it with `mesh submit {shlex.quote(typed[:200])}`"
    elif served:
        text = f"no job of this mesh serves {name!r:.200}{nearest(name, served)}"
    elif loads and name:
        text = f"no job of this mesh serves {name!r:.200}: see in `mesh status` if sites are missing"
    else:
        text = (
            "no model is served in this mesh yet: start one with `mesh submit MODEL`, "
            "or see in `mesh status` if sites are missing"
        )
    if loads is None or not name:
        return JobNotFound(text)
    if loads:
        return JobNotFound(f"{text} (a request starts only the models that /v1/models lists)")
    return JobNotFound(f"{text} (requests start no models at this peer, because its `keep_alive` is 0)")


def file_not_served(path: str) -> JobNotFound:
    """The error for the path of a model that no job serves, and that no request loads."""
    return JobNotFound(f"no job serves this file: start one with `mesh submit {shlex.quote(path[:200])}`")
