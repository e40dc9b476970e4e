"""Install the project as a user would, in a new environment outside the checkout, and run models with it.

The environment gets the newest versions that pyproject.toml allows, the lowest, or those of constraints.txt.
One command must answer a question; then two sites must serve safetensors and a GGUF file, also over HTTP.

With --slim, the distribution without PyTorch runs the README's first command and its Python, word for word and with an
empty cache of the hub. Then it serves the GGUF file over two sites.

With --large, SmolLM2-1.7B-Instruct then comes from the hub to three sites of which none can hold it. It must survive
kill -9 of one in mid-answer, and be served again by itself after all three restart. That takes 10 GB of disk.

`python scripts/try_installation.py --help` lists the options.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NAME = "SmolLM2-135M-Instruct"
#: The file of `make setup`. The slim distribution cannot write its own.
GGUF = ROOT / ".models" / f"{NAME}.Q4_1.gguf"
#: The prompt's hidden states are long enough to be encrypted in chunks.
QUESTION, ANSWER = "What is the capital of France?", "Paris"
FIRST_COMMAND, PYTHON = r"^mesh run .*", r"(?s)^```python\n(.*?)^```"
LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
#: The large model needs about 3.9 GiB. Three such devices hold that beside their reserves, and two with them.
SMALL_DEVICE = "cpu,threads=1,memory=2250MiB"
STEP_TIMEOUT_S = 1800
#: Imports every module that needs no extra, so that a name which a library lacks is found without a model that uses it.
IMPORT_ALL = """
import importlib, pkgutil
for package in map(importlib.import_module, ("mesh", "topology", "transport", "simulations")):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        try:
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            if error.name not in ("flash_attn", "jax", "joblib", "opentelemetry", "ucxx"):
                raise
"""
#: Writes a tiny model of a family that runs on transformers' own forward pass, which Llama does not.
WRITE_GPT2 = """
import sys, transformers
config = transformers.GPT2Config(vocab_size=49152, n_embd=32, n_layer=2, n_head=2, bos_token_id=1, eos_token_id=2)
transformers.GPT2LMHeadModel(config).save_pretrained(sys.argv[2])
transformers.AutoTokenizer.from_pretrained(sys.argv[1]).save_pretrained(sys.argv[2])
"""
#: A drill that needs the packaged tables of devices, models and locations.
SCENARIO = """
duration = "10 s"
sites = [{name = "a", location = "eu-west-1", devices = ["H100"]}, {name = "b", location = "us-east-1"}]
jobs = [{model = "llama-3-8b"}]
expect = {failed_requests = 0}
"""


class Installation:
    """A virtual environment in `folder`, and a user whose data lies there too."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.listen = self.http = self.second = ""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MESH_", "PYTHON"))}
        inherited.pop("HF_HUB_OFFLINE", None)
        self._env = inherited | {
            "PATH": f"{folder / 'venv' / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "XDG_DATA_HOME": str(folder / "data"),
            "XDG_RUNTIME_DIR": str(folder),
            "MESH_COMPILE_KERNELS": "false",
        }

    def run(self, *words: str | Path, shown: str = "") -> str:
        """Run a command and return its standard output. Ends the script if the command fails."""
        command, started = list(map(str, words)), time.monotonic()
        done = subprocess.run(
            command, cwd=self.folder, env=self._env, capture_output=True, text=True, timeout=STEP_TIMEOUT_S, check=False
        )
        print(f"{time.monotonic() - started:6.1f} s  {shown or shlex.join(command)}", flush=True)
        if done.returncode:
            raise SystemExit(f"{done.stdout}{done.stderr}that command ended with code {done.returncode}")
        return done.stdout

    def install(self, *, lowest: bool, pinned: bool, git: bool, torch: str, slim: bool) -> None:
        """Install the wheel, or the last commit by its git URL. `torch` is installed first unless it is empty."""
        venv.create(self.folder / "venv", with_pip=True)
        project = "slim" if slim else "."
        source = f"git+{ROOT.as_uri()}{'#subdirectory=slim' if slim else ''}" if git else self._wheel(project)
        pip = ("python", "-m", "pip", "install", "--no-compile")
        if torch:
            self.run(*pip, *shlex.split(torch))
        if lowest or pinned:
            uv = (sys.executable, "-m", "uv", "pip", "install", "--python", "venv", "--only-binary", ":all:")
            versions = ("--resolution", "lowest-direct") if lowest else ("--constraints", ROOT / "constraints.txt")
            self.run(*uv, *versions, "--requirements", ROOT / project / "pyproject.toml")
        self.run(*pip, source)
        print(" ".join(self.run("python", "-m", "pip", "list", "--format", "freeze").split()))
        self.listen, self.http, self.second = self._free_addresses(3)
        self._env |= {"MESH_LISTEN": self.listen, "MESH_HTTP": self.http}

    def _free_addresses(self, count: int) -> list[str]:
        code = f"from simulations.processes import free_ports; print(*free_ports({count}))"
        return [f"127.0.0.1:{port}" for port in self.run("python", "-c", code, shown="find free ports").split()]

    def _wheel(self, project: str) -> Path:
        # Built from a copy: setuptools would pack what an earlier build left in the checkout's `build`.
        tree = self.folder / "tree"
        for name in self.run("git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard").splitlines():
            if (ROOT / name).is_file() or (ROOT / name).is_symlink():
                (tree / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, tree / name, follow_symlinks=False)
        self.run("python", "-m", "pip", "wheel", "--no-deps", "--wheel-dir", "dist", tree / project)
        shutil.rmtree(tree)
        return next((self.folder / "dist").glob("*.whl"))

    def serve(self) -> None:
        """Answer with one command, then over two sites."""
        self.run("python", "-c", IMPORT_ALL, shown="import every module")
        model = self.folder / NAME
        self.run("python", ROOT / "scripts" / "fetch_small_model.py", self.folder)
        self.run("python", ROOT / "scripts" / "make_small_gguf.py", model, GGUF.name)
        self.run("python", "-c", WRITE_GPT2, model, "gpt2", shown="write a tiny GPT-2")
        _expect(self.run("mesh", "run", model, QUESTION, "--max-tokens", "12", "--keep-alive", "0"))
        self.run("mesh", "doctor")
        over_both = self._join_second()
        self.run("mesh", "run", "./gpt2", QUESTION, *over_both)
        self.run("mesh", "run", f"./{GGUF.name}", QUESTION, *over_both)  # in four bits it does not know the answer
        _expect(self.run("mesh", "run", model, QUESTION, *over_both))
        _expect(self._ask_for_json(NAME))

    def serve_slim(self) -> None:
        """Without PyTorch, do what the README says, and then answer from a GGUF file over two sites."""
        self.run("python", "-c", "import importlib.util; assert not importlib.util.find_spec('torch')")
        self._env |= {"HF_HOME": str(self.folder / "hub"), "HF_HUB_CACHE": str(self.folder / "hub" / "hub")}
        readme = (ROOT / "README.md").read_text()
        command, program = (re.findall(pattern, readme, re.MULTILINE)[0] for pattern in (FIRST_COMMAND, PYTHON))
        _expect(self.run("sh", "-c", command, shown=command), "blue")
        _expect(self.run("python", "-c", program, shown="the README's Python"), " ")
        for job in json.loads(self.run("mesh", "ps", "--json"))["jobs"]:
            self.run("mesh", "stop", job["id"])
        self.run("mesh", "doctor")
        (self.folder / "drill.toml").write_text(SCENARIO)
        _expect(self.run("mesh", "drill", "run", "drill.toml", "--html", "drill.html"), "1 of 1 expectation met")
        ask = ("mesh", "run", GGUF, "Why is the sky blue?")
        _expect(self.run(*ask, *self._join_second()), "The ")
        _expect(self._ask_for_json(GGUF.name))

    def _join_second(self) -> tuple[str, ...]:
        """Start a second site. Returns the options of `mesh run` for an answer over both."""
        second = ("--site", "second", "--listen", self.second, "--join", self.listen, "--http", "off")
        self.run("mesh", "up", "-d", *second, "--device", "cpu,threads=1,memory=2GiB")
        return ("--peer", self.listen, "-c", "stages=2", "-c", "context=512", "--max-tokens", "12")

    def serve_large(self) -> None:
        """Serve a model that no site can hold, through the loss of one site and a restart of all."""
        self.run("mesh", "down", "--all")
        sites = dict(zip(("ams", "fra", "nyc"), self._free_addresses(3), strict=True))
        ask = ("mesh", "run", LARGE, "--peer", sites["ams"], "--keep", "--max-tokens", "32")
        story = "Tell a story about a lighthouse."
        self._start(sites)
        expected = self.run(*ask, story)
        with subprocess.Popen([*ask, story], cwd=self.folder, env=self._env, stdout=subprocess.PIPE) as command:
            assert command.stdout is not None
            begun = command.stdout.read(20)
            self._kill("nyc")
            text = (begun + command.communicate(timeout=STEP_TIMEOUT_S)[0]).decode()
        print(f"{'':10}nyc was killed after {begun.decode()!r}: {text.strip()}", flush=True)
        if text != expected:
            raise SystemExit(f"without the loss the answer was: {expected}")
        self._kill("ams")
        self._kill("fra")
        self._start(sites)
        _expect(self.run("mesh", "run", LARGE, QUESTION, "--peer", sites["fra"], "--max-tokens", "12"))
        print(self.run("mesh", "list", "--peer", sites["ams"]))

    def _start(self, sites: dict[str, str]) -> None:
        """Start peers that share neither a data directory nor a cache of the hub."""
        for site, address in sites.items():
            up = ("mesh", "up", "-d", "--site", site, "--listen", address, "--http", "off")
            up += () if site == "ams" else ("--join", sites["ams"])
            # A draft model that arrives between two answers could change their rounding, and they are compared.
            settings = (f"HF_HOME={self.folder / 'hub' / site}", "MESH_DOWNLOAD_DRAFTS=false")
            self.run("env", *settings, *up, "--device", SMALL_DEVICE)

    def _kill(self, site: str) -> None:
        os.kill(int((self.folder / "data" / "isthmus" / site / "peer.lock").read_text()), signal.SIGKILL)

    def _ask_for_json(self, model: str) -> str:
        schema = {"type": "object", "properties": {"city": {"const": ANSWER}}, "required": ["city"]}
        body = {
            "model": model,
            "messages": [{"role": "user", "content": QUESTION}],
            "response_format": {"type": "json_schema", "json_schema": {"name": "capital", "schema": schema}},
            "max_tokens": 12,
        }
        url, headers = f"http://{self.http}/v1/chat/completions", {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=120) as response:
            return str(json.load(response)["choices"][0]["message"]["content"])


def _expect(text: str, word: str = ANSWER) -> None:
    print(f"{'':10}{text.strip()}", flush=True)
    if word not in text:
        raise SystemExit(f"that answer does not say {word}")


def main() -> None:
    """Exit with 0 if everything works."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--slim", action="store_true", help="the distribution without PyTorch")
    parser.add_argument("--lowest", action="store_true", help="the lowest versions of the direct dependencies")
    parser.add_argument("--pinned", action="store_true", help="the versions of constraints.txt, the same on every day")
    parser.add_argument("--git", action="store_true", help="install the last commit by its git URL, not the wheel")
    parser.add_argument("--large", action="store_true", help="then lose and restart sites under a model of 1.7B")
    parser.add_argument("--torch", default="", metavar="REQUIREMENT", help="install this build of PyTorch first")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="work in this new folder, and leave it there")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        installation = Installation((options.keep or Path(scratch)).resolve())
        installation.install(
            lowest=options.lowest, pinned=options.pinned, git=options.git, torch=options.torch, slim=options.slim
        )
        try:
            if options.slim:
                installation.serve_slim()
            else:
                installation.serve()
            if options.large:
                installation.serve_large()
        finally:
            installation.run("mesh", "down", "--all")


if __name__ == "__main__":
    main()
