"""Inspects a model: `python -m mesh.worker.inspect MODEL --cache DIR` prints one line of JSON.

    {"spec": ModelSpec, "tokenizer": FOLDER, "path": PATH, "eos": [ID, ...]}      exit code 0
    {"error": CODE, "message": LINE}                                             exit code of that error

It runs as a separate process because the daemon must import neither torch nor transformers. `path` is what a worker
opens. A GGUF model becomes a folder below DIR with the config and tokenizer derived from its header and links to its
files, so that no worker parses its vocabulary again. Results are cached below DIR by the model's path, modification
time and size.

No weights are downloaded. A model that is still on the hub is inspected from its outline, and the result has two more
keys: `outline`, its folder, and `content`.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mesh.errors import MeshError, ModelError
from mesh.models.adapters import BASE, adapter_config, adapter_shape, gguf_adapter_config
from mesh.models.converted import why_pytorch
from mesh.models.families import check_served, is_encoder
from mesh.models.files import (
    FLAT_POOLING,
    IMAGE_FILES,
    PEFT_WEIGHTS,
    POOLING_DEFAULTS,
    POOLING_FILES,
    TEMPLATES,
    read_config,
    weight_files,
)
from mesh.models.gguf_config import config_of, untranslated
from mesh.models.gguf_header import Header
from mesh.models.gguf_names import PROJECTOR
from mesh.models.gguf_ollama import REFUSAL, is_ollamas
from mesh.models.gguf_parts import gguf_of, model_files, parts, parts_and_head, projector_of
from mesh.models.gguf_pooling import check_classifier, is_gguf_encoder, pooling_defaults
from mesh.models.head_files import is_head_file
from mesh.models.pooling import ENCODER_POSITIONS
from mesh.models.remote.outline import OUTLINES, Outline, remove_outline
from mesh.models.resolve import resolve_outline
from mesh.models.safetensors_header import read_header
from mesh.models.tensor_names import check_headers
from mesh.models.text.gguf_tokenizer import check_tokenizer, write_tokenizer
from mesh.models.text.tokenizer_class import check_there, write_as_loaded
from mesh.models.text.tokenizer_files import PROCESSOR_TEMPLATE
from mesh.models.vision.settings import read_vision
from mesh.processes import replies
from mesh.processes.libraries import EXIT_NEEDS_PYTORCH, NO_PYTORCH, has_pytorch, needs_pytorch, set_up_libraries
from mesh.processes.limits import limit_memory, limit_time
from mesh.weights.locate import shown

if TYPE_CHECKING:
    from mesh.worker.loader.source import ModelSource
    from topology.model import ModelSpec

#: Incremented whenever the format of cached results changes.
VERSION = 23
#: Memory limit of an inspection. Reading a 500 MB model took 0.5 GB, most of it for importing transformers.
MEMORY_BYTES = 3 << 30
#: Longer than a daemon waits: an inspection that its daemon left behind ends by itself.
TIME_S = 180.0


class _PyTorchWanted(Exception):
    """An inspection that may not import PyTorch has come to where it needs it."""


def main(arguments: list[str] | None = None) -> int:
    """Print the inspection result as JSON and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m mesh.worker.inspect", description="What a model is, as JSON")
    parser.add_argument("model", help="a folder, a .gguf file or a Hugging Face id")
    parser.add_argument("--cache", type=Path, required=True, help="folder for what is worth keeping")
    parser.add_argument(NO_PYTORCH, action="store_true", help=f"exit with {EXIT_NEEDS_PYTORCH} instead of importing it")
    options = parser.parse_args(arguments)
    try:
        return replies.answer(partial(_guarded, options.model, options.cache, pytorch=not options.no_pytorch))
    except _PyTorchWanted:
        return EXIT_NEEDS_PYTORCH


def _guarded(model: str, cache: Path, *, pytorch: bool) -> dict[str, Any]:
    """`inspect_model`, with any failure of a library as a ModelError."""
    try:
        return inspect_model(model, cache, pytorch=pytorch)
    except _PyTorchWanted, MeshError, SystemExit, KeyboardInterrupt:
        raise
    except MemoryError:
        raise ModelError(f"{model} takes too much memory to look at: it is damaged, or no model") from None
    except BaseException as error:  # libraries raise what they like, and those in Rust panic with no Exception
        raise ModelError(f"{model} cannot be read as a model ({type(error).__name__}: {error})") from None


def inspect_model(model: str, cache: Path, *, pytorch: bool = True) -> dict[str, Any]:
    """Inspect `model`, or return the cached result if the model has not changed. Raises ModelError."""
    cache = cache.expanduser().absolute()
    found = resolve_outline(model, cache / OUTLINES)
    if not isinstance(found, Outline):
        answer = _answer(found, cache, pytorch=pytorch)
        if not Path(model).expanduser().exists():
            answer["spec"]["name"] = model  # a Hugging Face id says more than the folder it is cached in
        return answer
    try:
        answer = _answer(found.path, cache, pytorch=pytorch)
    except ModelError as error:
        if not found.hashes.is_dir():
            remove_outline(model, cache / OUTLINES)
        raise ModelError(str(error).replace(str(found.home / "files"), found.listing.repository)) from None
    answer["spec"]["name"] = found.name
    return {**answer, "outline": str(found.home), "content": found.content}


def _answer(path: Path, cache: Path, *, pytorch: bool) -> dict[str, Any]:
    kept = cache / _key(path)
    answer = kept / "answer.json"
    remade = {}
    if kept.is_dir():
        try:
            found: dict[str, Any] = json.loads(answer.read_bytes())
            if Path(found["tokenizer"]).is_dir():
                return found
        except FileNotFoundError, ValueError, KeyError, TypeError:
            remade = {"warning": f"{answer} was damaged, and is made again"}
        shutil.rmtree(kept, ignore_errors=True)  # now: a folder that appears later is another job's, and in use
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        part = Path(scratch) / "part"
        part.mkdir()
        found = _inspect_gguf(path, part, kept) if path.is_file() else _inspect(path, part, kept, pytorch=pytorch)
        (part / "answer.json").write_text(json.dumps(found))
        part.chmod(0o755)
        try:
            part.replace(kept)
        except OSError:
            if not answer.is_file():  # otherwise another process was quicker, with the same answer
                raise
    return found | remade


def _inspect(path: Path, part: Path, kept: Path, *, pytorch: bool) -> dict[str, Any]:
    """Inspect a folder. Files to cache with the result go to the folder `part`, which is later renamed to `kept`."""
    if (adapter := adapter_config(path)) is not None:
        return _inspect_adapter(path, adapter, part, kept)
    config = read_config(path)
    if (file := gguf_of(path)) is not None and _is_kept_gguf(file, config):
        spec = replace(_describe_gguf(*parts_and_head(file), file, part, config)[0], name=path.name)
        return {"spec": spec.to_dict(), "tokenizer": str(path), "path": str(path), "eos": _eos(path)}
    check_served(config, path)
    if not is_encoder(config):
        _check_folder(path, config)
    if not has_pytorch():
        return _inspect_converted(path, config)
    if not pytorch:
        raise _PyTorchWanted
    set_up_libraries()
    if is_encoder(config):
        return _inspect_encoder(path, part, kept)
    from mesh.worker.loader.source import open_model

    source = open_model(str(path))
    try:
        check_served(source.config, path)
        headers = parts(file) if (file := gguf_of(path)) else []
        spec = _with_formats(_with_vision(_spec(source, path), source), source.config, path, headers)
    finally:
        source.close()
    tokenizer = _tokenizer(path, part, kept)
    return {
        "spec": spec.to_dict(),
        "tokenizer": str(tokenizer),
        "path": str(path),
        # If transformers adds an EOS token to a vocabulary without one, the model never generates it.
        "eos": _eos(path if (path / "tokenizer.json").is_file() else part),
    }


def _inspect_converted(path: Path, config: dict[str, Any]) -> dict[str, Any]:
    """Inspect safetensors where PyTorch is missing. Their tokenizer.json is taken as it is."""
    if why := "it is a GGUF file in a folder" if gguf_of(path) else why_pytorch(path, config):
        raise ModelError(f"{needs_pytorch(f'{path} ({why})')} and restart the peer, or name a GGUF file")
    from mesh.worker.backends.ggml.checkpoint_spec import checkpoint_spec

    spec = _with_formats(checkpoint_spec(path, config), config, path, [])
    return {"spec": spec.to_dict(), "tokenizer": str(path), "path": str(path), "eos": _eos(path)}


def _is_kept_gguf(file: Path, config: Mapping[str, Any]) -> bool:
    """Whether a GGUF file lies in a folder that `_keep_gguf` wrote, here or at the site that sent it."""
    is_named = re.fullmatch(r"model(-00001-of-\d{5})?\.gguf", file.name) is not None
    return is_named and "transformers_version" not in config and (file.parent / "tokenizer.json").is_file()


def _inspect_gguf(path: Path, part: Path, kept: Path) -> dict[str, Any]:
    """Inspect a model's GGUF files, as `_inspect` does a folder. Needs neither torch nor transformers."""
    headers, head = parts_and_head(path)
    if (adapter := gguf_adapter_config(headers[0])) is not None:
        return _inspect_adapter(path, adapter, part, kept)
    spec, config = _describe_gguf(headers, head, path, part)
    _keep_gguf(headers, config, part)
    eos = [] if spec.only_head else _eos(part)
    return {"spec": spec.to_dict(), "tokenizer": str(kept), "path": str(kept), "eos": eos}


def _inspect_adapter(path: Path, config: Mapping[str, Any], part: Path, kept: Path) -> dict[str, Any]:
    """Inspect a LoRA adapter, as `_inspect` does a model. One without a config.json gets a folder with a link."""
    from topology.model import AdapterSpec, ModelSpec

    shape, name = adapter_shape(path, config), path.stem if path.is_file() else path.name
    base = shown(str(config.get(BASE) or ""))[-200:]
    spec = ModelSpec(
        *(name, shape.layers, shape.hidden, 1, 1, 1, 1, 1, False, "float32", 1),
        adapters=(AdapterSpec(name, shape.layer_bytes, shape.other_bytes, base if base.isprintable() else ""),),
        only_adapter=True,
    )
    if not (path / "config.json").is_file():
        (part / "config.json").write_text(json.dumps({**config, BASE: base}, sort_keys=True))
        link, file = ("model.gguf", path) if path.is_file() else (PEFT_WEIGHTS, path / PEFT_WEIGHTS)
        (part / link).symlink_to(file.absolute())
        path = kept
    return {"spec": spec.to_dict(), "tokenizer": str(path), "path": str(path), "eos": []}


def _describe_gguf(
    headers: Sequence[Header], head: Header | None, path: Path, part: Path, config: dict[str, Any] | None = None
) -> tuple[ModelSpec, Mapping[str, Any]]:
    """Return the spec and the config.json of GGUF files. `config` is the one that they were given before, if any.

    They are a decoder that PyTorch computes too, a draft head, an encoder, or a decoder for llama.cpp alone.
    """
    from mesh.worker.backends.ggml.projector_spec import with_projector

    if is_ollamas(headers[0].fields, headers[0].tensors):
        raise ModelError(f"{headers[0].path} {REFUSAL}")
    check_classifier(headers)
    if not is_head_file(headers, head) and not untranslated(headers[0]):
        config = config or config_of(headers)
        check_tokenizer(headers[0])
        check_served(config, path)
        from mesh.worker.loader.header_spec import gguf_spec

        spec = _with_formats(gguf_spec(headers, config, path.stem), config, path, headers)
        return with_projector(spec, headers, part), config
    from mesh.worker.backends.ggml.encoder import encoder_spec
    from mesh.worker.backends.ggml.head_spec import head_file_spec, with_draft_head
    from mesh.worker.backends.ggml.model_spec import settings_of, spec_of

    if is_head_file(headers, head):
        spec = head_file_spec(headers, head, path.stem)
    elif is_gguf_encoder(headers[0].fields):
        spec = encoder_spec(headers, path)
        return spec, {**settings_of(spec, headers[0]), ENCODER_POSITIONS: spec.context}
    else:
        spec = with_projector(with_draft_head(spec_of(headers, path), headers, head), headers, part)
    return spec, settings_of(spec, headers[0])


def _inspect_encoder(path: Path, part: Path, kept: Path) -> dict[str, Any]:
    """Inspect an encoder, which has no EOS tokens."""
    from mesh.worker.loader.encoder_spec import encoder_spec

    spec = encoder_spec(read_config(path), path)
    return {"spec": spec.to_dict(), "tokenizer": str(_tokenizer(path, part, kept)), "path": str(path), "eos": []}


def _check_folder(path: Path, config: dict[str, Any]) -> None:
    """Raise ModelError for problems visible in config.json and the file headers, before torch is imported."""
    if gguf_of(path) is None:
        tensors = {name: entry for file in weight_files(path) for name, entry in read_header(file).items()}
        check_headers(tensors, config, path)
    check_there(path)


def _spec(source: ModelSource, path: Path) -> ModelSpec:
    """Return the model's `ModelSpec`, after checking that its files have all required tensors. Raises ModelError."""
    import torch

    from mesh.worker.loader.draft_head import with_draft_head
    from mesh.worker.loader.skeleton import look

    where = str(path)
    looked = look(source, torch.float32, where)
    source.check(looked.needed())
    name = path.stem if path.is_file() else path.name
    spec = looked.spec(name=name, dtype=source.default_dtype(), tied=source.tied, where=where)
    packing = looked.packing(source, spec)
    spec = with_draft_head(spec, source, looked.model)
    return replace(spec, packing=packing, file_bytes_per_weight=packing.weight_bytes if packing else None)


def _with_vision(spec: ModelSpec, source: ModelSource) -> ModelSpec:
    """Return the spec with the memory of the model's vision encoder, if it has one that is served.

    An encoder that cannot be used does not keep the model from serving text.
    """
    try:
        family = None if source.gguf else read_vision(source.path)
        if family is None:
            return spec
        from mesh.worker.backends.pytorch.vision.encoder import VisionEncoder
        from mesh.worker.loader.shard import TORCH_DTYPES

        encoder = VisionEncoder(source.path, family, TORCH_DTYPES[spec.dtype])
        return replace(spec, vision_elements=encoder.elements if encoder.is_stored else 0)
    except ModelError as error:
        return replace(spec, no_vision=str(error).replace(str(source.path), spec.name))


def _with_formats(spec: ModelSpec, config: dict[str, Any], path: Path, headers: Sequence[Header]) -> ModelSpec:
    """Return the spec with the formats in which llama.cpp and JAX can run the model."""
    from mesh.worker.backends.ggml.sizes import formats
    from mesh.worker.backends.jax import support
    from mesh.worker.loader.llama import shape_of

    found, why = formats(headers[0].fields if headers else config, headers, path)
    return replace(
        spec, formats=(*found, *support.formats(spec, config)), no_ggml=why, graphs=shape_of(config) is not None
    )


def _keep_gguf(headers: Sequence[Header], config: Mapping[str, Any], part: Path) -> None:
    """Write config.json, the tokenizer and symlinks to a model's GGUF files into the folder `part`.

    A worker can then open the model without parsing the vocabulary in the GGUF header.
    """
    (part / "config.json").write_text(json.dumps(config))
    if pooling := pooling_defaults(headers[0]):
        (part / POOLING_DEFAULTS).write_text(json.dumps(pooling))
    write_tokenizer(headers[0], part)
    for number, header in enumerate(headers, start=1):
        of = f"-{number:05d}-of-{len(headers):05d}" if len(headers) > 1 else ""
        (part / f"model{of}.gguf").symlink_to(header.path)
    if projector := projector_of(headers[0].path):
        (part / PROJECTOR).symlink_to(projector)


def _tokenizer(path: Path, part: Path, kept: Path) -> Path:
    """Return a folder with a self-contained tokenizer.json: the model's own, or one exported from transformers."""
    if not write_as_loaded(path, part):
        return path
    for name in (
        "config.json",
        "generation_config.json",
        PROCESSOR_TEMPLATE,
        FLAT_POOLING,
        *POOLING_FILES,
        *IMAGE_FILES,
    ):
        if (path / name).is_file():
            (part / name).parent.mkdir(exist_ok=True)
            shutil.copy(path / name, part / name)
    return kept


def _eos(folder: Path) -> list[int]:
    from mesh.models.text.tokenizer import Text

    return sorted(Text.load(folder).eos)


def _key(path: Path) -> str:
    """Return a cache key that changes with the model: a hash of its path and its files' times and sizes."""
    files = model_files(path) if path.is_file() else sorted([*path.iterdir(), *(path / TEMPLATES).glob("*.jinja")])
    files = [file for file in (*files, path / POOLING_FILES[-1]) if file.is_file()]
    stats = [(file.name, file.stat().st_mtime_ns, file.stat().st_size) for file in files]
    # transformers may find more in a folder, such as another tokenizer, once it is installed.
    document = json.dumps([VERSION, str(path), stats, *([] if path.is_file() or has_pytorch() else [NO_PYTORCH])])
    return hashlib.blake2b(document.encode(), digest_size=16).hexdigest()


if __name__ == "__main__":
    # Limit only this process, never one that imports and calls `main`.
    limit_memory(MEMORY_BYTES)
    limit_time(TIME_S)
    raise SystemExit(main())
