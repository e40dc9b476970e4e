"""Loads a slice's weights into llama.cpp: on the CPU, on a GPU with some tensors in host memory, or on a GPU group."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from gguf import GGMLQuantizationType

from mesh.errors import ModelError, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml import abi, group
from mesh.worker.backends.ggml.files.slices import EMBEDDING, GgufSlice, is_expert, is_lookup_table, layer_of
from mesh.worker.backends.ggml.files.tensors import Tensor
from mesh.worker.backends.ggml.files.virtual_file import opened
from mesh.worker.backends.ggml.huge_pages import use_huge_pages
from mesh.worker.backends.ggml.library import PLACEHOLDERS, Library
from mesh.worker.backends.ggml.narrowing import narrowed_weights
from mesh.worker.backends.ggml.placeholders import host_memory, leaving_out

#: How the message of a ModelError begins if llama.cpp has rejected the slice, and no file is at fault.
REJECTED: Final = "llama.cpp does not take"
_ALL_LAYERS: Final = 1 << 16


class WeightPlacement(NamedTuple):
    """Which of a stage's weights llama.cpp keeps on the GPU, and which in host memory."""

    #: ggml's handle of the GPU; None for the CPU.
    gpu: int | None = None
    #: The experts that stay in host memory.
    host_experts: tuple[Tensor, ...] = ()
    #: The embedding lies on the GPU, because it is the head too. llama.cpp would keep a second copy in host memory.
    tied_on_gpu: bool = False
    #: The embedding is the head too, but not on this stage. llama.cpp would keep a second, repacked copy.
    tied_elsewhere: bool = False
    #: The handles of a group's other GPUs.
    members: tuple[int, ...] = ()

    @property
    def gpus(self) -> tuple[int, ...]:
        """The handles of all GPUs that hold weights."""
        return () if self.gpu is None else (self.gpu, *self.members)

    @property
    def computes_on_cpu(self) -> bool:
        """Whether the CPU computes the stage's layers, or at least some of their experts."""
        return self.gpu is None or bool(self.host_experts)


def check_device(a: Assignment) -> None:
    """Raise WorkerError if the assigned accelerator is none of llama.cpp's."""
    if a.device != "cpu" and not a.ggml_device:
        raise WorkerError(f"this site's llama.cpp does not reach {a.device}: `mesh doctor` names a build that does")


def check_names(lib: Library, a: Assignment) -> None:
    """Raise WorkerError if the library lacks an assigned device, or cannot group them."""
    if a.members or a.ggml_members:
        group.check_group(lib, a)
    devices = lib.devices()
    if missing := [name for name in (a.ggml_device, *a.ggml_members) if name and name not in devices]:
        what = f"llama.cpp has no device {missing[0]}, only {', '.join(devices)}"
        raise WorkerError(f"{what}: restart the site, so that it finds its devices again")


def place(lib: Library, held: GgufSlice, a: Assignment) -> WeightPlacement:
    """Decide which device holds each of a slice's weights. Raises as `check_names`."""
    tensors = {tensor.name: tensor for tensor in held.stream.tensors}
    tied = held.tied and EMBEDDING in tensors
    check_names(lib, a)
    if a.ggml_device in ("", "CPU"):
        return WeightPlacement(tied_elsewhere=tied and not a.last)
    devices = lib.devices()
    gpu, end = devices[a.ggml_device], a.start + a.host_experts
    if members := tuple(devices[name] for name in a.ggml_members):
        return WeightPlacement(gpu, tied_elsewhere=tied and not a.last, members=members)
    experts = (each for name, each in tensors.items() if is_expert(name) and (layer_of(name) or 0) < end)
    return WeightPlacement(gpu, tuple(experts), tied and _gathers_rows(lib, gpu, tensors[EMBEDDING]))


def gpu_bytes(held: GgufSlice, placement: WeightPlacement) -> int:
    """Return the bytes of a stage's weights on its GPUs. An embedding not tied to the LM head stays in host memory."""
    tables = (
        each
        for each in held.stream.tensors
        if is_lookup_table(each.name) and not (held.tied and each.name == EMBEDDING)
    )
    return held.weight_bytes - sum(tensor.nbytes for tensor in (*placement.host_experts, *tables))


def load_weights(
    lib: Library, held: GgufSlice, where: str, placement: WeightPlacement, progress: Callable[[int, int], None]
) -> int:
    """Load a slice and return its `llama_model`. Raises MemoryError, or ModelError with llama.cpp's message if it is
    rejected.
    """
    if not held.stream.placeholders:
        return _load(lib, held, where, placement, progress)
    names: list[tuple[abi.GgmlTensor, bytes]] = []

    def hide(tensor: abi.GgmlTensor) -> bool:
        names.append((tensor, tensor.name))
        tensor.name = b""  # llama.cpp reads a tensor only if the file has its name
        return False

    call = lib.call
    gpu = placement.gpu
    device = call.ggml_backend_cpu_buffer_type() if gpu is None else call.ggml_backend_dev_buffer_type(gpu)
    with leaving_out(lib, host_memory(lib, PLACEHOLDERS), device, hide):
        model = _load(lib, held, where, placement, progress)
    for tensor, name in names:
        tensor.name = name
    if placement.members:
        own = next(each.name for each in held.stream.tensors if layer_of(each.name) is not None)
        group.move_to_group(lib, model, (tensor for tensor, _ in names), own)
    return model


def _gathers_rows(lib: Library, gpu: int, embedding: Tensor) -> bool:
    """Whether the GPU can look up rows of this type. Else llama.cpp would copy the whole table back at every step."""
    call = lib.call
    context = call.ggml_init(abi.GgmlInitParams(1 << 16, None, True))
    table = call.ggml_new_tensor_2d(context, GGMLQuantizationType[embedding.kind], *reversed(embedding.shape))
    rows = call.ggml_get_rows(context, table, call.ggml_new_tensor_2d(context, GGMLQuantizationType.I32, 1, 1))
    supported: bool = call.ggml_backend_dev_supports_op(gpu, rows)
    call.ggml_free(context)
    return supported


def _overrides(lib: Library, held: GgufSlice, placement: WeightPlacement) -> Sequence[abi.BufferOverride]:
    """Name the tensors that go to another buffer type than llama.cpp would choose.

    llama.cpp compiles each pattern anew for each tensor, so there is one pattern for each buffer type.
    """
    found = []
    if held.stream.placeholders:
        parts = ((each.name, layer_of(each.name)) for each in held.stream.placeholders)
        starts = dict.fromkeys(f"{re.escape(name)}$" if layer is None else rf"blk\.{layer}\." for name, layer in parts)
        found.append(abi.BufferOverride(f"^({'|'.join(starts)})".encode(), host_memory(lib, PLACEHOLDERS)))
    if placement.host_experts:
        layers = "|".join(dict.fromkeys(str(layer_of(each.name)) for each in placement.host_experts))
        names = "|".join(dict.fromkeys(re.escape(each.name.split(".", 2)[2]) for each in placement.host_experts))
        pattern = rf"^blk\.({layers})\.({names})$"
        found.append(abi.BufferOverride(pattern.encode(), lib.call.ggml_backend_cpu_buffer_type()))
    embedding = f"^{re.escape(EMBEDDING)}$".encode()
    if placement.tied_on_gpu:
        found.append(abi.BufferOverride(embedding, lib.call.ggml_backend_dev_buffer_type(placement.gpu)))
    if placement.tied_elsewhere:
        found.append(abi.BufferOverride(embedding, host_memory(lib, "CPU")))
    return found


def _on_progress(fraction: float, _: object) -> bool:
    """Request huge pages at progress 0, when the memory for weights is allocated but still empty."""
    if fraction == 0:
        use_huge_pages()
    return True


def _load(
    lib: Library, held: GgufSlice, where: str, placement: WeightPlacement, progress: Callable[[int, int], None]
) -> int:
    # Both arrays end with NULL, and must live until the model is loaded.
    devices = (ctypes.c_void_p * (len(placement.gpus) + 1))(*placement.gpus)
    entries = _overrides(lib, held, placement)
    overrides = (abi.BufferOverride * (len(entries) + 1))(*entries)
    callback = abi.PROGRESS(_on_progress)
    params = lib.call.llama_model_default_params()
    params.devices = ctypes.addressof(devices)
    params.tensor_buft_overrides = ctypes.addressof(overrides) if entries else None
    params.n_gpu_layers = 0 if placement.gpu is None else _ALL_LAYERS
    if placement.members:
        params.split_mode = group.SPLIT_TENSOR
    params.progress_callback = ctypes.cast(callback, ctypes.c_void_p)
    abi.set_present(params, load_mode=0, lazy_mode=0, use_mmap=False, use_direct_io=False)  # there is no file to map
    abi.set_present(params, load_mtp=held.has_head)
    read_bytes = 0

    def read(offset: int, into: memoryview) -> None:
        nonlocal read_bytes
        held.stream.read(offset, into)
        read_bytes += len(into)  # llama.cpp reads in any order, so the offset says nothing about how far it is
        progress(min(read_bytes * total // held.stream.tensors_end, total), total)

    total, named = held.weight_bytes, {entry.buft for entry in entries}
    with opened(held.stream.size, read) as file, narrowed_weights(lib, held, placement.gpu, named):
        model: int | None = lib.call.llama_model_load_from_file_ptr(file, params)
    if not model:
        errors = lib.last_errors()
        if "alloc" in errors:
            raise MemoryError(errors)
        raise ModelError(f"{REJECTED} {where}: {errors}")
    return model
