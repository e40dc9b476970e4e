"""A command finds the peer of its account and machine by whatever it calls it."""

import os
import socket
import subprocess

import pytest

from mesh.app.datadir import DataDir
from mesh.common.peer_lock import lock_holder
from mesh.daemon.trust import announce
from mesh.errors import ConfigError
from mesh.rpc import running
from mesh.rpc.address import resolve
from mesh.rpc.running import READY, STARTING, RunningPeer, running_at


@pytest.fixture(name="leave")
def _leave(tmp_path, monkeypatch):
    """Leave word of a peer that runs, as `mesh.daemon.trust.cluster` does."""
    monkeypatch.setattr(running, "folders", lambda: (tmp_path / "run", tmp_path / "data"))

    holders = {}
    monkeypatch.setattr(running, "lock_holder", lambda data_dir: holders[str(data_dir)])

    def leave(listen, advertise="", *, folder="run", mode=0o600, pid=None, host=None, site="ams", data_dir="/srv/ams"):
        peer = RunningPeer(
            site, data_dir, listen, advertise or listen, pid or os.getpid(), host or socket.gethostname()
        )
        (tmp_path / folder).mkdir(exist_ok=True)
        path = tmp_path / folder / peer.file_name(READY)
        path.write_bytes(peer.to_json())
        path.chmod(mode)
        holders[data_dir] = peer.pid
        return peer

    return leave


@pytest.mark.parametrize(
    ("listen", "advertise", "called"),
    [
        ("127.0.0.1:7700", "", "127.0.0.1:7700"),
        ("127.0.0.1:7700", "", "localhost:7700"),
        ("localhost:7700", "", "127.0.0.1:7700"),
        ("0.0.0.0:7700", "192.0.2.7:7700", "127.0.0.1:7700"),
        ("0.0.0.0:7700", "192.0.2.7:7700", "127.0.0.9:7700"),
        ("0.0.0.0:7700", "192.0.2.7:7700", "localhost:7700"),
        ("0.0.0.0:7700", "192.0.2.7:7700", "0.0.0.0:7700"),
        ("0.0.0.0:7700", "192.0.2.7:7700", "192.0.2.7:7700"),
        ("0.0.0.0:7700", "ams.example.invalid:443", "ams.example.invalid:443"),
        ("[::]:7700", "[2001:db8::7]:7700", "127.0.0.1:7700"),
        ("[::1]:7700", "", "[::1]:7700"),
    ],
)
def test_a_peer_is_found_by_each_address_that_leads_to_it(leave, listen, advertise, called):
    peer = leave(listen, advertise)
    assert running_at(called) == peer


@pytest.mark.parametrize(
    ("listen", "called"),
    [
        ("127.0.0.1:7700", "127.0.0.1:7701"),
        ("127.0.0.1:7700", "127.0.0.2:7700"),
        ("0.0.0.0:7700", "192.0.2.8:7700"),
        ("0.0.0.0:7700", "nowhere.example.invalid:7700"),
    ],
)
def test_no_other_address_is_shown_its_token(leave, listen, called):
    leave(listen)
    assert running_at(called) is None


def test_a_peer_that_ends_while_the_folder_is_read_hides_no_other(leave, tmp_path):
    peer = leave("127.0.0.1:7700")
    (tmp_path / "run" / f"ended{READY}").symlink_to("gone")  # it is listed, and then not there
    assert running_at("127.0.0.1:7700") == peer


def test_without_a_runtime_folder_the_data_folder_will_do(leave):
    peer = leave("127.0.0.1:7700", folder="data")
    assert running_at("127.0.0.1:7700") == peer


def test_of_two_peers_that_used_an_address_the_one_that_runs_is_meant(leave):
    with subprocess.Popen(["true"]) as ended:
        pass
    leave("127.0.0.1:7700", pid=ended.pid, data_dir="/srv/old")
    assert running_at("127.0.0.1:7700") is None
    leave("127.0.0.1:7700", host="another-machine", data_dir="/srv/shared-home")
    assert running_at("127.0.0.1:7700") is None
    peer = leave("127.0.0.1:7700", data_dir="/srv/new")
    assert running_at("127.0.0.1:7700") == peer


def test_what_others_can_write_or_is_not_readable_is_passed_over(leave, tmp_path):
    leave("127.0.0.1:7700", mode=0o622)
    (tmp_path / "run" / "x.json").write_text('{"site": 1')
    (tmp_path / "run" / "y.json").write_text("[]")
    (tmp_path / "run" / "z.json").write_text(
        '{"site": "a", "data_dir": 3, "listen": "1:1", "advertise": "1:1", "pid": 1, "host": ""}'
    )
    for path in (tmp_path / "run").glob("[xyz].json"):
        path.chmod(0o600)
    assert running_at("127.0.0.1:7700") is None


def test_the_one_peer_that_runs_here_is_asked_wherever_it_listens(leave, monkeypatch):
    monkeypatch.delenv("MESH_PEER", raising=False)
    leave("0.0.0.0:9000", "192.0.2.7:9000")
    assert resolve(None) == "127.0.0.1:9000"
    leave("127.0.0.1:9001", site="fra", data_dir="/srv/fra")
    with pytest.raises(ConfigError, match=r"several peers run on this machine.*127\.0\.0\.1:9001 \(fra\)"):
        resolve(None)
    leave("127.0.0.1:7700", site="nyc", data_dir="/srv/nyc")
    assert resolve(None) == "127.0.0.1:7700"


def test_a_command_waits_for_a_peer_that_is_starting(leave, tmp_path, monkeypatch):
    peer = leave("127.0.0.1:7711")
    starting = (tmp_path / "run" / peer.file_name(READY)).rename(tmp_path / "run" / peer.file_name(STARTING))
    monkeypatch.delenv("MESH_PEER", raising=False)
    with monkeypatch.context() as patched:
        patched.setattr(running.time, "sleep", lambda seconds: leave("127.0.0.1:7711"))
        assert resolve(None) == "127.0.0.1:7711"
    (tmp_path / "run" / peer.file_name(READY)).unlink()
    os.utime(starting, (0, 0))  # left by a peer that was killed long ago
    assert resolve(None) == "127.0.0.1:7700"


@pytest.mark.parametrize(("listen", "asked"), [("0.0.0.0:7711", "127.0.0.1:7711"), ("127.0.0.1:0", "127.0.0.1:7700")])
def test_without_a_peer_a_command_asks_where_one_would_listen(leave, monkeypatch, listen, asked):
    monkeypatch.delenv("MESH_PEER", raising=False)
    monkeypatch.setenv("MESH_LISTEN", listen)
    assert resolve(None) == asked


def test_a_peer_is_found_after_its_machine_was_renamed(leave, tmp_path):
    peer = leave("127.0.0.1:7700", host="the-former-name", data_dir=str(tmp_path))
    with (tmp_path / "peer.lock").open("w"):
        assert list(running.running()) == [peer]
    assert not list(running.running())


def test_a_process_that_got_the_id_of_a_killed_peer_is_no_second_peer(leave, tmp_path, monkeypatch):
    monkeypatch.setattr(running, "lock_holder", lock_holder)
    monkeypatch.delenv("MESH_PEER", raising=False)
    with DataDir(tmp_path / "killed"):
        leave("127.0.0.1:9001", data_dir=str(tmp_path / "killed"))
    with DataDir(tmp_path / "live"):
        leave("127.0.0.1:9000", data_dir=str(tmp_path / "live"))
        assert resolve(None) == "127.0.0.1:9000"


def test_a_new_peer_deletes_only_the_files_of_killed_peers_whose_data_is_gone(leave, tmp_path, monkeypatch):
    monkeypatch.setattr(announce, "folders", running.folders)
    with subprocess.Popen(["true"]) as ended:
        pass
    leave("127.0.0.1:9000", pid=ended.pid, data_dir="/srv/drill")
    kept = [
        leave("127.0.0.1:9001", pid=ended.pid, data_dir=str(tmp_path)),
        leave("127.0.0.1:9002", pid=ended.pid, host="another-machine", data_dir="/srv/shared-home"),
        leave("127.0.0.1:9003"),
    ]
    with announce.announced("new", tmp_path / "new", "127.0.0.1:7700", "127.0.0.1:7700"):
        pass
    assert {path.name for path in (tmp_path / "run").iterdir()} == {peer.file_name(READY) for peer in kept}
