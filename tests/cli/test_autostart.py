"""`mesh autostart` with a real peer, in a temporary home, with stand-ins for the programs of systemd and launchd."""

import errno
import os
import platform
import plistlib
import re
import shutil
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

import mesh
from mesh.cli import main
from mesh.cli.site import background, service_managers
from mesh.cli.site.doctor import local_network
from mesh.cli.site.units import ServiceSpec, launchd_job, systemd_unit
from mesh.common import host_system
from mesh.config.remembered import recall, remember
from mesh.identity.authority.authority import Authority
from mesh.rpc.running import running
from simulations.processes import free_ports

STAND_IN = """#!/bin/sh
echo "$(basename "$0") $*" >> "$HOME/calls"
[ "$(basename "$0")" != "$FAILS" ] || { echo "Failed to connect to bus" >&2; exit 1; }
"""


@pytest.fixture(autouse=True)
def _home(monkeypatch, tmp_path):
    (programs := tmp_path / "bin").mkdir()
    for name in ("systemctl", "loginctl", "launchctl", "sudo"):
        (programs / name).write_text('#!/bin/sh\nexec "$@"\n' if name == "sudo" else STAND_IN)
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
    for name in ("HOME", "XDG_DATA_HOME", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("MESH_PEER", "SUDO_USER"):
        monkeypatch.delenv(name, raising=False)
    for name in ("SYSTEM_UNITS", "SYSTEM_JOBS", "POLKIT"):
        monkeypatch.setattr(service_managers, name, tmp_path / "system")
    monkeypatch.setattr(service_managers, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(platform, "release", lambda: "6.1.0")
    monkeypatch.setattr(background, "wait_ready", lambda *arguments: None)  # the stand-ins start nothing
    yield
    main(["down", "--all"])


def test_a_users_unit_is_enabled_for_the_boot_holds_no_secret_and_is_removed(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HF_TOKEN", "hf_hidden")
    assert main(["autostart", "kim"]) == 0
    unit = tmp_path / "systemd/user/isthmus-kim.service"
    assert "WantedBy=default.target" in unit.read_text() and "User=" not in unit.read_text()
    assert "hf_hidden" not in unit.read_text() and "HF_TOKEN" in capsys.readouterr().err
    assert main(["autostart", "kim", "--system"]) == 2
    assert main(["autostart", "kim", "--off"]) == 0 and not unit.exists()
    assert (tmp_path / "calls").read_text().splitlines()[1:-1] == [
        f"systemctl --user enable {unit.name}",
        f"loginctl enable-linger {os.getuid()}",
        f"systemctl --user restart {unit.name}",
        f"systemctl --user disable --now {unit.name}",
    ]


def test_no_service_is_made_that_would_lack_its_proxys_login(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MESH_PROXY", "http://kim:hidden@127.0.0.1:9")
    assert main(["autostart", "kim"]) == 2
    assert "in the file that `mesh up --config` reads" in capsys.readouterr().err and not (tmp_path / "calls").exists()


def test_a_system_unit_may_listen_on_443_and_keeps_the_remembered_options(tmp_path):
    Authority.create_cluster(tmp_path / "isthmus/hub", "friends", "hub", time.time())
    options = {"site": "hub", "listen": "127.0.0.1:7700", "device": ["none"]}
    remember(tmp_path / "isthmus/hub", options, {})
    assert main(["autostart", "--system", "--listen", "127.0.0.1:443"]) == 0
    text = (tmp_path / "system/isthmus-hub.service").read_text()
    assert "\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n" in text and "\nUser=" in text
    assert " up --site=hub --listen=127.0.0.1:443\n" in text
    assert recall({"site": "hub", "listen": "127.0.0.1:443"}, os.environ).config().device == ("none",)


@pytest.fixture
def as_ada(monkeypatch):
    """The installer takes its user for an ordinary account, also where the tests run as root."""
    monkeypatch.setattr(service_managers, "os", SimpleNamespace(**{**vars(os), "getuid": lambda: 1000}))
    monkeypatch.setattr("pwd.getpwuid", lambda uid: SimpleNamespace(pw_name="ada"))


def test_a_system_unit_comes_and_goes_with_the_permission_for_its_sleep_command(tmp_path, monkeypatch, as_ada):
    monkeypatch.setenv("MESH_SLEEP_COMMAND", "systemctl poweroff")
    (tmp_path / "system/localauthority").mkdir(parents=True)
    assert main(["autostart", "kim", "--system"]) == 0
    rules = tmp_path / "system/rules.d/50-isthmus-kim.rules"
    pkla = tmp_path / "system/localauthority/50-local.d/isthmus-kim.pkla"
    assert 'subject.user === "ada" &&' in rules.read_text() and "\nIdentity=unix-user:ada\n" in pkla.read_text()
    for file in (rules, pkla):
        assert re.findall(r"login1\.([\w-]+)", file.read_text()) == ["power-off", "power-off-multiple-sessions"]
    assert main(["autostart", "kim", "--off"]) == 0 and not rules.exists() and not pkla.exists()


@pytest.mark.parametrize(
    ("command", "flags", "advice"),
    [
        ("sudo poweroff", ["--system"], "cannot stop itself"),
        ("sh -c 'sync; /usr/bin/sudo systemctl poweroff'", ["--system"], "cannot stop itself"),
        ("systemctl suspend", [], "`mesh autostart --system` allows it"),
    ],
)
@pytest.mark.usefixtures("as_ada")
def test_a_sleep_command_that_the_service_cannot_run_is_named(command, flags, advice, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MESH_SLEEP_COMMAND", command)
    assert main(["autostart", "kim", *flags]) == 0
    assert advice in capsys.readouterr().err and not list(tmp_path.rglob("*.rules"))


def test_a_running_peer_is_handed_over_with_its_options_unless_no_manager_answers(tmp_path, monkeypatch, spawn):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (file := tmp_path / "my <peer>.toml").write_text(f'listen = "{address}"\ndevice = ["none"]\nhttp = "off"')
    assert main(["up", "-d", "--site", "kim", "--config", str(file), "--region", "attic"]) == 0
    monkeypatch.setenv("FAILS", "systemctl")
    assert main(["autostart"]) == 2 and list(running()) and not (tmp_path / "systemd").exists()
    service_managers.sys.platform = "darwin"
    assert main(["autostart"]) == 0 and not list(running())
    path = tmp_path / "Library/LaunchAgents/isthmus-kim.plist"
    assert (tmp_path / "calls").read_text().endswith(f"launchctl bootstrap gui/{os.getuid()} {path}\n")
    job = plistlib.loads(path.read_bytes())
    variables = {name: os.environ[name] for name in ("HOME", "XDG_RUNTIME_DIR")} | job["EnvironmentVariables"]
    peer = spawn(job["ProgramArguments"], env=variables, cwd=job["WorkingDirectory"], stdout=subprocess.PIPE)
    assert b"ready\n" in peer.stdout
    with mesh.connect(address) as client:
        assert client.status()["region"] == "attic"


@pytest.mark.parametrize("account", ["", "root"])
def test_awkward_words_stay_words_in_a_unit(account, tmp_path):
    service = ServiceSpec("kim", [sys.executable, 'a "b" 5% $HOME\nUser=x'], account, {"A": "$b c\\"}, "/my 5%")
    (unit := tmp_path / "isthmus.service").write_text(text := systemd_unit(service, is_installed=True))
    assert r' "a \x22b\x22 5%% $$HOME\x0aUser=x"' in text and r'Environment="A=$b c\x5c"' in text
    if shutil.which("systemd-analyze"):
        done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, timeout=60, check=False)
        assert (done.returncode, done.stderr) == (0, b"")


def test_a_unit_outlives_a_killed_worker_and_keeps_what_finds_models_and_cards(tmp_path, monkeypatch):
    names = ("OLLAMA_MODELS", "CUDA_DEVICE_ORDER", "CONDA_PREFIX", "TPU_VISIBLE_CHIPS", "ROCM_PATH")
    for name in names:
        monkeypatch.setenv(name, "x")
    assert main(["autostart", "kim"]) == 0
    lines = set((tmp_path / "systemd/user/isthmus-kim.service").read_text().splitlines())
    assert lines > {"OOMPolicy=continue", "RestartPreventExitStatus=2 11 12", *(f"Environment={n}=x" for n in names)}


def test_inside_wsl_the_user_is_told_what_windows_has_to_do(monkeypatch, capsys):
    monkeypatch.setattr(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    monkeypatch.setenv("WSL_DISTRO_NAME", "Debian")
    assert main(["autostart", "kim"]) == 0
    said = capsys.readouterr().err
    assert "instanceIdleTimeout=-1" in said and "wsl.exe -d Debian" in said and "by itself" not in said


@pytest.mark.parametrize(("version", "flags", "warns"), [("15.1", [], 1), ("14.7", [], 0), ("26.0", ["--system"], 0)])
def test_a_launchd_agent_is_warned_of_local_network_privacy(monkeypatch, capsys, version, flags, warns):
    service_managers.sys.platform = "darwin"
    monkeypatch.setattr(host_system, "sys", service_managers.sys)
    monkeypatch.setattr(platform, "mac_ver", lambda: (version, ("", "", ""), "arm64"))
    assert main(["autostart", "kim", *flags]) == 0
    assert capsys.readouterr().err.count("Local Network") == warns
    assert len(list(local_network(SimpleNamespace(site="kim")))) == warns
    denied = host_system.why_unreachable(OSError(errno.EHOSTUNREACH, "No route to host"))
    assert ("--system" in denied) == (version != "14.7")


def test_launchd_does_not_restart_a_peer_whose_configuration_is_wrong(tmp_path, monkeypatch):
    job = plistlib.loads(launchd_job(ServiceSpec("kim", ["mesh"]), "isthmus-kim", tmp_path / "log").encode())
    wrong = ["up", "--config", str(tmp_path / "absent.toml")]
    for name, value in job["EnvironmentVariables"].items():
        monkeypatch.setenv(name, value)
    assert job["KeepAlive"] == {"SuccessfulExit": False} and main(wrong) == 0
    assert main(wrong) == 2, "what the peer starts keeps its exit codes"
