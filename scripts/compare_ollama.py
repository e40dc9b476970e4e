"""Compares our prompts with those of the real ollama, over the table of `tests/support/http/ollama_table.py`.

    micromamba create -y -p /tmp/ollama -c conda-forge 'ollama=0.24.0=cpu*'
    unshare -rn sh -c 'ip link set lo up && python scripts/compare_ollama.py /tmp/ollama/bin/ollama'

`unshare` (Linux) leaves ollama no network but loopback. It gets an empty home and a tiny model with random weights, and
tells each prompt through `_debug_render_only`. Prints every difference that docs/reference/ollama.md does not list, and
exits with 1 if there is one. `--record` keeps ollama's answers for `tests/http/test_ollama_prompts.py`.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import shutil
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import httpx

from mesh.models.text.tokenizer import Text

sys.path.insert(0, str(Path(__file__).parent.parent))
from tests.support.http import ollama_table as table
from tests.support.http.scripted import write_tokenizer
from tests.support.worker import tiny_files

TIMEOUT_S = 120
#: httpx doubles its pause between attempts to connect, so ollama gets about a minute to start.
RETRIES = 8


@contextmanager
def serving(program: str, home: Path) -> Iterator[httpx.Client]:
    """Run ollama on a free port of loopback, and yield a client of it."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    environment = {"HOME": str(home), "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1"}
    transport = httpx.HTTPTransport(retries=RETRIES)
    with (
        subprocess.Popen(
            [program, "serve"], env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as server,
        httpx.Client(base_url=f"http://{address}/api", transport=transport, timeout=TIMEOUT_S) as client,
    ):
        try:
            yield client
        finally:
            server.terminate()


def prompts_of(ollama: httpx.Client, home: Path, templates: Mapping[str, str]) -> dict[table.Case, str | None]:
    """Ask ollama for the prompt of each case of these templates. None stands for a refusal."""
    weights = tiny_files.decoder(home / "tiny.gguf", changes={"context_length": table.CONTEXT}).read_bytes()
    blob = f"sha256:{hashlib.sha256(weights).hexdigest()}"
    ollama.post(f"/blobs/{blob}", content=weights).raise_for_status()
    cases = [case for name in templates for case in table.cases(name)]
    prompts: dict[table.Case, str | None] = dict.fromkeys(cases)
    created = set()
    for case in sorted(cases, key=lambda case: case.body["options"]["num_ctx"]):  # another one reloads the model
        model = {"model": f"{case.template}:{case.has_instructions}", "stream": False}
        if model["model"] not in created:
            modelfile = case.modelfile(templates)
            messages = [table.said(*message) for message in modelfile.messages]
            instructions = {"template": modelfile.template, "system": modelfile.system, "messages": messages}
            ollama.post("/create", json={**model, **instructions, "files": {"tiny.gguf": blob}}).raise_for_status()
            created.add(model["model"])
        reply = ollama.post(f"/{case.route}", json={**model, **case.body, "_debug_render_only": True})
        if reply.status_code != httpx.codes.BAD_REQUEST:
            prompts[case] = reply.raise_for_status().json()["_debug_info"]["rendered_template"]
    return prompts


def main() -> int:
    """Run the comparison, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ollama", help="the program")
    parser.add_argument("--record", action="store_true", help="keep ollama's answers as the tests' expected values")
    arguments = parser.parse_args()
    if (program := shutil.which(arguments.ollama)) is None:
        parser.error(f"{arguments.ollama} is no program")
    with tempfile.TemporaryDirectory() as home, serving(program, Path(home)) as ollama:
        version = ollama.get("/version").json()["version"]
        prompts = prompts_of(ollama, Path(home), table.TEMPLATES)
        text = Text.load(write_tokenizer(Path(home) / "tokenizer"))
    verdicts: Counter[str] = Counter()
    for case, theirs in prompts.items():
        ours = table.our_prompt(text, case, case.modelfile())
        if ours == theirs:
            verdicts["both refuse" if ours is None else "the same prompt"] += 1
        elif row := table.difference(case, ours, table.digest(theirs)):
            verdicts[f"listed: {row}"] += 1
        else:
            verdicts["not listed"] += 1
            print(f"{case}\n  ollama: {theirs!r}\n  ours:   {ours!r}")
    print(f"ollama {version}, {len(prompts)} cases")
    for verdict, count in verdicts.most_common():
        print(f"{count:6} {verdict}")
    if arguments.record:
        rows = {name: " ".join(table.digest(prompts[case]) for case in table.cases(name)) for name in table.TEMPLATES}
        table.RECORDED.write_text(json.dumps({"ollama": version, "prompts": rows}, indent=1) + "\n")
    return int("not listed" in verdicts)


if __name__ == "__main__":
    raise SystemExit(main())
