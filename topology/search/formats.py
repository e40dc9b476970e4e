"""Selects the llama.cpp and JAX weight formats that devices may use, from the constraints and the model's files.

For a float32 model PyTorch computes in float32 throughout, and every plan gives the same tokens as transformers.
llama.cpp keeps its KV cache in float16 whatever the weights, so it runs a float32 model only on request, or where
PyTorch is missing. A quantised file goes to llama.cpp. PyTorch would need up to eight times the memory, so it runs such
layers only on devices without llama.cpp, if `dtype` requires it, or if `shards` asks for a split that llama.cpp cannot
make.

JAX computes in the model's dtype throughout, as PyTorch does. CPUs use it only on request.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Final

from topology.constraints import LOSSLESS, PYTORCH, Constraints
from topology.errors import ConstraintError
from topology.model import GGML, JAX, QUANTISED_CACHE, Format, ModelSpec
from topology.network.eligible import computes
from topology.placement import placement
from topology.plan import Plan
from topology.search.dtypes import allowed
from topology.search.rings.candidate import Candidate
from topology.shapes.jax import JAX_DTYPES
from topology.slots import device_of
from topology.snapshot import Device, Snapshot

#: A placeholder format that excludes a device: no device is calibrated in it.
LEFT_OUT: Final = "none"
#: The advice to give if no device has the backend.
_MISSING: Final = {
    GGML: "llama.cpp: `mesh doctor` at a site names the library to install for its devices",
    JAX: "JAX: pip install jax there",
}
_ONLY_JAX: Final = "a TPU computes with JAX, which runs only dense models of the llama family, such as llama-3-8b"
_FLOAT32: Final = ("float32", "f32")
#: What a GGUF file calls the dtypes.
_GGUF_NAMES = {"float32": "f32", "float16": "f16", "bfloat16": "bf16"}


def formats(snapshot: Snapshot, model: ModelSpec, asked: Constraints) -> tuple[Format, ...]:
    """The llama.cpp and JAX formats that a plan may use. `model` must be in its own dtype.

    Raises ConstraintError if a required backend or format cannot run the model.
    """
    return (*_of_ggml(model, asked), *_of_jax(snapshot, model, asked))


def _of_ggml(model: ModelSpec, requested: Constraints) -> tuple[Format, ...]:
    known = tuple(each for each in model.formats if each.backend == GGML)
    must = requested.backend == GGML or requested.formats is not None
    if (requested.backends and GGML not in requested.backends) or not (known or must):
        return ()
    if not known:
        raise ConstraintError(f"llama.cpp cannot compute {model.name}: {model.no_ggml or 'its weights are not known'}")
    # `dtype` applies to llama.cpp too, unless `formats` is given.
    named = None if (given := requested.formats or requested.dtype) in (LOSSLESS, "auto") else given
    if named is None:
        found = tuple(each for each in known if each.own) or _by_name(known, (model.dtype,))
    else:
        found = _by_name(known, (named,) if isinstance(named, str) else named)
    if must and not found and named is not None:  # the file's own format may be the one that was named
        wanted = {_GGUF_NAMES.get(name, name) for name in ((named,) if isinstance(named, str) else named)}
        found = tuple(each for each in known if each.name in wanted)
    if must and not found:
        names = ", ".join(each.name for each in known)
        raise ConstraintError(f"llama.cpp cannot hold {model.name} in {named or model.dtype}: known are {names}")
    if must or requested.backends:
        return found
    return tuple(each for each in found if each.name not in _FLOAT32)


def backend_choices(
    snapshot: Snapshot, model: ModelSpec, asked: Constraints, previous: Plan | None
) -> list[Constraints]:
    """The constraints to plan with, in turn: float32 weights go to llama.cpp where PyTorch is missing."""
    known = [each for each in model.formats if each.backend == GGML]
    stored = [each.name for each in known if each.own] or [each.name for each in known if each.name == model.dtype]
    is_float32 = any(name in _FLOAT32 for name in stored)
    if not is_float32 or asked.backends or asked.formats or asked.dtype not in (None, "auto", "float32"):
        return [asked]
    sites, by_ggml = placement(snapshot, asked).weights, replace(asked, backend=GGML)
    devices = [device for site in snapshot.sites if site.name in sites for device in site.devices]
    has_ggml = [device for device in devices if has(GGML, device)]
    if has_ggml and not any(device.flops for device in devices):
        return [by_ggml]
    if has_ggml and previous is not None and all(shard.backend == GGML for shard in previous.shards):
        return [by_ggml, asked]  # its tokens stay the same
    return [asked] if all(device.flops for device in has_ggml) else [asked, by_ggml]


def unable(snapshot: Snapshot, model: ModelSpec, held: Mapping[str, str], asked: Constraints) -> dict[str, str]:
    """Why each allowed device, by `site/device`, has no backend for the model. `held` is from `roomiest`."""
    sites, found = placement(snapshot, asked).weights, {}
    for site in (site for site in snapshot.sites if site.name in sites):
        for device in site.devices:
            key = f"{site.name}/{device.name}"
            if device.kind == "tpu" and not any(form.backend == JAX for form in model.formats):
                found[key] = _ONLY_JAX
            elif device.kind == "tpu" and model.dtype not in JAX_DTYPES and not asked.backends:
                found[key] = f"a TPU does not compute in {model.dtype}: add the constraint dtype=bfloat16"
            elif held[key] == LEFT_OUT:
                found[key] = f"it lacks {' and '.join(_MISSING.get(each, each) for each in asked.backends)}"
            elif not computes(device, held[key], asked):
                given = next((name for name in ("backend", "dtype") if getattr(asked, name)), "")
                found[key] = f"it lacks PyTorch, which {f'the constraint {given}' if given else model.name} needs"
    return found


def _of_jax(snapshot: Snapshot, model: ModelSpec, requested: Constraints) -> tuple[Format, ...]:
    dtypes = allowed(requested.dtype, model.dtype)
    found = tuple(each for each in model.formats if each.backend == JAX and each.name in dtypes)
    if requested.backend == JAX and not found:
        names = ", ".join(each.name for each in model.formats if each.backend == JAX)
        why = (
            f"known are {names}; add the constraint dtype=bfloat16"
            if names
            else "it takes plain models of the llama family"
        )
        raise ConstraintError(f"JAX cannot compute {model.name} in {' or '.join(dtypes)}: {why}")
    devices = (device for site in snapshot.sites for device in site.devices)
    # Where no device would use it, the search need not look at it.
    return found if any(has(JAX, each) and computes(each, f"{JAX} ", requested) for each in devices) else ()


def preferred(
    choices: Mapping[str, tuple[str, ...]], model: ModelSpec, running: frozenset[str]
) -> Iterator[dict[str, tuple[str, ...]]]:
    """Yield each device's allowed weight formats: first the preferred ones, then a fallback if those give no plan.

    `running` holds the formats that the job already uses. If it is not empty, only those are allowed, so that the job's
    tokens do not change. Otherwise devices with llama.cpp prefer a quantised file's own format.
    """
    own = form.held if (form := quantised(model)) else ""
    as_file = {key: (own,) if own in each else each for key, each in choices.items()}
    if running:
        yield {key: tuple(held for held in each if held in running) or (LEFT_OUT,) for key, each in choices.items()}
        return
    yield as_file
    if as_file != choices:
        yield dict(choices)


def quantised(model: ModelSpec) -> Format | None:
    """The weight format that runs a quantised checkpoint without conversion; None if the model has no such format."""
    return next((each for each in model.formats if each.own and each.layer_bytes < 2 * model.layer_parameters), None)


def with_kv_cache(model: ModelSpec, asked: Constraints, previous: Plan | None) -> ModelSpec:
    """The model with the requested KV cache format, or for "auto" the previous plan's. Raises ConstraintError."""
    if asked.kv_cache == "auto":
        return replace(model, kv_cache=previous.model.kv_cache if previous else "")
    if asked.kv_cache == QUANTISED_CACHE and not any(each.quantised_cache for each in model.formats):
        why = model.no_ggml or "the length of its heads is no multiple of 32"
        raise ConstraintError(f"the KV cache of {model.name} cannot be in {QUANTISED_CACHE}: {why}")
    return replace(model, kv_cache=QUANTISED_CACHE if asked.kv_cache == QUANTISED_CACHE else "")


def roomiest(snapshot: Snapshot, model: ModelSpec, held: Collection[str], asked: Constraints) -> dict[str, str]:
    """For each device, by `site/device`, the most compact of the weight formats `held` that the device supports."""
    forms = sorted((form for each in held if (form := model.format(each))), key=lambda form: form.layer_bytes)
    otherwise = model.dtype if model.dtype in held else LEFT_OUT
    return {
        f"{site.name}/{device.name}": next(
            (form.held for form in forms if has(form.backend, device) and computes(device, form.held, asked)), otherwise
        )
        for site in snapshot.sites
        for device in site.devices
    }


def held_by(plan: Plan) -> dict[str, str]:
    """The weight format of each device of a plan, standbys included, by `site/device`."""
    found = {f"{each.site}/{device_of(each.device)}": each.held or plan.model.dtype for each in plan.shards}
    for each in plan.standbys:
        found[each.key] = plan.held_by(each).held or plan.model.dtype
    return found


def changed(chosen: Candidate, model: ModelSpec, running: frozenset[str]) -> tuple[str, ...]:
    """A sentence that warns if replanning gives a running job a new weight format; empty otherwise."""
    nodes = [node for each in chosen.fits for node in each.nodes if (node.dtype or model.dtype) not in running]
    if not running or not nodes:
        return ()
    listing = ", ".join(f"{node.key} in {node.dtype or model.dtype}" for node in nodes)
    return (f"the job ran in {', '.join(sorted(running))} so far and goes on with {listing}: single tokens may differ",)


def smallest(model: ModelSpec, held: Collection[str]) -> ModelSpec:
    """A copy of the model with the sizes of the most compact weight format in `held`, for reporting missing memory.

    The model is unchanged if `held` has only dtypes.
    """
    found = [form for each in held if (form := model.format(each)) is not None]
    if not found:
        return model
    elements = sum(model.unequal_weights.total) if model.unequal_weights else model.layers * model.layer_parameters
    minimum = min(sum(form.bytes_by_layer(model.layers)) for form in found) / elements
    packing = model.packing and replace(model.packing, layer_bytes=())
    return replace(model, dtype="float16", bytes_per_parameter=minimum, formats=(), packing=packing)


def check_backend(snapshot: Snapshot, asked: Constraints) -> None:
    """Raise ConstraintError if no device has an allowed backend, or supports the requested KV cache format."""
    devices = [device for site in snapshot.sites for device in site.devices]
    if devices and asked.kv_cache == QUANTISED_CACHE and not any(device.quantised_cache for device in devices):
        raise ConstraintError(f"kv_cache is {QUANTISED_CACHE}, and no device has a llama.cpp for that: leave it out")
    if not devices or not asked.backends or PYTORCH in asked.backends:
        return
    if not any(has(backend, device) for device in devices for backend in asked.backends):
        missing = "; nor ".join(_MISSING[backend] for backend in asked.backends)
        if asked.backend == GGML and all(device.kind == "tpu" for device in devices):
            missing = f"llama.cpp: {_ONLY_JAX}"
        raise ConstraintError(f"backend is {asked.backend!r}, and no device has {missing}")


def has(backend: str, device: Device) -> bool:
    """Whether a device was calibrated with `backend` (llama.cpp or JAX)."""
    return any(held.startswith(f"{backend} ") for held in device.decoding)


def _by_name(known: tuple[Format, ...], names: tuple[str, ...]) -> tuple[Format, ...]:
    return tuple(each for each in known if not each.own and each.name in names)
