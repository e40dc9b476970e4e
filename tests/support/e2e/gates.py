"""Holds real peers and workers at the steps of a move or a recovery, and records each load of weights.

`Gates` installs this file as `sitecustomize`, so it runs in every process of a fleet. The first process that comes to a
closed gate renames the gate's file, and waits until that is gone.
"""

import functools
import importlib.machinery
import os
import sys
import time
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).parent
POLL_S = 0.05


class Gates:
    """The gates of the processes that start from now on. Their files are in `folder`."""

    def __init__(self, folder, monkeypatch):
        self._folder = folder
        (folder / "sitecustomize.py").write_text(Path(__file__).read_text())
        monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)

    def close(self, step):
        (self._folder / step).touch()

    def holds(self, step):
        return (self._folder / f"{step}.held").exists()

    def open(self, step):
        (self._folder / f"{step}.held").unlink()

    @contextmanager
    def overloaded(self):
        """During the block no successor gets a record, and site "a" gets no answer from an owner."""
        (flag := self._folder / "overloaded").touch()
        yield
        flag.unlink()

    def loads(self):
        """The id of the process of each load so far."""
        return [int(line) for line in (self._folder / "loads").read_text().split()]


def _held(step):
    """Yields while this process is to wait at a gate."""
    try:
        held = (HERE / step).rename(HERE / f"{step}.held")
    except FileNotFoundError:
        return
    while held.exists():
        yield


def _gate(holder, name, *, before="", after=""):
    import trio

    async def wait(step):
        for _ in _held(step) if step else ():
            await trio.sleep(POLL_S)

    @functools.wraps(usual := getattr(holder, name))
    async def gated(*arguments, **options):
        await wait(before)
        result = await usual(*arguments, **options)
        await wait(after)
        return result

    setattr(holder, name, gated)


def _gate_loads(module):
    usual = module.GgmlStage.load

    def load(*arguments, **options):
        with (HERE / "loads").open("a") as loads:
            print(os.getpid(), file=loads)
        for _ in _held("loading"):
            time.sleep(POLL_S)
        return usual(*arguments, **options)

    module.GgmlStage.load = staticmethod(load)


def _is_overloaded():
    return (HERE / "overloaded").exists()


def _delay_records(module):
    import trio

    usual = module.JobReplicator.stream_record

    async def stream_record(self, request, site, send):
        async def late(record):
            while _is_overloaded():
                await trio.sleep(POLL_S)
            await send(record)

        await usual(self, request, site, late)

    module.JobReplicator.stream_record = stream_record


def _miss_owner(module):
    usual = module.MeshView.owns

    async def owns(self, site, job):
        return not (self.site == "a" and _is_overloaded()) and await usual(self, site, job)

    module.MeshView.owns = owns


_PATCHES = {
    "mesh.daemon.owner.succession.replication": _delay_records,
    "mesh.daemon.network.view": _miss_owner,
    "mesh.worker.backends.ggml.stage": _gate_loads,
    "mesh.daemon.host.service": lambda module: _gate(module.PeerService, "_fetch", before="fetching"),
    "mesh.daemon.owner.deployment.standbys": lambda module: _gate(module.Standbys, "catch_up", before="catching up"),
    "mesh.daemon.owner.planning.planning": lambda module: _gate(module.RingPlanner, "following", before="noticed"),
    "mesh.daemon.owner.deployment.deploy": lambda module: _gate(module, "deploy", before="switched", after="connected"),
}


class _Patcher:
    """Patches modules as they are imported. Importing them all would cost each process seconds."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in _PATCHES:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        run = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (run(module), _PATCHES[name](module))
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Patcher)
