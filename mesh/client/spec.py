"""The contents of a submission, checked before it is sent and again by the peer."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mesh.errors import ModelError, RequestError
from mesh.models.gguf_names import is_gguf
from mesh.names.forms import repository_of, without_url
from mesh.protocol.options import nearest
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from topology.constraints import Constraints

#: As in `topology.planner`, which takes long to import.
STRATEGIES = ("auto", "tensor_parallelism", "pipeline")


def job_spec(
    model: str | Path,
    strategy: str = "auto",
    constraints: Mapping[str, Any] | Constraints | None = None,
    *,
    share: bool = True,
    users: Iterable[str] = (),
    name: str = "",
    index: str = "",
    foreground: bool = False,
    accept_pause: bool = False,
    widen: bool = False,
) -> pb.JobSpec:
    """Build the protobuf message that submits a job.

    Raises RequestError for an unknown strategy or constraint, and suggests the nearest known name.
    """
    model = model_name(model)
    if strategy not in STRATEGIES:
        raise RequestError(f"unknown strategy {strategy!r}{nearest(str(strategy), STRATEGIES)}")
    return pb.JobSpec(
        model=model,
        strategy=strategy,
        constraints_json=json.dumps(constraints_document(constraints), sort_keys=True),
        alone=not share,
        users=users,
        name=name,
        index=index,
        foreground=foreground,
        accept_pause=accept_pause,
        widen=widen,
    )


def model_name(model: str | Path) -> str:
    """The model's name for the peer: an absolute path for something on this machine, anything else unchanged.

    A name that exists here as a folder or file is a path, and so is one that can be nothing else (`./x`, `~/x`,
    `a/x.gguf`). A URL becomes the name in it. The peer resolves what is left: a Hugging Face id or a short name, such
    as the `x.gguf` that another site serves. Raises RequestError.
    """
    if not isinstance(model, str | os.PathLike):
        raise RequestError(
            f"a model is given by its name or path, not as a {type(model).__name__}: to run your own function or "
            "module, use tasks (`mesh.task`, `mesh.map`) or `mesh.train`"
        )
    text = os.fsdecode(model).strip()
    if not text:
        raise RequestError("the model is empty: give a short name, a Hugging Face id, a folder or a .gguf file")
    if not isinstance(model, str):
        return _absolute(Path(os.fsdecode(model)).expanduser())
    try:
        path = Path(text).expanduser()
        exists = path.exists()
    except (OSError, RuntimeError, ValueError) as error:  # a name too long, no permission, no such home directory
        raise RequestError(f"the model {text[:200]!r}: {getattr(error, 'strerror', None) or error}") from None
    if exists or text.startswith(("./", "../", "~")) or text in (".", ".."):
        return _absolute(path)
    if text.startswith("hf.co/"):  # also how ollama's store names what it has pulled from there
        return text
    with suppress(ModelError):  # the peer may know a mirror of the hub that this process does not
        text = without_url(text, os.environ.get("HF_ENDPOINT", ""))
    owner, *below = text.split("/")
    in_repository = len(below) > 1 and bool(repository_of(text)) and not Path(owner[:255]).is_dir()
    is_file = is_gguf(text) and bool(below) and not in_repository and "://" not in text
    return _absolute(Path(text)) if is_file else text


def _absolute(path: Path) -> str:
    """Make a path absolute without resolving symlinks: a hub cache links `x.gguf` to a file without that suffix."""
    return os.path.abspath(path)  # noqa: PTH100


def constraints_document(constraints: Mapping[str, Any] | Constraints | None) -> dict[str, Any]:
    """Validate a job's placement constraints and return them as a JSON object. Raises RequestError."""
    if not constraints:
        return {}
    # topology imports networkx, so only submissions with constraints wait for that.
    from topology.constraints import Constraints
    from topology.errors import ConstraintError

    try:
        document = Constraints.parse(constraints).to_dict()
    except ConstraintError as error:
        raise RequestError(str(error)) from None
    if document.get("draft", "off") != "off":
        document["draft"] = model_name(document["draft"])
    if "adapters" in document:
        document["adapters"] = list(map(model_name, document["adapters"]))
    return dict(document)
