"""`mesh plan --cluster FILE`: plans from files only, without peers, daemons or loading a model."""

from __future__ import annotations

import json
import time
import tomllib
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mesh.cli.models.inspection import inspected
from mesh.common.user_text import EncodingError, decode, extension
from mesh.errors import ConfigError, MeshError, ModelError, PlanError, RequestError
from mesh.models.gguf_names import is_gguf

if TYPE_CHECKING:
    from topology.model import ModelSpec
    from topology.plan import Plan, Stage
    from topology.snapshot import Snapshot

#: A larger file is a mistake: 10,000 sites with all their links take less.
MAX_FILE_BYTES: Final = 1 << 30


def plan_offline(
    cluster: Path, model: str, strategy: str, constraints: Mapping[str, Any], *, origin: str | None = None
) -> tuple[Plan, dict[str, Any], Snapshot]:
    """Plan a model for the cluster described in a file. Return the plan, its JSON document, and the snapshot.

    Raises ConfigError for a bad cluster file, ModelError for a bad model, RequestError for a bad constraint, and
    PlanError if no plan is feasible.
    """
    from topology.cache_size import with_defaults
    from topology.errors import ConstraintError, NoFeasiblePlan, TopologyError
    from topology.planner import partition

    snapshot, notes = cluster_from(cluster)
    spec = model_from(model)
    began_s = time.monotonic()
    try:
        plan = partition(snapshot, spec, constraints, strategy=strategy, origin=origin)
    except ConstraintError as error:
        raise RequestError(str(error)) from error
    except NoFeasiblePlan as error:
        raise PlanError("; ".join((str(error), *notes))) from error
    except TopologyError as error:
        raise ModelError(str(error)) from error
    seconds = time.monotonic() - began_s
    plan = with_defaults(replace(plan, why=(*plan.why, *notes)), constraints, snapshot)
    return plan, document(plan, seconds), snapshot


def cluster_from(path: Path) -> tuple[Snapshot, tuple[str, ...]]:
    """Read a file that describes a cluster, and return its topology snapshot and notes for the user.

    Raises ConfigError, which says where in the file the error is.
    """
    return snapshot_from(path, read_file(path, ConfigError, "cluster"))


def snapshot_from(path: Path, parsed: Any) -> tuple[Snapshot, tuple[str, ...]]:
    """Convert a parsed cluster description into a topology snapshot and notes for the user.

    Raises ConfigError, which says where in the file the error is.
    """
    from topology.files.cluster import read_cluster
    from topology.files.document import FormatError

    try:
        return read_cluster(parsed)
    except FormatError as error:
        raise ConfigError(f"{path}: {error}") from error


def model_from(name: str) -> ModelSpec:
    """Read a model's shape from a folder with config.json, a JSON file, a .gguf file or a Hugging Face name.

    The last two are inspected in a subprocess, which needs transformers. Raises ModelError.
    """
    from mesh.names.local import resolve_here
    from topology.files.document import FormatError
    from topology.files.model_shape import read_model

    try:
        path = Path(name).expanduser()
        is_dir, is_file = path.is_dir(), path.is_file()
    except (OSError, RuntimeError, ValueError) as error:
        raise ModelError(f"no model at {name}: {getattr(error, 'strerror', None) or error}") from error
    if not is_dir and (not is_file or is_gguf(path.name)):
        return inspected(name if is_file else resolve_here(name))
    file = path / "config.json" if is_dir else path
    if is_dir and not file.is_file():
        raise ModelError(f"{path} has no config.json: give a model's folder or a JSON file with its shape")
    if is_dir and _takes_images(path) and any(path.glob("*.safetensors")):
        return inspected(name)  # config.json alone does not give the size of the vision encoder
    parsed = read_file(file, ModelError, "model")
    called = path.resolve().name if is_dir else path.stem
    try:
        spec = read_model(parsed, called)
    except FormatError as error:
        raise ModelError(f"{file}: {error}") from error
    return _with_formats(spec, path) if is_dir else spec


def _takes_images(folder: Path) -> bool:
    """Whether a model has usable settings for images. One with damaged settings is planned for text."""
    from mesh.models.vision.settings import read_vision

    try:
        return read_vision(folder) is not None
    except ModelError:
        return False


def _with_formats(spec: ModelSpec, folder: Path) -> ModelSpec:
    """Add to `spec` the formats in which llama.cpp and JAX can run the folder's weights, if it has any."""
    from mesh.models.files import read_config, weight_files
    from mesh.worker.backends.ggml.sizes import formats
    from mesh.worker.backends.jax import support

    try:
        weight_files(folder)  # a config.json alone may say less than llama.cpp needs
        config = read_config(folder)
        found, why = formats(config, (), folder)
    except ModelError as error:
        return replace(spec, no_ggml=str(error))
    return replace(spec, formats=(*found, *support.formats(spec, config)), no_ggml=why)


def schema(name: str) -> dict[str, Any]:
    """Return the JSON Schema of the file format `name`, "cluster" or "model". Raises ConfigError for any other name."""
    from topology.constraints import nearest
    from topology.files.cluster import ClusterFile
    from topology.files.document import Document
    from topology.files.model_shape import ShapeFile
    from topology.files.snapshot_keys import allow_snapshot_keys

    known: dict[str, type[Document]] = {"cluster": ClusterFile, "model": ShapeFile}
    if name not in known:
        raise ConfigError(f"--schema: no file format is named {name!r}: {nearest(name, known, 'known')}")
    described = known[name].model_json_schema()
    if name == "cluster":
        allow_snapshot_keys(described)
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **described}


def document(plan: Plan, seconds: float) -> dict[str, Any]:
    """Convert a plan to JSON. Ranges are half open; `share` is a shard's fraction of its stage's layer weights."""
    predicted = asdict(plan.predicted)
    return {
        "model": plan.model.name,
        "objective": plan.objective,
        "strategy": plan.strategy,
        "context": plan.context,
        "stages": _stages(plan, plan.stages),
        "ring": list(plan.ring),
        "index": plan.index,
        "standbys": [asdict(each) for each in plan.standbys],
        "replicas": [
            {**asdict(each), "stages": _stages(plan, each.stages), "ring": list(each.ring)} for each in plan.replicas
        ],
        "predicted": {
            **predicted,
            "network_ms_per_token": plan.predicted.network_ms,
            "memory_bytes": plan.memory_bytes,
        },
        "pareto": [asdict(each) for each in plan.pareto],
        "alternatives": [asdict(each) for each in plan.alternatives],
        "why": list(plan.why),
        "seconds": round(seconds, 6),
    }


def _stages(plan: Plan, stages: tuple[Stage, ...]) -> list[dict[str, Any]]:
    from topology.cost.weights import spanned_bytes

    answer = []
    for stage in stages:
        held = [spanned_bytes(plan.model, shard.spans(plan.model)) for shard in stage.shards]
        shards = [{**asdict(shard), "share": part / sum(held)} for shard, part in zip(stage.shards, held, strict=True)]
        extra = {key: value for key, value in asdict(stage).items() if key not in ("start", "end", "shards")}
        answer.append({"layers": [stage.start, stage.end], "shards": shards, **extra})
    return answer


def read_file(path: Path, error: type[MeshError], what: str) -> Any:
    """Parse a JSON file, or TOML for a .toml name. Raises `error` if it is unreadable, too large or invalid."""
    form = "TOML" if extension(path) == ".toml" else "JSON"
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            raise error(f"{path} is too large for a {what} file: more than {MAX_FILE_BYTES} bytes")
        content = decode(path.read_bytes())
        return tomllib.loads(content) if form == "TOML" else json.loads(content)
    except OSError as failed:
        raise error(f"no {what} file at {path}: {failed.strerror or failed}") from failed
    except RecursionError as failed:
        raise error(f"{path}: nested too deeply for a {what} file") from failed
    except EncodingError as failed:
        raise error(f"{path} {failed}") from failed
    except ValueError as failed:
        raise error(f"{path} is not {form}: {failed}") from failed
