"""Runs two sites of a release and prints the keys and types of the JSON that its commands and routes answer with.

The lines are those of `surface.py`. `scripts/pin_release.py` runs this file on the code of a release, so it uses only
its command line. The argument is the folder of a small model.
"""

import contextlib
import io
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path

from tests.support.releases import surface
from tests.support.releases.surface import Member, first_module

DEVICE = "cpu,threads=1,memory=400MiB,flops=50e9,bandwidth=10e9"
PEER = (sys.executable, "-c", "import sys; from mesh.cli import main; sys.exit(main())", "up")
WAIT_S = 300.0
#: On a busy machine a site may be unreachable for a moment.
ATTEMPTS = 10
#: Objects whose keys depend on the machine or the run, and plans that `submit` shows already.
_UNOPENED = re.compile(
    r"\.(decoding|flops|cache|what|memory_bytes|logprobs\.top_logprobs\[\])$|/health\.|(?<!submit)\.plan$"
)
#: Keys that only some runs have.
_OCCASIONAL = re.compile(
    r"timings\.(cached|exact|drafted|accepted)$|(logs|events)\.(job|epoch|request)$|delta\.content$"
)
_TYPES = {bool: "flag", int: "number", float: "number", str: "text", list: "list", dict: "object"}
CHAT = [{"role": "user", "content": "Hello"}]
BODIES = {
    "/v1/chat/completions": {"messages": CHAT, "max_tokens": 2, "logprobs": True, "top_logprobs": 1},
    "/v1/completions": {"prompt": "The sea", "max_tokens": 2, "logprobs": 1},
    "/v1/responses": {"input": "Hello", "max_output_tokens": 16},
    "/tokenize": {"prompt": "The sea"},
    "/detokenize": {"tokens": [5, 6]},
}


def shape(name, value, found):
    """Add a line for `value` and for every object and list in it. All items of a list share one line."""
    if isinstance(value, list):
        for item in value:
            shape(f"{name}[]", item, found)
    elif isinstance(value, dict) and not _UNOPENED.search(name):
        members = found.setdefault(name, {})
        for key, each in value.items():
            if not _OCCASIONAL.search(f"{name}.{key}"):
                members[key] = members.get(key) or _TYPES.get(type(each))
                shape(f"{name}.{key}", each, found)


class Tour:
    """Asks a mesh for everything once."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.commands = {name.removeprefix("command mesh "): flags for name, flags in surface.commands()}
        *self.peers, self.http = (f"127.0.0.1:{port}" for port in first_module("simulations.processes").free_ports(3))
        self.found = {}
        self.key = ""

    def run(self, *words):
        """Exit code, stdout and stderr of a command with `--json`."""
        with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
            code = first_module("mesh.cli").main([*map(str, words), "--json"])
        return code, out.getvalue(), err.getvalue()

    def ask(self, command, *arguments, name=""):
        """The document of a command, whose shape is noted. None if the release lacks the command, or it fails."""
        if "--json" not in (flag.name for flag in self.commands.get(command, ())):
            return None
        for _ in range(ATTEMPTS):
            code, out, err = self.run(*command.split(), *arguments)
            if not code:
                break
            print(f"mesh {command} ended with {code}: {err}", file=sys.stderr)
            time.sleep(1)
        documents = [json.loads(line) for line in out.splitlines()]
        for document in documents:
            self.note(f"json mesh {command}{name}", document)
        return documents[0] if documents else None

    def note(self, name, document):
        self.found.setdefault(name, {})[f"<{_TYPES[type(document)]}>"] = None
        shape(name, document, self.found)

    def route(self, path, body=None, *, name="", keys=True):
        """Note the status of a route, and the shape of its JSON. A route that the release lacks gets no line."""
        connection = HTTPConnection(self.http, timeout=WAIT_S)
        headers = {"content-type": "application/json", "authorization": f"Bearer {self.key}"}
        method = "GET" if body is None else "POST"
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            if answer.status == 404:
                return
            kind, name = answer.getheader("content-type").partition(";")[0], f"route {method} {name or path}"
            self.found[name] = {f"<{answer.status}>": None, f"<{kind}>": None}
            if keys and kind == "application/json":
                self.note(name, json.loads(answer.read()))
            elif keys and kind == "text/event-stream":
                for event in re.findall(rb"^data: (\{.*)$", answer.read(), re.MULTILINE):
                    self.note(name, json.loads(event))

    def up(self, site, address, *options):
        log = self.stack.enter_context((self.folder / f"{site}.log").open("w+"))
        own = ("--site", site, "--listen", address, "--data-dir", self.folder / site, "--device", DEVICE)
        peer = self.stack.enter_context(subprocess.Popen([*PEER, *own, *options], stdout=log, stderr=log))
        self.stack.callback(peer.terminate)
        self.until(lambda: peer.poll() is not None or self.run("status", "--peer", address)[0] == 0, site)
        assert peer.poll() is None, Path(log.name).read_text()

    def until(self, holds, what):
        deadline = time.monotonic() + WAIT_S
        while not holds():
            assert time.monotonic() < deadline, f"waited in vain for {what}"
            time.sleep(0.2)

    def begin(self):
        """Sites a and b of one cluster, which have measured their link."""
        os.environ["MESH_PEER"] = self.peers[0]
        self.ask("cluster create", "lab", "--site", "a", "--data-dir", self.folder / "a")
        self.up("a", self.peers[0], "--http", self.http)
        invitation = self.ask("invite")["invitation"]
        (self.folder / "invitation").write_text(invitation)
        self.up("b", self.peers[1], "--invite", self.folder / "invitation", "--http", "off")

        def measured():
            links = json.loads(self.run("topology")[1])["links"]
            return len(links) == 2 and all(link.get("measured", True) for link in links)

        self.until(measured, "the link")

    def serve(self, model):
        self.ask("plan", model, "-c", "stages=2")
        job = self.ask("submit", model, "-c", "sites=a")["id"]
        self.ask("generate", job, "The sea", "--max-tokens", 4)
        self.ask("grant", job, "ada")
        for command in (
            "status",
            "members",
            "topology",
            "models",
            "ps",
            "reach",
            "events",
            "logs",
        ):
            self.ask(command)
        self.ask("explain", job)
        self.ask("rtt", "b")
        self.ask("whatif", "--lose", "a")
        self.key = (self.ask("token key") or {}).get("key")
        for path in ("/health", "/metrics", "/", "/v1/models"):
            self.route(path)
        for path in ("/openapi.json", "/page/live", "/page/losses"):
            self.route(path, keys=False)
        self.route(f"/page/jobs/{job}", name="/page/jobs/JOB", keys=False)
        self.route(f"/v1/models/{job}", name="/v1/models/MODEL")
        for path, body in BODIES.items():
            self.route(path, {"model": job, "temperature": 0, **body} if "v1" in path else {"model": job, **body})
            if "completions" in path:
                self.route(path, {"model": job, "temperature": 0, "stream": True, **body}, name=f"{path}?stream")
        self.route("/v1/completions", {"model": job, "prompt": "x", "top_p": 7}, name="/v1/completions?wrong")
        self.ask("cancel", job)
        self.note("json error", json.loads(self.run("cancel", "nothing")[2]))

    def plan_offline(self, model):
        speeds = {"memory_bytes": 1 << 30, "flops": {"float32": 5e10}, "memory_bandwidth_bytes_per_s": 1e10}
        sites = [{"name": "a", "devices": [{"name": "cpu0", **speeds}]}]
        (self.folder / "cluster.json").write_text(json.dumps({"sites": sites}))
        self.ask("plan", model, "--cluster", self.folder / "cluster.json", name=" --cluster")

    def administer(self):
        here = ("--data-dir", self.folder / "a")
        self.ask("token create", "ada")
        self.ask("token list", *here)
        self.ask("rotate")
        self.ask("revoke", "b")
        self.ask("cluster audit", *here)
        self.ask("cluster backup", self.folder / "backup", *here)
        self.ask("drill list")
        self.ask("drain", "a")
        self.ask("undrain", "a")


def main(model):
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        for name in [name for name in os.environ if name.startswith("MESH_")]:
            del os.environ[name]
        os.environ |= {"XDG_DATA_HOME": folder, "XDG_RUNTIME_DIR": folder}
        (home := Path(folder, "isthmus")).mkdir(mode=0o700)
        tour = Tour(home, stack)
        tour.begin()
        tour.serve(model)
        tour.plan_offline(model)
        tour.administer()
    lines = {name: [Member(key, value=kind) for key, kind in keys.items()] for name, keys in tour.found.items()}
    sys.stdout.write(surface.dumps(lines))


if __name__ == "__main__":
    main(sys.argv[1])
