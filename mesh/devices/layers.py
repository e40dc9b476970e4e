"""Measures the decode cost of real layers on a device, with the workers' PyTorch code and arbitrary weights.

It times three stacks of llama-style layers, each larger than the caches: a narrow model, a quarter shard of it, and a
wide model. The times per layer are fitted to `layer_s + row_s * rows + bytes / bandwidth`
(`topology.snapshot.Decoding`) by non-negative least squares on relative errors. The shard reveals the fixed cost, and
the wide model the cost per byte in long rows. Measured on one core of an AMD EPYC (Zen 4), float32: matmuls of 576
columns read 12 GB/s, those of 2048 columns 18.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from mesh.devices import stacks
from mesh.devices.calibration import Busy
from mesh.worker.backends.synthetic import HEAD_DIM, Size
from mesh.worker.blame import DeviceDied
from topology.network.nodes import MAX_MEMORY_BANDWIDTH
from topology.snapshot import Decoding

#: Few positions in the KV cache while measuring: more of them only cost bytes.
_POSITION = 16


@dataclass(frozen=True, slots=True)
class SampleLayers:
    """The shape of the synthetic decoder layers that calibration times.

    Each KV head has two query heads, and a shard holds 1/`share` of a layer.
    """

    hidden: int
    kv_heads: int
    columns: int
    share: int = 1

    @property
    def rows(self) -> int:
        """The total number of output rows of the weight matrices in one shard of a layer."""
        return 4 * HEAD_DIM * self.kv_heads // self.share + 2 * self.columns // self.share + 2 * self.hidden

    @property
    def weights(self) -> int:
        """The total number of elements of the weight matrices in one shard of a layer."""
        attention = self.hidden * 6 * HEAD_DIM * self.kv_heads
        return (attention + 3 * self.hidden * self.columns) // self.share


#: The narrow layer is about that of a 150M-parameter model, the wide one that of a 0.5B model.
_CPU = (SampleLayers(512, 4, 1536), SampleLayers(512, 4, 1536, 4), SampleLayers(1536, 12, 4096))
#: On a GPU, small layers are launch-bound. The wide layer is that of a 7B model.
_GPU = (SampleLayers(1024, 8, 2816), SampleLayers(1024, 8, 2816, 4), SampleLayers(4096, 32, 11008))
#: The size of a stack: well above a CPU's last-level cache and a GPU's L2 cache.
_CPU_BYTES, _GPU_BYTES = 128 * 2**20, 2**29
#: Reaching that size would take hundreds of small layers. This many already evict each other's code and buffers.
_MAX_LAYERS = 24
#: One small layer takes well below a millisecond. If it takes this long, threads wait for each other on a busy machine.
#: The measurement would be useless and take minutes.
_LAYER_S = 0.01
#: A round over the three stacks of a dtype takes a third of a second. After this long no more is started.
_MEASURE_S = 4.0
#: For the wake-up measurement: narrow layers, repeats, and the idle time, which is about a stage's pause in a ring of
#: three sites 20 ms apart. On an EPYC virtual machine, a step of ten layers takes 2 ms longer after any pause from 10
#: to 80 ms.
_WAKING_LAYERS, _WAKINGS, _REST_S = 10, 9, 0.03
#: A longer wake-up time is a mistake.
_MAX_WAKING_S = 0.05
#: The stacks are timed in interleaved rounds, so that other load on the machine does not affect only one of them.
#: A shared host's speed drifts by a quarter from second to second, so one second of rounds would be a matter of luck.
_ROUNDS = 8


def decoding(
    torch: Any,
    torch_device: str,
    dtype: str,
    free_bytes: int,
    typical_s: Callable[[Callable[[], object]], float],
    *,
    clock: Callable[[], float] = time.monotonic,
    graphs: bool = True,
) -> Decoding | None:
    """Measure the decode cost of test layers on a device in one dtype, using at most a quarter of `free_bytes`.

    Returns None if the device cannot run the layers, for example for lack of memory. `typical_s` times a function by
    repeating it. With `graphs`, a GPU uses captured graphs if it can. Raises Busy if the machine is so loaded that
    measuring would take long.
    """
    element = getattr(torch, dtype).itemsize
    samples, wanted = (_CPU, _CPU_BYTES) if torch_device == "cpu" else (_GPU, _GPU_BYTES)
    budget_bytes = free_bytes // 4 // len(samples)
    counts = [
        min(max(wanted // size, 1), _MAX_LAYERS, budget_bytes // size)
        for size in (s.weights * element for s in samples)
    ]
    if not all(counts):
        return None
    end = clock() + _MEASURE_S
    try:
        probe = stack(torch, torch_device, dtype, samples[1], 1, graphs=graphs)
        probe()  # loads kernels and touches pages
        began = clock()
        probe()
        if clock() - began > _LAYER_S:
            raise Busy
        runs = []
        for pair in zip(samples, counts, strict=True):
            runs.append(stack(torch, torch_device, dtype, *pair, graphs=graphs))
            _hurry(clock, end)
        rounds: list[list[float]] = []
        while not rounds or (len(rounds) < _ROUNDS and clock() < end):
            rounds.append([])
            for run in runs:
                rounds[-1].append(typical_s(run))
                if len(rounds) == 1:
                    _hurry(clock, end)
        launch_s = 0.0
        if graphs and torch_device.startswith("cuda"):  # layers so small that the device waits for the host
            launch_s = typical_s(stack(torch, torch_device, dtype, samples[1], counts[1])) / counts[1]
    except (RuntimeError, TypeError, NotImplementedError) as error:  # out of memory, or an operation it lacks
        if graphs and isinstance(error, DeviceDied):  # graph capture fails here, so workers will not use graphs either
            return decoding(torch, torch_device, dtype, free_bytes, typical_s, clock=clock, graphs=False)
        return None
    typical = [statistics.fmean(times) / count for times, count in zip(zip(*rounds, strict=True), counts, strict=True)]
    return replace(fit(list(zip(samples, typical, strict=True)), element), launch_s=launch_s)


def waking_s(
    torch: Any,
    dtype: str,
    free_bytes: int,
    *,
    clock: Callable[[], float] = time.perf_counter,
    sleep: Callable[[float], None] = time.sleep,
) -> float:
    """Measure the extra seconds of a CPU step after an idle pause, such as a stage has between two tokens.

    A core that slept must wake up, raise its clock and refill its caches. Each step after a pause is compared with the
    step right after it, which cancels out other drift. Returns 0.0 if there is too little memory to measure.
    """
    sample = _CPU[0]
    size_bytes = sample.weights * getattr(torch, dtype).itemsize
    layers = min(_WAKING_LAYERS, free_bytes // 4 // size_bytes)
    if not layers:
        return 0.0
    try:
        run = stack(torch, "cpu", dtype, sample, layers)
        run()
        more = []
        for _ in range(_WAKINGS):
            sleep(_REST_S)
            began = clock()
            run()
            woken = clock()
            run()
            more.append((woken - began) - (clock() - woken))
    except RuntimeError, TypeError, NotImplementedError:
        return 0.0
    return min(max(statistics.median(more), 0.0), _MAX_WAKING_S)


def _hurry(clock: Callable[[], float], end: float) -> None:
    if clock() > end:
        raise Busy


def fit(measured: list[tuple[SampleLayers, float]], element_bytes: int) -> Decoding:
    """Fit the decode cost model to measured layer times, by non-negative least squares.

    The model has a fixed cost per layer, a cost per matrix row and a cost per weight byte.
    """
    import numpy as np
    from scipy.optimize import nnls

    equations = np.array(
        [[1e-6 / s, 1e-9 * each.rows / s, 1e-12 * each.weights * element_bytes / s] for each, s in measured]
    )
    layer_us, row_ns, byte_ps = (float(value) for value in nnls(equations, np.ones(len(measured)))[0])
    return Decoding(layer_us * 1e-6, row_ns * 1e-9, min(1e12 / max(byte_ps, 1e-9), MAX_MEMORY_BANDWIDTH))


class _Weights:
    """A fake checkpoint: tensors of given shapes, filled with a constant."""

    def __init__(self, shapes: dict[str, tuple[int, ...]]) -> None:
        self._shapes = shapes

    def names(self) -> frozenset[str]:
        return frozenset(self._shapes)

    def shape(self, name: str) -> tuple[int, ...]:
        return self._shapes[name]

    def dtype(self, name: str) -> Any:
        raise NotImplementedError

    def read_into(self, out: Any, name: str, start: tuple[int, ...]) -> None:
        out.fill_(0.001)

    def close(self) -> None:
        pass


def stack(  # noqa: PLR0917 - what to build, and one thing to do with it
    torch: Any,
    torch_device: str,
    dtype: str,
    sample: SampleLayers,
    layers: int,
    all_reduce: Callable[[Any], None] | None = None,
    *,
    graphs: bool = False,
) -> Callable[[], object]:
    """Build a stack of test layers, and return a function that runs one decode step through it.

    `all_reduce`, if given, is called with the hidden state twice per layer.
    """
    from mesh.protocol.assignment import Assignment
    from mesh.worker.backends.contract import BatchSlice
    from mesh.worker.backends.pytorch.accelerated import choice
    from mesh.worker.backends.pytorch.fused_layers import FusedLayer, FusedStack
    from mesh.worker.backends.pytorch.kv_cache import Buffer
    from mesh.worker.loader.source import ModelSource

    groups, columns = sample.kv_heads // sample.share, sample.columns // sample.share
    shape = stacks.shape(Size(sample.hidden, sample.kv_heads, sample.columns), layers)
    assignment = Assignment.of(
        job="calibration",
        epoch=(0, ""),
        model="",
        dtype=dtype,
        device=torch_device,
        threads=0,
        memory_bytes=0,
        context=2 * _POSITION,
        stage=0,
        stages=1,
        start=0,
        end=layers,
        rank=0,
        size=1,
        kv_heads=(0, groups),
        columns=(0, columns),
        vocabulary=(0, 0),
    )
    heads, kv = 2 * sample.kv_heads * HEAD_DIM, sample.kv_heads * HEAD_DIM
    blocks = {
        "self_attn.q_proj": (heads, sample.hidden),
        "self_attn.k_proj": (kv, sample.hidden),
        "self_attn.v_proj": (kv, sample.hidden),
        "self_attn.o_proj": (sample.hidden, heads),
        "mlp.gate_proj": (sample.columns, sample.hidden),
        "mlp.up_proj": (sample.columns, sample.hidden),
        "mlp.down_proj": (sample.hidden, sample.columns),
        "input_layernorm": (sample.hidden,),
        "post_attention_layernorm": (sample.hidden,),
    }
    names = {
        f"model.layers.{index}.{module}.weight": size for index in range(layers) for module, size in blocks.items()
    }
    source = ModelSource(Path("calibration"), {}, _Weights(names), gguf=False)
    # Avoid compiling the long-context attention kernel, which is not needed here.
    layered = FusedStack(shape, assignment, choose=choice.graphs if graphs else lambda *_: choice.Accelerations())
    for index in range(layers):
        layered.layers[index] = FusedLayer(index, shape, source, assignment, {})
    sequence = layered.open(_POSITION + 1)
    if isinstance(sequence, Buffer):
        sequence.whole.zero_()  # uninitialised memory may hold NaNs or slow denormals
    sequence.filled = _POSITION
    x = torch.full((1, sample.hidden), 0.1, dtype=getattr(torch, dtype), device=torch.device(torch_device))
    part = BatchSlice(0, _POSITION, 1)
    return lambda: layered.run(x, [part], [sequence], all_reduce)
