"""Sites that a test sets up with the commands that an operator types."""

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
import time
from unittest import mock

from mesh.cli import main
from tests.support.e2e.fleets import MODEL

MESH = (sys.executable, "-c", "import sys; from mesh.cli import main; sys.exit(main())")
DEVICE = "cpu,threads=1,memory=700MiB,flops=50e9,bandwidth=10e9"
WITHIN_S = 30.0


class Site:
    """One peer of the cluster, as its own process."""

    command = MESH
    models = MODEL.parent

    def __init__(self, root, name, port):
        self.name, self.data, self.address = name, root / name, f"127.0.0.1:{port}"
        self.log = root / f"{name}.log"
        self.process = None

    def up(self, *options, invite=None):
        arguments = ["up", "--site", self.name, "--data-dir", str(self.data), "--listen", self.address]
        settings = {"MESH_INVITE": invite or "", "MESH_MODELS": str(self.models), "MESH_PRELOAD": "false"}
        settings["MESH_PROBES"] = "false"
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, *arguments, "--device", DEVICE, *options],
                stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True,
                env={**os.environ, **settings},
            )  # fmt: skip
        return self

    def run(self, *arguments, token=None, code=0):
        """A command with this peer's own local token, or another; its output.

        It runs in this process: tests poll with commands, and a new interpreter for each would keep a core busy.
        """
        with (
            mock.patch.dict(os.environ, MESH_TOKEN=token or str(self.data / "identity" / "local.token")),
            contextlib.redirect_stdout(io.StringIO()) as out,
            contextlib.redirect_stderr(io.StringIO()) as err,
            mock.patch("sys.stdin", io.StringIO()),
        ):
            ended = main([*arguments, "--peer", self.address])
        assert ended == code, err.getvalue() + self.log.read_text()
        return (err if code else out).getvalue().strip()

    def refused(self, *arguments, token=None, code=15):
        """What a command that is refused says; empty if it is not."""
        try:
            return self.run(*arguments, token=token, code=code)
        except AssertionError:
            return ""

    def members(self):
        try:
            document = json.loads(self.run("members", "--json"))
        except AssertionError:
            return {}
        return {member["site"]: member["state"] for member in document["members"]}

    def keyring(self):
        return json.loads(self.run("members", "--json"))["identity"]["keyring"]

    def end(self):
        if self.process is not None and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


def command(*arguments, given=""):
    """A command that may fail, with `given` on its standard input: what became of it."""
    return subprocess.run(
        [*MESH, *map(str, arguments)], check=False, input=given, capture_output=True, text=True, timeout=60
    )


def until(true, what):
    end = time.monotonic() + WITHIN_S
    while not true():
        assert time.monotonic() < end, what() if callable(what) else what
        time.sleep(0.3)
