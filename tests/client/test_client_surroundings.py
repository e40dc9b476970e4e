"""The client in programs that have modules of common names, or that run under gevent."""

import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import mesh
from mesh.rpc import loop_channel


@pytest.mark.parametrize(("file", "named"), [("topology.py", "topology.py"), ("topology/__init__.py", "topology")])
def test_a_module_that_hides_topology_is_named_and_not_run(tmp_path, file, named):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("raise SystemExit")
    done = subprocess.run(
        [sys.executable, "-c", "import mesh"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.stderr.endswith(f"ImportError: {tmp_path / named} hides Isthmus's package `topology`: rename it\n")


def test_the_client_works_beside_modules_named_as_the_other_packages(tmp_path, peer):
    for name in ("transport", "simulations"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(1)")
    (tmp_path / "topology").mkdir()  # a folder of data is no package
    program = f"import mesh; mesh.submit('a/b', constraints={{'max_sites': 2}}, peer={peer.address!r}).generate('x')"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.parametrize("is_patched", [False, True])
def test_grpc_is_told_of_gevent_once_if_that_has_replaced_threads(peer, monkeypatch, is_patched):
    monkey, init = SimpleNamespace(is_module_patched=lambda name: is_patched), Mock()
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
    monkeypatch.setattr("grpc.experimental.gevent.init_gevent", init)
    loop_channel._cooperate_with_gevent.cache_clear()
    for _ in range(2):
        mesh.connect(peer.address).close()
    assert init.call_count == is_patched
