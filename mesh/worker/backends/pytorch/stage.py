"""The torch backend of `mesh.worker.backends.contract`: one shard of one stage with its weights, KV caches and steps.

    stage = StageModel.load(assignment)
    output = stage.forward([BatchSlice(1, 0, 3, num_logits=1)], tokens=[1, 2, 3])     # a stage that is first and last
    output = stage.forward([BatchSlice(1, 0, 3)], states=output.states, group=group)  # in the middle of a pipeline

Every shard of a stage makes the same calls in the same order; `group` sums what they computed. The embedding lies with
the first stage's rank 0 alone, and so do the hidden states that arrive from the stage before: rank 0 broadcasts them.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch

from mesh.errors import ModelError, RequestError
from mesh.protocol.assignment import Assignment, cache_bytes
from mesh.worker.backends.contract import BatchOutput, BatchSlice, Progress, RowLayout, check_records
from mesh.worker.backends.kv import sequences as kv
from mesh.worker.backends.kv.blocks import PagedSequence
from mesh.worker.backends.pytorch.accelerated.attention_setup import set_up_attention
from mesh.worker.backends.pytorch.activations import Activations, on_host
from mesh.worker.backends.pytorch.cache_records import pack, read_rows, unpack, write_rows
from mesh.worker.backends.pytorch.fused_model import FusedModel
from mesh.worker.backends.pytorch.kv_cache import Buffer
from mesh.worker.backends.pytorch.lockstep import Collectives, Lockstep
from mesh.worker.backends.pytorch.shard_model import AllReduce, GeneralModel
from mesh.worker.blame import describe
from mesh.worker.loader.llama import shape_of
from mesh.worker.loader.shard import TORCH_DTYPES
from mesh.worker.loader.source import ModelSource, open_model
from mesh.worker.log import tell
from mesh.worker.measures.memory import check_bytes, check_memory
from topology.model import PACKED

if TYPE_CHECKING:
    from mesh.worker.backends.pytorch.accelerated.choice import Choose
    from mesh.worker.backends.pytorch.draft_head import TransformersHead
    from mesh.worker.backends.pytorch.transformers_cache import GeneralSequence
    from mesh.worker.backends.pytorch.vision.image_rows import ImageRows


class StageModel:
    """The PyTorch `mesh.worker.backends.contract.Backend` for one shard. Not thread-safe."""

    prefix_ttl_rows = math.inf

    def __init__(
        self, a: Assignment, source: ModelSource, model: FusedModel | GeneralModel, images: ImageRows | None = None
    ) -> None:
        self.assignment = a
        self.can_rewind, self.cache_layout = model.can_rewind, model.cache_layout
        self.takes_snapshots = not isinstance(model, FusedModel) and model.takes_snapshots
        # Only blocks are shared: a fork of a contiguous buffer, or of transformers' cache, copies the whole prefix.
        self.shares_forks = isinstance(model, FusedModel) and model.pool is not None
        self.numeric_class = f"pytorch {a.dtype} {PACKED}" if model.spec.packed else f"pytorch {a.dtype}"
        self._source = source
        self._model, self._images = model, images
        # Shards of a stage may hold weights in different dtypes: they exchange what they compute in one.
        self._wire = TORCH_DTYPES[a.link.wire_dtype or a.dtype]
        spec, extra = model.spec, 0 if images is None else images.extra_columns
        self.row_layout = RowLayout(spec.boundary_width + extra, spec.boundary_exact_bytes)
        self._activations = Activations(a, *self.row_layout)
        #: The columns of the stage's input.
        self._columns = extra + (model.hidden if a.first else spec.boundary_width + spec.boundary_exact_bytes)
        self.quantisation_error = self._activations.quantisation_error
        # Calibration knows nothing of packed weights, so their steps say nothing of how busy the device is.
        self._sequences = kv.Sequences(model.open, a.context)
        self._lockstep: Lockstep | None = None
        self.head: TransformersHead | None = None

    @classmethod
    def load(
        cls,
        a: Assignment,
        progress: Progress | None = None,
        *,
        general: bool = False,
        paged: bool | None = None,
        choose: Choose | None = None,
    ) -> StageModel:
        """Open the model and read this shard's slices. `progress(done_bytes, total_bytes)` is called along the way.

        `general` forces transformers' own modules where the fused path would do; `paged` and `choose`: see
        `FusedStack`. Raises ModelError.
        """
        _set_up(a)
        source = open_model(a.model)
        try:
            model = _choose_model(source, a, general=general, paged=paged, choose=choose)
            return cls._loaded(a, source, model, progress)
        except BaseException:
            source.close()
            raise

    def reload(self, a: Assignment, progress: Progress | None = None) -> StageModel:
        """Load the shard `a`, reusing every weight slice that is already here. This object is unusable afterwards.

        All sequences are dropped: a new assignment means a new epoch, which restarts them.
        """
        self.drop_all()
        self.head = None
        old = self.assignment
        if (a.model, a.dtype, a.format, a.device) != (old.model, old.dtype, old.format, old.device):
            self.close()
            return StageModel.load(a, progress, general=not isinstance(self._model, FusedModel))
        self._source.close()  # what it reads from here on was verified anew
        _set_up(a)
        model: FusedModel | GeneralModel
        if isinstance(self._model, FusedModel):
            shape = shape_of(self._source.config)
            assert shape is not None
            model = FusedModel(shape, self._source, a, keep=self._model)
        else:
            from mesh.worker.backends.pytorch.transformers_model import NativeModel

            assert isinstance(self._model, NativeModel)
            model = NativeModel(self._source, a, keep=self._model)
        return self._loaded(a, self._source, model, progress, self._images)

    def narrow(self, a: Assignment) -> StageModel | None:
        """Return a backend for `a`, a subset of these layers, that keeps their KV caches. This one is then unusable.

        Returns None for a model that is not on the fused path.
        """
        if not isinstance(self._model, FusedModel):
            return None
        gone, held, before = a.start - self.assignment.start, self._sequences, self._model.pool
        # hide the real sequences from the reload, which would drop them
        self._sequences = kv.Sequences(self._model.open, a.context)
        stage = self.reload(a)
        assert isinstance(stage._model, FusedModel)
        pool = stage._model.pool
        if pool is not None and before is not None:
            pool.take_over(before)

        def behind(sequence: kv.Sequence) -> kv.Sequence:
            if isinstance(sequence, Buffer):
                return sequence.without_first(gone)
            assert isinstance(sequence, PagedSequence) and pool is not None, "these are all that there are"
            sequence.pool = pool
            return sequence

        stage._sequences.adopt(held, behind)
        return stage

    def share_weights(self) -> StageModel | None:
        """Return a second backend that shares these weights and has no sequences; None unless the model is fused."""
        if not isinstance(self._model, FusedModel):
            return None
        source = open_model(self.assignment.model)  # another thread reads through it
        return StageModel(self.assignment, source, self._model.share_weights(), self._images)

    def join(self, other: StageModel) -> None:
        """Take over another stage's weights, so that a reload can reuse them. `other` is unusable afterwards."""
        if isinstance(self._model, FusedModel) and isinstance(other._model, FusedModel):
            self._model.join(other._model)
        other.close()

    @classmethod
    def _loaded(
        cls,
        a: Assignment,
        source: ModelSource,
        model: FusedModel | GeneralModel,
        progress: Progress | None,
        keep: ImageRows | None = None,
    ) -> StageModel:
        images = _images(a, source, model, keep)
        encoder = None if images is None else images.encoder
        check_memory(a, replace(model.spec, vision_elements=0 if encoder is None else encoder.elements))
        with torch.inference_mode():
            model.load(progress or (lambda done, total: None))
            if images is not None:
                images.load()
            head = _draft_head(a, source, model)
        if not isinstance(model, FusedModel) or not a.first:
            source.close()  # the fused path may look embeddings up; reading opens the file again
        _trim()
        stage = cls(a, source, model, images)
        stage.head = head
        return stage

    @torch.inference_mode()
    def forward(
        self,
        parts: Sequence[BatchSlice],
        *,
        tokens: Sequence[int] | None = None,
        states: memoryview | None = None,
        group: Collectives | None = None,
        timeout_s: float | None = None,
        on_device: bool = False,
        caches_only: bool = False,
    ) -> BatchOutput:
        """Run one step, which may be retried if it fails. Raises RequestError, or TransportTimeout from a
        collective. With `caches_only` the step is to fill the KV caches, and its output states are undefined.
        """
        a, model = self.assignment, self._model
        lockstep = self._begin(parts, group, timeout_s)
        x = self._input(parts, tokens, states)
        if self._images is not None and a.first and a.rank0:
            x = self._images.embed(x, parts)
        if lockstep is not None:
            x = lockstep.broadcast(x)
        sequences = [self._sequences.continued(part) for part in parts]
        all_reduce = None if lockstep is None else lockstep.all_reduce
        head_states: dict[int, np.ndarray] = {}
        if isinstance(model, FusedModel):
            wanted = _wanted(parts) if a.last else []
            unread = a.last and not (wanted or parts[0].pooled)
            x = model.run(x, parts, sequences, all_reduce, caches_only=caches_only or unread)
            logits = model.logits(x if len(wanted) == len(x) else x[wanted]) if wanted else None
            counts = [part.num_tokens for part in parts]
        else:
            model.gives_final_states = a.last and parts[0].pooled
            run = model.run if self._images is None else partial(self._images.run, model.run)
            passes = self._passes(parts)
            x, logits = _in_passes(run, passes, x, parts, sequences, all_reduce, last=a.last)
            if self.head is not None:
                head_states = self.head.take_states([[parts[index] for index in each] for each in passes])
            counts = [0 if a.last and part.num_logits else part.num_tokens for part in parts]
        for part, sequence in zip(parts, sequences, strict=True):
            sequence.filled = part.position + part.num_tokens
        if lockstep is not None:
            lockstep.settle()
        if lockstep is not None and logits is not None:
            logits = _joined(lockstep.gather(logits.reshape(-1)), len(logits))
        if not a.rank0:
            return BatchOutput()
        non_finite = _damaged(x, counts)
        if not a.last:
            packed = self._activations.pack(x, on_device=on_device)
            self.quantisation_error = self._activations.quantisation_error
            return BatchOutput(packed, None, non_finite)
        if parts[0].pooled:
            final = on_host(model.final_states(x) if isinstance(model, FusedModel) else x, torch.float32).numpy()
            return BatchOutput(non_finite=non_finite, final_states=np.split(final, np.cumsum(counts)[:-1]))
        if logits is None:
            return BatchOutput(None, None, non_finite, head_states=head_states)
        numbers = on_host(logits, torch.float32)
        # Check on the GPU, which takes microseconds; otherwise in float32, which is fast on a CPU.
        unsaid = _unsaid(logits if logits.is_cuda else numbers, parts)
        return BatchOutput(None, numbers.numpy(), tuple(sorted({*non_finite, *unsaid})), head_states=head_states)

    def fill_caches(self, parts: Sequence[BatchSlice], **inputs: Any) -> None:
        """Run a step for its keys and values alone, which saves most of the last layer. Takes `forward`'s inputs."""
        self.forward(parts, **inputs, caches_only=True)

    @torch.inference_mode()
    def forfeit(self) -> None:
        """After `forward` raised, join the step's remaining collectives with NaN: see `lockstep`."""
        lockstep, self._lockstep = self._lockstep, None
        if lockstep is not None:
            lockstep.forfeit()

    @torch.inference_mode()
    def skip(self, parts: Sequence[BatchSlice], *, group: Collectives | None, timeout_s: float | None = None) -> None:
        """Join a step's collectives with NaN, for a request that failed here and that the other shards still
        compute.
        """
        self._begin(parts, group, timeout_s)
        self.forfeit()

    def _begin(
        self, parts: Sequence[BatchSlice], group: Collectives | None, timeout_s: float | None
    ) -> Lockstep | None:
        a, model = self.assignment, self._model
        self._lockstep = None
        if a.size > 1 and (group is None or group.size == 1):
            raise ModelError(f"stage {a.stage} has {a.size} shards and was given no group to sum them")
        if group is not None and group.size > 1:
            self._lockstep = Lockstep(
                group,
                count=sum(part.num_tokens for part in parts),
                hidden=model.hidden,
                columns=self._columns,
                wire=self._wire,
                device=a.device,
                sums=model.sums,
                gathers=sum(part.num_logits for part in parts) if a.last else 0,
                timeout_s=timeout_s,
                runs=[sum(parts[index].num_tokens for index in each) for each in self._passes(parts)],
            )
        return self._lockstep

    def _passes(self, parts: Sequence[BatchSlice]) -> list[list[int]]:
        """Split a batch into forward passes, and return the indices of the batch slices in each."""
        if isinstance(self._model, FusedModel):
            return [list(range(len(parts)))]
        return self._model.batching.passes(parts)

    @torch.inference_mode()
    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Begin sequence `seq_id` with the first `position` positions of `source`. Raises RequestError."""
        self._sequences.fork(seq_id, source, position, max_len=max_len, move=move)

    def keep_snapshots(self, seq_id: int, positions: Collection[int]) -> None:
        """See `mesh.worker.backends.contract.RecurrentBackend`. A snapshot copies nothing: states are never changed."""
        from mesh.worker.backends.pytorch.transformers_cache import GeneralSequence

        if isinstance(sequence := self._sequences.get(seq_id), GeneralSequence):
            sequence.keep_snapshots(positions)

    @torch.inference_mode()
    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        a, sequence = self.assignment, self._sequences.get(part.seq_id)
        if sequence is None or sequence.filled < part.position + part.num_tokens:
            return []
        if isinstance(sequence, Buffer | PagedSequence):
            return [*map(pack, read_rows(sequence, part))]
        return [*map(pack, cast("GeneralSequence", sequence).read_rows(part, range(a.start, a.end)))]

    @torch.inference_mode()
    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        layers = getattr(self._sequences.get(seq_id), "snapshots", {}).get(position, ())
        return [*map(pack, layers[self.assignment.start : self.assignment.end])]

    @torch.inference_mode()
    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        a = self.assignment
        check_records(a.end - a.start, records, states)
        sequence, rows = self._sequences.continued(part), [unpack(each, a.device) for each in records]
        if isinstance(sequence, Buffer | PagedSequence):
            write_rows(sequence, part, rows)
        else:
            by_layer = {layer: unpack(each, a.device) for layer, each in enumerate(states or (), a.start)}
            cast("GeneralSequence", sequence).write_rows(part, dict(enumerate(rows, a.start)), by_layer)
        sequence.filled = part.position + part.num_tokens

    def drop(self, seq_id: int) -> None:
        """Free a sequence's keys and values."""
        self._sequences.drop(seq_id)
        if self.head is not None:
            self.head.drop(seq_id)
        if self._images is not None:
            self._images.drop(seq_id)

    def drop_all(self) -> None:
        """Free all keys and values."""
        self._sequences.drop_all()
        if self.head is not None:
            self.head.drop_all()
        if self._images is not None:
            self._images.drop()
        if isinstance(self._model, FusedModel) and (pool := self._model.pool) is not None and not any(pool.users):
            pool.free()

    def close(self) -> None:
        """Free all keys and values and close the model's files; the weights go with this object."""
        self.drop_all()
        self._source.close()

    @property
    def hidden(self) -> int:
        """The hidden size: elements in one position's hidden state."""
        return self._model.hidden

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, also in a step that is under way."""
        encoder = self._images and self._images.encoder
        return self._model.layers_computed + (encoder.layers_computed if encoder else 0)

    @property
    def vocab(self) -> int:
        """The vocabulary size (rows of the embedding). Token ids are below it."""
        return self._model.vocab

    @property
    def weight_bytes(self) -> int:
        """Bytes of weights held."""
        encoder = self._images and self._images.encoder
        return self._model.nbytes + (encoder.nbytes if encoder else 0) + (self.head.nbytes if self.head else 0)

    @property
    def kv_bytes(self) -> int:
        """Bytes of keys and values held."""
        return self._sequences.nbytes

    def _input(
        self, parts: Sequence[BatchSlice], tokens: Sequence[int] | None, states: memoryview | None
    ) -> torch.Tensor:
        """Return the batch's input [n, hidden] in the shard's dtype; uninitialised on ranks that receive it by
        broadcast.
        """
        a, model = self.assignment, self._model
        n = sum(part.num_tokens for part in parts)
        if not parts or any(not 0 <= part.num_logits <= part.num_tokens or not part.num_tokens for part in parts):
            raise RequestError("a step needs at least one token a part, and gives logits of as many at most")
        if a.rank0 and a.first:
            if tokens is None or len(tokens) != n:
                raise RequestError(f"a step of {n} rows needs as many tokens")
            if not 0 <= min(tokens) <= max(tokens) < model.vocab:
                raise RequestError(f"token ids must lie in 0..{model.vocab - 1}")
            return model.embed(list(tokens))
        if a.rank0:
            if states is None:
                raise RequestError(f"stage {a.stage} needs hidden states [n, {self._columns}] from the stage before")
            return self._activations.unpack(states, n).to(device=a.device, dtype=TORCH_DTYPES[a.dtype])
        return torch.empty((n, self._columns), dtype=TORCH_DTYPES[a.dtype], device=a.device)


def _images(
    a: Assignment, source: ModelSource, model: FusedModel | GeneralModel, keep: ImageRows | None
) -> ImageRows | None:
    """Prepare a shard for the rows of images, if its ring takes any. Raises ModelError."""
    if not a.images:
        return None
    from mesh.worker.backends.pytorch.vision.image_rows import ImageRows

    images = ImageRows(source.path, a, model.hidden, keep)
    if not isinstance(model, FusedModel):
        images.hook(*model.modules)
    return images


def _draft_head(a: Assignment, source: ModelSource, model: FusedModel | GeneralModel) -> TransformersHead | None:
    """Load the model's draft head, if this shard is to run it. Returns None, and logs why, if that fails."""
    if not (a.drafting.head and a.last and a.size == 1) or isinstance(model, FusedModel):
        return None
    try:
        from mesh.worker.backends.pytorch.draft_head import TransformersHead

        head = TransformersHead(source, model, a)
        check_bytes(a, model.nbytes + head.nbytes, cache_bytes(model.spec, a))
        head.load()
    except Exception as error:
        tell(f"the model's draft head cannot be loaded, and is not used: {describe(error)}")
        return None
    return head


def _in_passes(  # noqa: PLR0917
    run: Callable[..., torch.Tensor],
    passes: list[list[int]],
    x: torch.Tensor,
    parts: Sequence[BatchSlice],
    sequences: Sequence[kv.Sequence],
    all_reduce: AllReduce | None,
    *,
    last: bool,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Run a step as several forward passes. Returns the hidden states of parts without logits, and the others'
    logits.
    """
    given = x.split_with_sizes([part.num_tokens for part in parts])
    found: dict[int, torch.Tensor] = {}
    for indices in passes:
        rows = torch.cat([given[index] for index in indices])
        output = run(rows, [parts[index] for index in indices], [sequences[index] for index in indices], all_reduce)
        found.update(zip(indices, output.chunk(len(indices)), strict=True))
    states = [found[index] for index, part in enumerate(parts) if not (last and part.num_logits)]
    logits = [found[index] for index, part in enumerate(parts) if last and part.num_logits]
    return torch.cat(states) if states else x[:0], torch.cat(logits) if logits else None


def _wanted(parts: Sequence[BatchSlice]) -> list[int]:
    """Return the indices of the batch's rows that need logits."""
    rows: list[int] = []
    end = 0
    for part in parts:
        end += part.num_tokens
        rows += range(end - part.num_logits, end)
    return rows


def _joined(slices: list[torch.Tensor] | None, rows: int) -> torch.Tensor | None:
    """Concatenate the shards' vocabulary slices into logits [rows, vocabulary], on rank 0."""
    if slices is None:
        return None
    return torch.cat([part.to("cpu", torch.float32).view(rows, part.numel() // rows) for part in slices], 1)


def _damaged(x: torch.Tensor, counts: Sequence[int]) -> tuple[int, ...]:
    """Return the indices of the parts (of `counts` rows each) with non-finite hidden states, judged by row sums."""
    sums = x.sum(1, dtype=torch.float32)
    if sums.isfinite().all():
        return ()
    return _places(~sums.isfinite().cpu().numpy(), counts)


def _unsaid(logits: torch.Tensor, parts: Sequence[BatchSlice]) -> tuple[int, ...]:
    """Return the indices of the parts with a row of `logits` whose maximum is not finite."""
    return _places(~logits.amax(1).isfinite().cpu().numpy(), [part.num_logits for part in parts])


def _places(rows: np.ndarray, counts: Sequence[int]) -> tuple[int, ...]:
    """Return the indices of the parts (of `counts` rows each) that contain a marked row."""
    return tuple(sorted({int(place) for place in np.repeat(np.arange(len(counts)), counts)[rows]}))


def _trim() -> None:
    """Return loading's temporary memory to the OS: 45 MB for the small model. Only glibc needs this hint."""
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except OSError, AttributeError, TypeError:
        pass


def _set_up(a: Assignment) -> None:
    """Set torch's thread count and current device for the shard, and configure attention kernels."""
    if a.threads > 0:
        torch.set_num_threads(a.threads)
    device = torch.device(a.device)
    if device.index is not None and hasattr(getattr(torch, device.type, None), "set_device"):
        # Streams, graphs and pinned memory are of the current device, and would take memory of the first one.
        getattr(torch, device.type).set_device(device)
    set_up_attention(device)


def _choose_model(
    source: ModelSource, a: Assignment, *, general: bool, paged: bool | None, choose: Choose | None
) -> FusedModel | GeneralModel:
    shape = None if general else shape_of(source.config)
    layers = source.config.get("num_hidden_layers") if shape is None else shape.layers
    if isinstance(layers, int) and not 0 <= a.start < a.end <= layers:
        raise ModelError(f"{source.path} has {layers} layers; {a.start}:{a.end} was asked for")
    if shape is not None:
        return FusedModel(shape, source, a, paged=paged, choose=choose)
    from mesh.worker.backends.pytorch.transformers_model import NativeModel

    return NativeModel(source, a)
