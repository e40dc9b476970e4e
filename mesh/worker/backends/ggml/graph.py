"""Reads and edits the compute graph that llama.cpp has just built, with a few array operations for the whole graph.

llama.cpp creates a graph's tensors one after the other in one arena, layer by layer. So a tensor's address tells which
layer made it: a cut is the address of a layer's result, and what crosses it are the tensors up to that address that
later ones read. Weights and caches lie outside the arena.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import numpy as np

from mesh.worker.backends.contract import MAX_SEQUENCES
from mesh.worker.backends.ggml import abi
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.library import Library

TOKENS: Final = "inp_tokens"
#: What architectures call a layer's result. The first name that a graph has counts.
_LAYER_RESULTS: Final = (b"nemotron_h_block_out-%d", b"l_out-%d", b"l_last-%d", b"ffn_residual-%d")
#: Some rename it as the next layer begins.
_LAYER_INPUT: Final = b"attn_norm_in-%d"
#: The names of the input that holds an image's rows. It stands for the embedding, which only the first stage has.
_EMBEDDINGS: Final = (b"inp_embd", b"embd")
_SOURCE_WORDS: Final = GgmlTensor.sources.offset // 8 + np.arange(abi.MAX_SOURCES)
_HOOK_NAME: Final = ctypes.create_string_buffer(b"graph hook")
#: One type for all lengths, because ctypes makes and keeps a class for each.
_Memory: Final = ctypes.c_char * (1 << 40)


class ComputeGraph:
    """A `ggml_cgraph` whose memory is not laid out yet. Tensors are given by their addresses.

    Valid only while a `GraphHook` calls back.
    """

    def __init__(self, lib: Library, arena: int, graph: int) -> None:
        self._lib, self._arena, self._graph = lib, arena, abi.GgmlGraph.from_address(graph)
        self._base, size = lib.call.ggml_get_mem_buffer(arena), lib.call.ggml_get_mem_size(arena)
        self._end = self._base + size
        self._words = array_at(self._base, size // 8)
        self._fed: list[int] = []
        #: The operations, in the order in which they run.
        self.nodes = array_at(self._graph.nodes, self._graph.num_nodes).copy()
        #: The operands of each node, int64 [nodes, MAX_SOURCES], with 0 for none.
        self.sources = self._sources(self.nodes)

    @property
    def rows(self) -> int:
        """The number of tokens that the graph computes; 0 if it takes them in a way of its own."""
        tokens = self.named(TOKENS.encode())
        return int(GgmlTensor.from_address(tokens).lengths[0]) if tokens else 0

    def named(self, name: bytes) -> int:
        """The tensor of that name; 0 if there is none."""
        return self._lib.call.ggml_graph_get_tensor(ctypes.addressof(self._graph), name) or 0

    def cut_before(self, layer: int) -> int:
        """The last tensor that belongs to the layers before `layer`; 0 if the architecture does not name it."""
        names = (*(name % (layer - 1) for name in _LAYER_RESULTS), _LAYER_INPUT % layer)
        return next(filter(None, map(self.named, names)), 0)

    def is_stored(self, tensors: Any) -> Any:
        """Whether a tensor, or each of an array, is a weight or a cache, which outlive the graph."""
        return (tensors != 0) & ((tensors < self._base) | (tensors >= self._end))

    def stored(self) -> dict[int, str]:
        """The names of the weights and caches that the graph reads."""
        found = set(self.sources[self.is_stored(self.sources)].tolist())
        return {tensor: GgmlTensor.from_address(tensor).name.decode() for tensor in found}

    def operation(self, node: int) -> str:
        """The name of a node's operation, such as "MUL_MAT"."""
        return str(self._lib.call.ggml_op_name(GgmlTensor.from_address(node).operation).decode())

    def is_dense_float32(self, tensor: int) -> bool:
        """Whether a tensor's elements are float32, and follow each other in memory."""
        return GgmlTensor.from_address(tensor).kind == abi.F32 and bool(self._lib.call.ggml_is_contiguous(tensor))

    def applying(self, weights: Collection[int]) -> list[int]:
        """The nodes whose first operand is one of `weights`."""
        wanted, firsts = set(weights), self.sources[:, 0].tolist()
        return [node for node, first in zip(self.nodes.tolist(), firsts, strict=True) if first in wanted]

    def crossing(self, cut: int) -> list[int]:
        """The results up to `cut` that later nodes read, and that cannot be recomputed without the earlier weights."""
        read = self.sources[self.nodes > cut]
        earlier = sorted(set(read[(read >= self._base) & (read <= cut)].tolist()))
        return [tensor for tensor in earlier if self._needs_weights(tensor)]

    def feed(self, tensor: int, buffer: int, data: int) -> int:
        """Replace `tensor` with a copy from the address `data` in a ggml buffer. Returns the node that copies."""
        if GgmlTensor.from_address(tensor).flags & abi.FLAG_INPUT:  # llama.cpp fills it, so it has to stay a leaf
            words = (self.nodes[:, None] - self._base) // 8 + np.append(_SOURCE_WORDS, GgmlTensor.view_of.offset // 8)
            references, tensor = (
                words[self._words[words] == tensor],
                self._lib.call.ggml_dup_tensor(self._arena, tensor),
            )
            self._words[references] = tensor
        self._redefine(tensor, "DUP", [self._input_like(tensor, buffer, data)])
        return tensor

    def feed_positions(self, count: int, buffer: int, data: int) -> None:
        """Make every rotary embedding that reads `count` positions read those at `data` in a ggml buffer instead."""
        operations = self._words.view(np.int32)[(self.nodes - self._base + GgmlTensor.operation.offset) // 4]
        rotating = operations == self._lib.operation("ROPE")
        for given in dict.fromkeys(self.sources[rotating, 1].tolist()):
            if GgmlTensor.from_address(given).lengths[0] == count:
                readers = self.nodes[rotating & (self.sources[:, 1] == given)]
                self._words[(readers - self._base) // 8 + _SOURCE_WORDS[1]] = self._input_like(given, buffer, data)
        self.sources = self._sources(self.nodes)

    def reduce_to_view(self, tensor: int) -> None:
        """Make a view, or an operation in place, a mere view of the tensor whose memory it shares."""
        self._redefine(tensor, "VIEW", [storage_of(tensor)])

    def bypass(self, node: int) -> None:
        """Make a node a copy of its first operand."""
        self._redefine(node, "DUP", GgmlTensor.from_address(node).sources[:1])

    def interpose(self, operator: Any, readers: Mapping[int, Sequence[int]]) -> list[int]:
        """Put a custom operator between each tensor and its `readers`, which are ascending indices of nodes.

        The index behind the last node means the graph's caller. Returns the new nodes, in the order of `readers`.
        Raises MemoryError if the graph is full.
        """
        call, added = self._lib.call, []
        room = (self._end - self._base - call.ggml_used_mem(self._arena)) // abi.TENSOR_OVERHEAD
        if len(readers) > min(room, self._graph.capacity - len(self.nodes)):
            raise MemoryError("llama.cpp's graph has no room for the all-reduces")
        owners = self._words[(self.nodes - self._base + GgmlTensor.view_of.offset) // 8]
        for tensor, indices in readers.items():
            added.append(result := call.ggml_map_custom1(self._arena, tensor, operator, 1, None))
            GgmlTensor.from_address(result).flags |= GgmlTensor.from_address(tensor).flags & abi.FLAG_COMPUTE
            for index in (index for index in indices if index < len(self.nodes)):
                reader = GgmlTensor.from_address(int(self.nodes[index]))
                reader.sources[:] = [result if source == tensor else source for source in reader.sources[:]]
            for view in self.nodes[indices[0] :][owners[indices[0] :] == tensor].tolist():
                GgmlTensor.from_address(view).view_of = result
        self._set_nodes(np.insert(self.nodes, [indices[0] for indices in readers.values()], added))
        return added

    def keep(self, first: Sequence[int], after: int, until: int) -> None:
        """Drop all nodes but `first`, those in the range (`after`, `until`], and what they read."""
        leading = np.array(first, np.int64)
        needed, stored = np.zeros(self._index(self._end) + 1, bool), []
        found = np.concatenate([leading, self.nodes[(self.nodes > after) & (self.nodes <= until)]])
        while len(found):
            needed[self._index(found)] = True
            sources = self._sources(found)
            sources = sources[sources != 0]
            stored += sources[outside := self.is_stored(sources)].tolist()
            made = sources[~outside]
            found = made[~needed[self._index(made)]]
        needed[self._index(leading)] = False  # they have their place already
        made = array_at(self._graph.leaves, self._graph.num_leaves)
        made = np.concatenate([made[~self.is_stored(made)], np.array(self._fed, np.int64)])
        read = needed[self._index(made)]
        # llama.cpp fills in every input that it made, and ggml finds room for them only by the nodes that read them.
        flags = self._words.view(np.int32)[(made - self._base + GgmlTensor.flags.offset) // 4]
        is_input = flags & abi.FLAG_INPUT != 0
        unread = made[~read & is_input].tolist()
        # ggml reuses the layout of a graph of tokens for one of an image's rows, which does read this input.
        for tensor in map(GgmlTensor.from_address, unread):
            tensor.flags |= abi.FLAG_OUTPUT * (tensor.name in _EMBEDDINGS)
        readers = [self._reader(unread[at : at + abi.MAX_SOURCES]) for at in range(0, len(unread), abi.MAX_SOURCES)]
        nodes = np.concatenate([np.array(readers, np.int64), leading, self.nodes[needed[self._index(self.nodes)]]])
        # The order of the leaves must depend neither on addresses nor on which inputs are read: ggml's allocator
        # compares graphs place by place.
        leaves = [*made[read | is_input].tolist(), *dict.fromkeys(stored)]
        self._graph.num_leaves = len(leaves)
        array_at(self._graph.leaves, len(leaves))[:] = leaves
        self._set_nodes(nodes)

    def _input_like(self, tensor: int, buffer: int, data: int) -> int:
        source = GgmlTensor.from_address(self._lib.call.ggml_dup_tensor(self._arena, tensor))
        source.buffer, source.data, source.flags = buffer, data, abi.FLAG_INPUT
        self._fed.append(ctypes.addressof(source))
        return self._fed[-1]

    def _set_nodes(self, nodes: np.ndarray) -> None:
        self.nodes, self.sources, self._graph.num_nodes = nodes, self._sources(nodes), len(nodes)
        array_at(self._graph.nodes, len(nodes))[:] = nodes

    def _reader(self, inputs: Sequence[int]) -> int:
        """Make a node that has `inputs` as operands and computes nothing."""
        view: int = self._lib.call.ggml_view_tensor(self._arena, inputs[0])
        self._redefine(view, "VIEW", inputs)
        return view

    def _index(self, tensors: Any) -> Any:
        """A small number that no other tensor of the arena has, for a tensor or each of an array."""
        return (tensors - self._base) // ctypes.sizeof(GgmlTensor)

    def _sources(self, tensors: np.ndarray) -> np.ndarray:
        sources: np.ndarray = self._words[(tensors[:, None] - self._base) // 8 + _SOURCE_WORDS]
        return sources

    def _needs_weights(self, tensor: int) -> bool:
        pending, seen = [tensor], {tensor}
        for each in pending:
            found = GgmlTensor.from_address(each)
            if found.flags & abi.FLAG_INPUT and found.name in _EMBEDDINGS:
                return True
            for source in found.sources:
                if source and not self._base <= source < self._end:
                    return True
                if source and source not in seen:
                    seen.add(source)
                    pending.append(source)
        return False

    def _redefine(self, address: int, operation: str, sources: Sequence[int]) -> None:
        tensor = GgmlTensor.from_address(address)
        tensor.operation = self._lib.operation(operation)
        tensor.sources[:] = [*sources, *[None] * (abi.MAX_SOURCES - len(sources))]
        tensor.flags |= abi.FLAG_COMPUTE


class GraphHook:
    """Calls `edit` with each graph that a llama.cpp context builds, and never for one that it reuses.

    llama.cpp lets a backend sampler add to a graph before its memory is laid out, and this is such a sampler. An
    evaluation callback would be called for every node, and would split a GPU's graph. Close it after the context.
    """

    def __init__(self, lib: Library, edit: Callable[[ComputeGraph], None]) -> None:
        self._lib, self._edit = lib, edit
        self._error: Exception | None = None
        self._interface = abi.SamplerInterface(
            name=abi.SAMPLER_NAME(lambda _: ctypes.addressof(_HOOK_NAME)),
            backend_init=abi.SAMPLER_INIT(lambda *_: True),
            backend_apply=abi.SAMPLER_APPLY(self._on_graph),
        )
        # A sequence that has a sampler may have only one output in a batch, so it goes to one that is never used.
        self._config = abi.SamplerConfig(MAX_SEQUENCES, self._new_sampler())

    def add_to(self, params: Any) -> None:
        """Name the hook in a `llama_context_params`."""
        params.samplers, params.n_samplers = ctypes.addressof(self._config), 1

    def rebuild(self, context: int) -> None:
        """Make the context discard its graphs and its scratch memory before the next step."""
        former, self._config.sampler = self._config.sampler, self._new_sampler()  # llama.cpp takes none twice
        self._lib.call.llama_set_sampler(context, MAX_SEQUENCES, self._config.sampler)
        self._lib.call.llama_sampler_free(former)

    def check(self) -> None:
        """Raise what `edit` has raised since the last call."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def close(self) -> None:
        """Free the sampler."""
        self._lib.call.llama_sampler_free(self._config.sampler)

    def _new_sampler(self) -> int:
        call = self._lib.call
        chain: int = call.llama_sampler_chain_init(abi.SamplerChainParams(no_perf=True))
        call.llama_sampler_chain_add(chain, call.llama_sampler_init(self._interface, None))
        return chain

    def _on_graph(self, _sampler: int, arena: int, graph: int, data: Any) -> None:
        data[0] = None  # the sampler has no result
        if not abi.GgmlGraph.from_address(graph).num_nodes:
            return  # llama.cpp tries out what the sampler adds
        try:
            self._edit(ComputeGraph(self._lib, arena, graph))
        except Exception as error:  # nothing may be raised through C
            self._error = error


def storage_of(tensor: int) -> int:
    """The tensor that owns the memory of `tensor`: itself, unless it is a view."""
    return GgmlTensor.from_address(tensor).view_of or tensor


def array_at(address: int, count: int, dtype: type[np.generic] = np.int64) -> np.ndarray:
    """The memory at `address` as a flat array, without a copy."""
    return np.frombuffer(memoryview(_Memory.from_address(address)), dtype, count)
