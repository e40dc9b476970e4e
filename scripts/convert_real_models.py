"""Make the GGUF files of real models that `make long` runs, from their makers' checkpoints (both Apache-2.0).

    .models/granite-3.1-1b-a400m-instruct.Q4_K_M.gguf    a mixture of experts with a tied embedding
    .models/SmolLM3-3B.Q4_K_M.gguf                       a reasoning model, some of whose layers have no positions

The checkpoints take 8 GB in the Hugging Face cache. The converter is that of the pinned llama.cpp. Its wheel has no
quantiser, so `llama-quantize` comes from `make vulkan` or the PATH. A file appears whole or not at all.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from huggingface_hub import snapshot_download

from mesh.devices.kernels import download_source

ROOT = Path(__file__).resolve().parents[1]
MODELS, KIND = ROOT / ".models", "Q4_K_M"
COMMITS = {
    "ibm-granite/granite-3.1-1b-a400m-instruct": "0da7a48b0276d500ce5922fd2b33944091fc6c09",
    "HuggingFaceTB/SmolLM3-3B": "fcdab600285a1a9288ed2b08a38e2499bb9cca79",
}
STEP_TIMEOUT_S = 3600


def main() -> None:
    """Write the files that are missing."""
    targets = {name: MODELS / f"{name.partition('/')[2]}.{KIND}.gguf" for name in COMMITS}
    if not (missing := {name: target for name, target in targets.items() if not target.exists()}):
        return
    quantiser = shutil.which("llama-quantize", path=ROOT / ".venv/vulkan/bin") or shutil.which("llama-quantize")
    if quantiser is None:
        raise SystemExit("llama-quantize is missing: run `make vulkan`, or install llama.cpp")
    with tempfile.TemporaryDirectory(dir=MODELS) as folder:
        scratch = Path(folder)
        converter = download_source(scratch) / "convert_hf_to_gguf.py"
        _run(scratch, sys.executable, "-m", "pip", "install", "--target", scratch, "sentencepiece")
        whole, quantised = scratch / "whole", scratch / "quantised"
        for name, target in missing.items():
            wanted = ["*.json", "*.safetensors", "*.jinja", "*.txt"]
            checkpoint = snapshot_download(name, revision=COMMITS[name], allow_patterns=wanted)
            options = "--outtype", "f16", "--model-name", name.partition("/")[2]
            _run(scratch, sys.executable, converter, checkpoint, "--outfile", whole, *options)
            _run(scratch, quantiser, whole, quantised, KIND)
            print(quantised.replace(target))


def _run(packages: Path, *command: str | Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(packages)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=STEP_TIMEOUT_S, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{done.stderr[-2000:]}")


if __name__ == "__main__":
    main()
