"""`mesh up -d`, `mesh down`, and the commands that start a peer where none runs. The peers are real."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from mesh.cli import main
from mesh.cli.site import background
from mesh.cli.site.background import ensure_peer
from mesh.common.peer_lock import lock_holder
from mesh.daemon.trust.announce import announced
from mesh.errors import ConfigError, MeshError, PlanError
from mesh.rpc import running
from simulations.processes import free_ports


@pytest.fixture(autouse=True)
def _own_machine(monkeypatch, tmp_path):
    """No peer runs, and one would listen at a free port."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.delenv("MESH_PEER", raising=False)
    for name, value in {
        "XDG_DATA_HOME": str(tmp_path),
        "XDG_RUNTIME_DIR": str(tmp_path),
        "MESH_LISTEN": address,
        "MESH_HTTP": "off",
        "MESH_PRELOAD": "false",
        "MESH_DEVICE": "cpu,threads=1,memory=64MiB",
    }.items():
        monkeypatch.setenv(name, value)
    yield
    main(["down", "--all"])


def test_a_peer_in_the_background_is_found_examined_and_stopped(capsys, tmp_path):
    assert main(["up", "-d", "--site", "ams"]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "ready"
    assert main(["up", "-d", "--site", "ams"]) == 11
    assert capsys.readouterr().err.startswith("error: data directory")
    assert ensure_peer(None) is None
    main(["doctor", "--json"])
    found = {each["what"]: each for each in json.loads(capsys.readouterr().out)["findings"]}
    assert found["ports"]["state"] == "ok" and "/ams," in found["data directory"]["found"]
    assert main(["down", "fra"]) == 2
    assert main(["down"]) == 0
    assert capsys.readouterr().out == "ams is down\n"
    assert lock_holder(tmp_path / "isthmus" / "ams") is None and not list(running.running())


def test_run_starts_a_peer_and_says_so(capsys, tmp_path):
    assert main(["run", str(tmp_path / "missing"), "Hi"]) == 5
    said = capsys.readouterr().err
    assert "starting one in the background" in said and "`mesh down` stops it" in said
    assert len(list(running.running())) == 1


def test_run_says_at_once_that_its_new_peer_has_ended(capsys, tmp_path, monkeypatch):
    start = background.start

    def start_and_crash(options, data_dir, meanwhile):
        greeting = start(options, data_dir, meanwhile)
        os.kill(lock_holder(data_dir), signal.SIGKILL)
        os.truncate(next(running.folders()[0].glob("*.json")), 0)  # it must not be found while it dies
        return greeting

    monkeypatch.setattr(background, "start", start_and_crash)
    assert main(["run", str(tmp_path / "missing"), "Hi"]) == 1
    said = capsys.readouterr().err.splitlines()[-1]
    assert "ended right after it was started: see" in said and said.endswith("peer.log")


def test_a_service_may_take_its_time_to_appear_but_not_to_return(tmp_path, monkeypatch):
    def life():
        yield  # no process yet
        with announced("ams", tmp_path, "127.0.0.1:1", "127.0.0.1:1", running.STARTING):
            yield
        yield

    steps = life()
    monkeypatch.setattr(background, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: next(steps)))
    with pytest.raises(MeshError, match="ended right after it was started: see the log"):
        background.wait_ready(tmp_path, "the log", begins_s=60)
    assert next(steps, "over") == "over"


@pytest.mark.parametrize("by", ["option", "variable"])
def test_run_starts_no_peer_where_one_is_named(by, monkeypatch):
    address = os.environ["MESH_LISTEN"]
    if by == "variable":
        monkeypatch.setenv("MESH_PEER", address)
    assert main(["run", "model", "Hi", *(["--peer", address] if by == "option" else [])]) == 4
    assert not list(running.running())


def test_down_leaves_a_process_alone_that_got_the_id_of_a_killed_peer(spawn, tmp_path, capsys):
    other = spawn([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    stale = running.RunningPeer("ams", str(tmp_path), "127.0.0.1:1", "127.0.0.1:1", other.pid, socket.gethostname())
    (tmp_path / "peer.lock").write_text(f"{other.pid}\n")
    folder = running.folders()[0]
    folder.mkdir(parents=True)
    (folder / stale.file_name(running.READY)).write_bytes(stale.to_json())
    assert main(["down"]) == 0
    assert "no peer" in capsys.readouterr().err and other.poll() is None


def test_an_error_inside_nurseries_is_reported_as_itself(monkeypatch, capsys):
    def fail(*arguments, **options):
        raise ExceptionGroup("outer", [ValueError(), ExceptionGroup("inner", [PlanError("no room"), ConfigError("")])])

    with monkeypatch.context() as patched:
        patched.setattr(running, "wait_for_starts", fail)
        assert main(["down"]) == PlanError.exit_code
    assert capsys.readouterr().err == "error: no room\n"
