"""Runs llama-server at the first of several sites, and llama.cpp's RPC servers at the others.

Each site computes an equal share of the layers on one thread. Hidden states come back to the first site from each of
the others. The output layer stays at the first site, so that no logits cross a link.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import httpx
from gguf import GGUFReader

from benchmarks.jobs.chats import ChatServer
from simulations.processes import Place, free_ports

#: Positions for each stream: a prompt and an answer.
CONTEXT: Final = 512
START_S: Final = 600.0
#: The RPC server's name in later and in earlier releases.
_RPC_SERVERS: Final = ("ggml-rpc-server", "rpc-server")
_IN_SPACE: Final = (
    sys.executable,
    "-c",
    "import os, sys; from simulations.wide_area import enter; enter(sys.argv[1]); os.execv(sys.argv[2], sys.argv[2:])",
)


def rpc_server(programs: Path) -> Path:
    """Find the RPC server beside llama-server. Exits if either is missing."""
    found = [programs / name for name in _RPC_SERVERS if (programs / name).is_file()]
    if not found or not (programs / "llama-server").is_file():
        raise SystemExit(f"{programs} lacks llama-server or {_RPC_SERVERS[0]}: build llama.cpp with -DGGML_RPC=ON")
    return found[0]


def drafting(draft: Path, tokens: int, confidence: float) -> list[str]:
    """llama-server's options for windows of up to `tokens` drafts, which end below the probability `confidence`."""
    local = ["--spec-draft-device", "none", "--spec-draft-threads", "1", "--spec-draft-threads-batch", "1"]
    window = ["--spec-draft-n-max", str(tokens), "--spec-draft-p-min", str(confidence)]
    return ["--spec-type", "draft-simple", "--spec-draft-model", str(draft), *local, *window]


@contextlib.contextmanager
def serving(
    name: str,
    programs: Path,
    model: Path,
    places: Sequence[Place],
    streams: int,
    *,
    options: Sequence[str] = (),
    all_rpc: bool = False,
    remote_share: float | None = None,
) -> Iterator[ChatServer]:
    """Serve `model` over `places` for `streams` requests at once. The caller is in the first place's namespace.

    With `all_rpc` the first place's layers are in an RPC server too. Unless all layers are offloaded, llama.cpp sends a
    prompt's rows twice: before and after a layer's norm. But an RPC server lacks the kernels for repacked weights.
    `remote_share` is the share of the layers that all RPC servers get, in place of an equal one for each.
    """
    port, *ports = free_ports(len(places) + all_rpc)
    line = [str(programs / "llama-server"), "--model", str(model), "--port", str(port), "--fit", "off"]
    line += ["--threads", "1", "--threads-batch", "1", "--parallel", str(streams), "--ctx-size", str(streams * CONTEXT)]
    with contextlib.ExitStack() as stack:
        remote = list(zip(places if all_rpc else places[1:], ports, strict=True))
        for place, number in remote:
            listening = [str(rpc_server(programs)), "-H", place.host, "-p", str(number), "-t", "1"]
            stack.enter_context(_running([*_IN_SPACE, place.space, *listening], partial(_accepts, place.host, number)))
        if remote:
            layers = int(_layers(model) * (len(remote) / len(places) if remote_share is None else remote_share))
            line += ["--rpc", ",".join(f"{place.host}:{number}" for place, number in remote)]
            # The output layer counts as one of the offloaded ones, wherever its tensors are.
            line += ["--gpu-layers", str(layers + 1), "--override-tensor", r"^(output|token_embd)=CPU"]
            line += ["--tensor-split", ",".join([str(layers)] * (len(remote) - 1) + [str(layers + len(remote))])]
        stack.enter_context(_running([*line, *options], partial(_is_healthy, port)))
        yield ChatServer(name, f"127.0.0.1:{port}")


def slot(server: ChatServer, action: str) -> float:
    """Have llama-server "save" or "restore" its first slot, and return the seconds for it. Exits if it refuses."""
    address = f"http://{server.address}/slots/0?action={action}"
    response = httpx.post(address, json={"filename": "slot"}, timeout=START_S, trust_env=False)
    if response.is_error:
        raise SystemExit(f"{server.name} does not {action} its slot: {response.text[:300]}")
    return response.elapsed.total_seconds()


@contextlib.contextmanager
def _running(line: Sequence[str], is_ready: Callable[[], bool]) -> Iterator[None]:
    """Run a server for the block, which begins once `is_ready()`. Exits with the server's last words if it ends."""
    with tempfile.TemporaryFile() as log, subprocess.Popen(line, stdout=log, stderr=log) as server:
        try:
            deadline = time.monotonic() + START_S
            while server.poll() is None and time.monotonic() < deadline and not is_ready():
                time.sleep(0.1)
            if server.poll() is not None or time.monotonic() >= deadline:
                log.seek(0)
                raise SystemExit(f"a server of llama.cpp did not start: {log.read().decode(errors='replace')[-400:]}")
            yield
        finally:
            server.kill()


def _accepts(host: str, port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((host, port), 1):
        return True
    return False


def _is_healthy(port: int) -> bool:
    with contextlib.suppress(httpx.HTTPError):
        return httpx.get(f"http://127.0.0.1:{port}/health", trust_env=False).is_success
    return False


def _layers(model: Path) -> int:
    return len({tensor.name.split(".")[1] for tensor in GGUFReader(model).tensors if tensor.name.startswith("blk.")})
