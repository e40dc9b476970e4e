"""Faults as a bad driver has them: llama.cpp really computes, and gives wrong numbers without an error."""

import contextlib
import os
import shutil
import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder
from unittest.mock import patch

_CONTEXT = "mesh.worker.backends.ggml.context"


def bad_upload(byte=0, tensor="ffn_down", applies=lambda a: a.ggml_device):
    """The device receives a wrong `byte` for each of some tensors' bytes. 255 gives NaN."""
    context = __import__(_CONTEXT, fromlist=["Context"]).Context
    construct = context.__init__

    def with_bad_weights(self, lib, held, a, *rest):
        def read(_, into):
            into[:] = bytes([byte]) * len(into)

        if applies(a):
            stream = held.stream
            tensors = [each._replace(read=read) if tensor in each.name else each for each in stream.tensors]
            held = held._replace(stream=type(stream)(stream.settings, tensors, stream.placeholders))
        construct(self, lib, held, a, *rest)

    return patch.object(context, "__init__", with_bad_weights)


def idle_kernel(operation, rows=range(1000)):
    """The device's kernel for an operation copies its first operand, in batches of so many `rows`."""
    from mesh.worker.backends.ggml.graph_cut import GraphCut

    edit = GraphCut._edit

    def with_bad_kernel(self, graph):
        edit(self, graph)
        if self._a.ggml_device and graph.rows in rows:
            for node in graph.nodes.tolist():
                if graph.operation(node) == operation:
                    graph.bypass(node)

    return patch.object(GraphCut, "_edit", with_bad_kernel)


def load(a, cache, fault=None, *arguments):
    """Load a stage as a worker does, with the verdicts in `cache`. Returns the error or None, and the loads it took."""
    from mesh.errors import WorkerError
    from mesh.worker import loading

    with (
        contextlib.nullcontext() if fault is None else fault(*arguments),
        patch.dict(os.environ, XDG_CACHE_HOME=str(cache)),
        patch("mesh.worker.checks.build_check.check_build"),
        patch.object(loading, "load_unchecked", wraps=loading.load_unchecked) as windows,
    ):
        try:
            loading.load_stage(a, None, lambda done, total: None).close()
        except WorkerError as error:
            return error, windows.call_count
    return None, windows.call_count


def plant_in_peers(monkeypatch, folder, applies):
    """Give the workers of peers that start from now on a `bad_upload` where the expression `applies` holds of `a`."""
    (folder / "sitecustomize.py").write_text(f"import device_faults\ndevice_faults.on_import(lambda a: {applies})\n")
    # The path gets a copy and not `tests/`, whose folders `topology` and `transport` would hide the packages.
    shutil.copy(__file__, folder)
    monkeypatch.setenv("PYTHONPATH", str(folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder))


def on_import(applies):
    """Start a `bad_upload` once this process imports llama.cpp's backend, which most processes never do."""

    class Finder(MetaPathFinder):
        def find_spec(self, name, path, target=None):
            if name != _CONTEXT:
                return None
            spec = PathFinder.find_spec(name, path)
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (execute(module), bad_upload(applies=applies).start())
            return spec

    sys.meta_path.insert(0, Finder())
