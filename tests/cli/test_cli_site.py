"""The commands for those who run a site: `doctor`, `config check`, `debug` and `completion`."""

import json
import socket
import tarfile

import pytest

from mesh.cli import main
from mesh.cli.site import doctor
from mesh.cli.site.doctor import FAULT, NOTICE, OK
from mesh.config import load
from mesh.processes.interpreter import pip_install


@pytest.fixture(autouse=True)
def _own_folders(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setattr("mesh.rpc.running.folders", tuple)
    monkeypatch.setattr(doctor, "_found", lambda config: [{"name": "cpu0", "vendor": "amd", "kind": "cpu"}])


def states(findings):
    return {finding.what: finding.state for finding in findings}


def test_the_doctor_finds_a_taken_port_and_says_what_to_do(capsys, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        monkeypatch.setenv("MESH_LISTEN", f"127.0.0.1:{other.getsockname()[1]}")
        code = main(["doctor", "--json"])
    found = {each["what"]: each for each in json.loads(capsys.readouterr().out)["findings"]}
    assert code == 1 and found["listen, TCP"]["state"] == FAULT and "--listen" in found["listen, TCP"]["advice"]
    assert found["devices"]["found"] == "cpu0 (amd cpu)"


def test_the_doctor_who_watches_sees_a_fault_go(capsys, monkeypatch):
    states = [FAULT, FAULT, OK]
    monkeypatch.setattr(doctor, "examine", lambda config: [doctor.Finding("ports", states.pop(0), "")])

    def sleep(seconds):
        if not states:
            raise KeyboardInterrupt

    monkeypatch.setattr("mesh.cli.answer.time.sleep", sleep)
    assert main(["doctor", "--json", "--watch"]) == 130
    assert [json.loads(line)["findings"][0]["state"] for line in capsys.readouterr().out.splitlines()] == [FAULT, OK]


def test_the_doctor_reads_clocks_certificates_and_limits(tmp_path):
    members = [{"site": "ams", "certificate_days": 3.0}, {"site": "fra", "clock_off_s": -90}]
    assert doctor.clock({"members": members}).state == FAULT and "fra -90 s" in doctor.clock({"members": members}).found
    assert [doctor.files(limit).state for limit in (1024, 65536)] == [NOTICE, OK]
    slow = [{"name": "gpu0", "vendor": "nvidia", "kind": "cuda", "slowdown": 2.0}]
    assert doctor.devices(slow).state == NOTICE
    assert doctor.identity(load({"data_dir": str(tmp_path)}, {}), None).state == OK


def test_a_configuration_is_checked_without_a_peer(tmp_path, capsys):
    file = tmp_path / "peer.toml"
    file.write_text('site = "fra"\njoin = ["ams.example"]\n')
    assert main(["config", "check", str(file), "--json"]) == 0
    config = json.loads(capsys.readouterr().out)["config"]
    assert (config["site"], config["join"]) == ("fra", ["ams.example:7700"])
    file.write_text('sight = "fra"\n')
    assert main(["config", "check", str(file)]) == 2
    assert "did you mean site?" in capsys.readouterr().err


def test_a_bundle_for_help_holds_no_secrets(peer, tmp_path, monkeypatch):
    monkeypatch.setenv("MESH_INVITE", "isthmus1.verysecret")
    monkeypatch.setattr("mesh.client.blocking.Mesh.status", lambda self: {"said": "isthmus-access2.verysecret"})
    assert main(["debug", "-o", str(tmp_path / "all.tar.gz")]) == 0
    with tarfile.open(tmp_path / "all.tar.gz") as archive:
        files = {name: archive.extractfile(name).read().decode() for name in archive.getnames()}
    assert (tmp_path / "all.tar.gz").stat().st_mode & 0o777 == 0o600
    assert {name.partition("/")[2] for name in files} >= {"about.json", "doctor.json", "status.json", "log.json"}
    assert not any("verysecret" in text for text in files.values())
    assert json.loads(files["mesh-debug/log.json"])[0]["text"] == "line 0"


def test_neither_a_bundle_nor_a_check_shows_a_login_or_a_key_among_the_settings(peer, tmp_path, monkeypatch, capsys):
    variables = {
        "MESH_PROXY": "http://kim:hunter2@127.0.0.1:9",
        "MESH_PROXI": "kim:hunter2@127.0.0.1:9",
        "MESH_NOTICE_COMMAND": "true hunter2",
        "MESH_WAKE": '{"pc": {"command": "true -P hunter2"}}',
        "MESH_ALIASES": '{"chat": "https://kim:hunter2@hub.test/a/b"}',
        "MESH_ENGINE_OPTIONS": '{"partition": "gpu", "setup": ["login hunter2"], "pod": {"env": {"A": "hunter2"}}}',
        "MESH_REGION": "attic",
        "HF_TOKEN": "hunter2-of-a-mirror",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(
        "mesh.client.blocking.Mesh.status", lambda self: {"said": ['"hunter2-of-a-mirror"', "DB_PASSWORD=hunter2"]}
    )
    assert main(["debug", "-o", str(tmp_path / "all.tar.gz")]) == main(["config", "check"]) == 0
    with tarfile.open(tmp_path / "all.tar.gz") as archive:
        files = {name: json.load(archive.extractfile(name)) for name in archive.getnames()}
    assert "hunter2" not in f"{files}{capsys.readouterr()}"
    assert files["mesh-debug/about.json"]["environment"]["MESH_REGION"] == "attic"
    assert files["mesh-debug/config.json"]["engine_options"]["partition"] == "gpu"


def test_a_shell_is_told_how_to_complete_and_then_answered(monkeypatch, capsys):
    assert main(["completion", "bash"]) == 0
    assert "_MESH_COMPLETE=complete_bash" in capsys.readouterr().out
    assert main(["completion", "bsh"]) == 2
    for name, value in {"_MESH_COMPLETE": "complete_bash", "COMP_WORDS": "mesh ex", "COMP_CWORD": "1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit):
        main([])
    assert capsys.readouterr().out.split() == ["explain"]


def test_the_doctor_names_a_library_of_an_unsupported_version(monkeypatch):
    monkeypatch.setattr("importlib.metadata.requires", lambda name: ["cryptography>=47", 'ray>=2; extra == "ray"'])
    monkeypatch.setattr("importlib.metadata.version", {"cryptography": "45.0.7"}.get)
    found = doctor.libraries()
    assert found[1:] == (FAULT, "not supported: cryptography 45.0.7", pip_install("cryptography>=47"))
