"""Prints this site's devices as one line of JSON.

    python -m mesh.devices --cache DIR [--device SPEC]... [--reserve F] [--cores N] [--calibrate] [--no-pytorch]
                           [--no-groups]

The line is a list of `LocalDevice` documents, or {"error": code, "message": text} with the error's exit code. Speeds
that are not cached are estimated in a second, or with `--calibrate` measured in half a minute. With `--no-pytorch`
llama.cpp alone measures the CPU. With `--no-groups` like GPUs form no group.

A GPU's library may crash the process. So before PyTorch touches an accelerator, a line {"trying": label} names it, and
`--broken LABEL` skips it in the next attempt.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import hashlib
import json
import os
import platform
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import platformdirs
import psutil

from mesh.common.logs import log_for_parent
from mesh.devices.automatic_build import slow_build
from mesh.devices.cache import SpeedCache, undisturbed
from mesh.devices.calibration import Speed, calibrate
from mesh.devices.device import LocalDevice
from mesh.devices.discovery import discover
from mesh.devices.estimate import assumed_from, estimate, only_in_ggml
from mesh.devices.ggml_process import group_sums, timed_out
from mesh.devices.spec import parse_specs
from mesh.devices.survey import survey
from mesh.devices.vendors import cpu, label_of
from mesh.devices.vendors.driver_files import may_have_accelerator
from mesh.devices.vendors.hardware import DeviceNotice, Hardware
from mesh.errors import WorkerError
from mesh.processes.libraries import NO_PYTORCH, has_pytorch
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.worker.backends.ggml.library import identity
from mesh.worker.backends.jax.support import installed
from mesh.worker.measures.cores import watched
from topology.snapshot import Decoding

#: The timeout for the calibration lock, equal to the daemon's timeout for this process (`mesh.devices.local`). Two
#: calibrations at once would halve the measured speeds.
_WAIT_FOR_OTHERS_S = 600.0
#: For how long a measurement is reused by other peers that start on the same machine.
_FRESH_S = 600.0
#: Calibration runs at the lowest CPU priority.
_NICE = 19
#: Other processes disturb a measurement if they keep more than this many cores busy.
_DISTURBING_CORES = 0.5
#: The `trying` label for the step in which PyTorch lists the accelerators.
_LISTING = "torch"


def run(
    cache_folder: Path,
    specs: Sequence[str],
    reserve: float,
    *,
    shared_folder: Path,
    thorough: bool,
    cores: int = 0,
    broken: Collection[str] = (),
    pytorch: bool = True,
    groups: bool = True,
) -> list[LocalDevice]:
    """Discover devices and their speeds. Speeds that are not cached are estimated, or measured if `thorough`.

    `shared_folder` is shared by the peers of this machine, so that only one measures at a time: loading torch during a
    measurement was seen to halve the result. `cores` limits the CPU's cores; 0 is no limit. PyTorch does not touch the
    `broken` accelerators, nor without `pytorch` a CPU on which llama.cpp works. Like GPUs form `groups` unless
    that is false. Raises MeshError.
    """
    cache, processor = SpeedCache(cache_folder), cpu.find()
    with_torch = has_pytorch()
    if not with_torch:
        processor = replace(processor, dtypes=())
    if cores:
        processor = replace(processor, threads=min(cores, processor.threads))
    with contextlib.ExitStack() as alone:

        @functools.cache
        def wait_for_others() -> None:
            alone.enter_context(undisturbed(shared_folder / "calibration.lock", _WAIT_FOR_OTHERS_S))

        def load_torch() -> Any:
            if thorough:
                wait_for_others()
            return _load_torch()

        def look_for_accelerators(notices: list[DeviceNotice]) -> list[Hardware]:
            if _LISTING in broken:
                notices.append(
                    DeviceNotice("PyTorch", "it ended the process that listed the GPUs", "install torch again")
                )
            if _LISTING in broken or not with_torch or not may_have_accelerator():
                return survey(None, notices, has_driver=may_have_accelerator())
            with _trying(_LISTING):
                return survey(load_torch, notices, has_driver=True)

        def measure(found: Hardware, threads: int) -> Speed:
            if found.kind == "cpu" and with_torch and not pytorch and cache.get(_key(found, threads)) is None:
                return spare_torch(found, threads)
            if found.kind == "cpu" or not found.dtypes:
                return speed_of(found, threads)
            if (label := label_of(found.kind, found.index)) in broken:
                raise WorkerError("PyTorch ended the process that tried it")
            with _trying(label):
                return speed_of(found, threads)

        def spare_torch(found: Hardware, threads: int) -> Speed:
            try:
                in_ggml = speed_of(replace(found, dtypes=()), threads)
            except WorkerError as error:
                if timed_out(str(error)):
                    raise
                return speed_of(found, threads)  # PyTorch is the only backend then
            return assumed_from(in_ggml, found, threads) if in_ggml.decoding else speed_of(found, threads)

        def speed_of(found: Hardware, threads: int) -> Speed:
            key = _key(found, threads)
            if (known := cache.get(key)) is not None and not timed_out(known.no_ggml):  # 0.2.0 saved those
                return known
            # Only JAX can use a TPU, and an estimate would take as long as a full calibration.
            estimated = not thorough and found.kind != "tpu"
            if not estimated:
                wait_for_others()
            digest = hashlib.sha256(f"{platform.node()} {key}".encode()).hexdigest()[:16]
            shared = SpeedCache(shared_folder / digest)
            speed = shared.get(key) if abs(shared.age_s(time.time())) < _FRESH_S else None
            if speed is None and estimated:
                return estimate(load_torch, found, threads)
            if speed is None:
                speed = _measured(load_torch, found, threads)
                if timed_out(speed.no_ggml):  # the peer keeps its estimates, and tries again
                    speed = replace(speed, steady=False, no_ggml="")
                if speed.steady:
                    shared.put(key, speed)
            if speed.steady and not cache.put(key, speed):
                print(f"{cache.path} cannot be written; the next start measures again", file=sys.stderr)
            return speed

        def measure_group(gpus: Sequence[Hardware], speed: Speed) -> Speed:
            names = [each.ggml_device for each in gpus]
            key = f"{_key(gpus[0], 1)} group={','.join(names)}"
            if (known := cache.get(key)) is not None or not thorough:
                return known or speed
            wait_for_others()
            try:
                speed = replace(speed, all_reduce=group_sums(names))
            except WorkerError as error:
                speed = replace(speed, no_group=str(error))
            if speed.steady and not timed_out(speed.no_group):  # else the machine may only have been busy
                cache.put(key, speed)
            return speed

        devices = discover(
            parse_specs(specs),
            cpu=processor,
            accelerators=look_for_accelerators,
            measure=measure,
            reserve=reserve,
            measure_group=measure_group if groups else None,
        )
    if any(local.ggml_device for local in devices):  # the build is a GPU's, and loading it here might crash
        return devices
    return [replace(local, slow_build=slow_build()) if local.device.kind == "cpu" else local for local in devices]


def _key(found: Hardware, threads: int) -> str:
    """The cache key of a device's speed: all that the speed depends on."""
    with_torch = found.dtypes if found.kind == "cpu" else has_pytorch()
    key = f"{found.kind} {found.model} threads={threads} torch={version('torch') if with_torch else 'none'}"
    if found.kind == "cpu" or found.ggml_device:
        key += f" llama={identity()}"
    if found.kind != "cpu":
        key += f" ggml={found.ggml_device.rstrip('0123456789')} dtypes={len(found.dtypes)}"
    if with_jax := installed():
        key += f" jax={with_jax}"
    return key


@contextlib.contextmanager
def _trying(label: str) -> Iterator[None]:
    """Print which accelerator the `with` block uses, so that the parent process knows which one caused a crash."""
    print(json.dumps({"trying": label}), file=sys.__stdout__, flush=True)
    try:
        yield
    finally:
        print(json.dumps({"trying": ""}), file=sys.__stdout__, flush=True)


def _measured(load_torch: Callable[[], Any], found: Hardware, threads: int) -> Speed:
    """Measure a device, and an all-reduce with another process of this machine."""
    if not found.dtypes and found.kind != "tpu":
        return _measured_in_ggml(found, threads)
    from mesh.devices import ggml_process, jax, layers
    from mesh.devices.exchange import Partner

    if found.kind == "tpu":
        return jax.alone(found)
    alone = found.kind == "cpu" and threads == 1
    with Partner() as partner:
        torch = load_torch()
        partner.ready()  # the partner's import of torch would disturb the measurement
        with watched() as cores:
            speed = calibrate(
                torch,
                found.torch_device,
                threads=threads,
                dtypes=found.dtypes,
                free_bytes=found.free_bytes,
                # Use thread time for a single-threaded CPU device, so that time lost to other processes does not count.
                clock=time.thread_time if alone else time.perf_counter,
                layers=layers.decoding,
            )
        if cores.noticed and not alone:
            speed = replace(speed, steady=False)  # only half of a core was measured, so the result is not saved
        decoding = dict(speed.decoding)
        speed = replace(speed, host_sum_bandwidth=partner.host_sums().bandwidth)
        exchange_s = None
        for dtype in decoding if alone else list(decoding)[:1]:
            company = partner.company(torch, dtype)
            if dtype == "float32":
                exchange_s = company.exchange_s
            if found.kind == "cpu" and company.together is not None:
                decoding[dtype] = replace(decoding[dtype], together=company.together)
        if found.kind == "cpu":
            with torch.inference_mode():
                decoding = {
                    dtype: replace(each, waking_s=layers.waking_s(torch, dtype, found.free_bytes))
                    for dtype, each in decoding.items()
                }
    has_ggml = found.kind == "cpu" or found.ggml_device
    in_ggml, no_ggml = ggml_process.measured(threads, found.free_bytes, found.ggml_device) if has_ggml else ({}, "")
    others = in_ggml | (jax.measured(found, threads) if installed() else {})
    # Assume that contention and wake-ups slow llama.cpp and JAX as much as PyTorch.
    like = decoding.get("float32", Decoding(0.0, 0.0, 1.0))
    decoding |= {name: replace(each, together=like.together, waking_s=like.waking_s) for name, each in others.items()}
    return replace(speed, decoding=decoding, exchange_s=exchange_s, no_ggml=no_ggml)


def _measured_in_ggml(found: Hardware, threads: int) -> Speed:
    """Measure a device without PyTorch. On several CPU threads the result is `steady` only if no other work ran."""
    from mesh.devices.exchange import WITHOUT_TORCH, Partner

    with Partner(WITHOUT_TORCH) as partner:
        sums = partner.host_sums()
    began, before_s = time.monotonic(), _others_cpu_s()
    speed = replace(only_in_ggml(found, threads), exchange_s=sums.exchange_s, host_sum_bandwidth=sums.bandwidth)
    disturbed = _others_cpu_s() - before_s > _DISTURBING_CORES * (time.monotonic() - began)
    return replace(speed, steady=False) if disturbed and found.kind == "cpu" and threads > 1 else speed


def _others_cpu_s() -> float:
    """The CPU seconds of this machine, without those of this process and its finished children."""
    machine = psutil.cpu_times()
    return machine.user + machine.nice + machine.system - sum(os.times()[:4])


def _load_torch() -> Any:
    try:
        import torch
    except (ImportError, OSError) as error:
        reason = str(error).partition("\n")[0]
        raise WorkerError(f"torch cannot be loaded: {reason}; install it again") from None
    return torch


def main(arguments: Sequence[str] | None = None) -> int:
    """Discover this site's devices and print them, or the error, as JSON. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m mesh.devices", description="This site's devices, as JSON.")
    parser.add_argument("--cache", type=Path, required=True, help="folder that keeps measured speeds")
    parser.add_argument("--device", action="append", default=[], help="such as cpu,threads=1,memory=200MiB")
    parser.add_argument("--reserve", type=float, default=0.2, help="share of memory kept for the loss of a site")
    parser.add_argument("--cores", type=int, default=0, help="use at most so many of the CPU")
    parser.add_argument("--calibrate", action="store_true", help="measure, with low priority, what was never measured")
    parser.add_argument("--broken", action="append", default=[], help="an accelerator to keep PyTorch off")
    parser.add_argument(NO_PYTORCH, action="store_true", help="measure the CPU with llama.cpp alone")
    parser.add_argument("--no-groups", action="store_true", help="give like GPUs no group")
    options = parser.parse_args(arguments)
    if options.calibrate:
        os.nice(_NICE)
    shared = platformdirs.user_cache_path("isthmus", appauthor=False) / "calibration"
    return answer(
        lambda: run(
            options.cache,
            options.device,
            options.reserve,
            shared_folder=shared,
            thorough=options.calibrate,
            cores=options.cores,
            broken=options.broken,
            pytorch=not options.no_pytorch,
            groups=not options.no_groups,
        )
    )


if __name__ == "__main__":
    end_with_parent()
    log_for_parent()
    sys.exit(main())
