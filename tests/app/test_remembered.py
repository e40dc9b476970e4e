"""What a site is given once, and what it makes of that at its next start."""

import errno
import os
import textwrap

import pytest

from mesh.cli.frame import secret
from mesh.cli.members import cluster, tokens
from mesh.cli.site.up import up
from mesh.config import load
from mesh.config.remembered import FILE, recalled, remember
from mesh.daemon.host import places
from mesh.errors import ConfigError, MachineNotReady
from mesh.identity.authority.authority import Authority
from mesh.identity.packing import to_text

OPTIONS = {"site": "home", "listen": "0.0.0.0:7700", "advertise": "home.test:7700", "join": ["hub.test:7700"]}


@pytest.fixture(name="enrol")
def _enrol(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))

    def enrol(site, *, in_file=()):
        (folder := load({"site": site}, {}).data_dir).mkdir(parents=True)
        Authority.create_cluster(folder, "lab", site, 1.8e9)
        remember(folder, {**OPTIONS, "site": site, "tasks": "on"}, {}, in_file)
        return folder

    return enrol


def test_the_only_enrolled_site_starts_as_before_but_runs_no_tasks_unasked(enrol):
    enrol("home")
    assert recalled({}, {}, None) == OPTIONS
    assert recalled({"site": "other"}, {}, None) == {}
    enrol("second")
    assert recalled({}, {}, None) == {}


def test_every_other_source_comes_first(enrol):
    enrol("home")
    assert recalled({"join": ["127.0.0.1:2"]}, {"MESH_LISTEN": "127.0.0.1:1"}, None) == {"site": "home"}


def test_a_command_with_listen_recalls_only_where_its_site_joined(enrol):
    remember(enrol("home"), {**OPTIONS, "http": "0.0.0.0:7780"}, {})
    assert recalled({"listen": "127.0.0.1:1"}, {}, None) == {}
    assert recalled({"listen": "127.0.0.1:1", "site": "home"}, {}, None) == {"join": OPTIONS["join"]}


@pytest.mark.parametrize(
    "env", [{"MESH_LISTEN": "127.0.0.1:1"}, {"MESH_JOIN": "127.0.0.1:2"}, {"MESH_CONFIG": os.devnull}]
)
def test_a_start_says_what_it_recalls_and_erases_nothing_that_it_overrides(enrol, monkeypatch, capsys, env):
    enrol("home")
    monkeypatch.setattr("mesh.app.main.run", lambda config, on_ready, tell: on_ready())
    monkeypatch.setattr("mesh.cli.interrupt.INTERRUPT.hand_over", lambda: None)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    up(site="home")
    assert "as before: --" in capsys.readouterr().err
    assert recalled({}, {}, None) == OPTIONS


def test_a_file_of_settings_starts_the_enrolled_site_and_erases_nothing(enrol, monkeypatch, tmp_path):
    remember(enrol("home"), saved := {**OPTIONS, "region": "eu"}, {})
    started = []
    monkeypatch.setattr("mesh.app.main.run", lambda config, on_ready, tell: (started.append(config), on_ready()))
    monkeypatch.setattr("mesh.cli.interrupt.INTERRUPT.hand_over", lambda: None)
    (file := tmp_path / "peer.toml").write_text('region = "us"')
    for flags in ({}, {"site": "home"}, OPTIONS):  # the last is what `-d` passes on
        up(config=file, **flags)
        assert recalled({}, {}, None) == saved
    assert {(each.site, each.listen, each.region) for each in started} == {("home", OPTIONS["listen"], "us")}


@pytest.mark.parametrize("line", ['site = "other"', 'site = "home"', 'data_dir = "{}"', 'listen = "127.0.0.1:1"'])
def test_a_file_that_describes_a_site_means_what_it_says(enrol, tmp_path, line):
    (file := tmp_path / "peer.toml").write_text(line.format(enrol("home")))
    assert {*recalled({}, {}, file), *recalled({}, {"MESH_CONFIG": str(file)}, None)} <= {"join"}


def test_commands_on_the_files_of_the_authority_recall_the_site(enrol, monkeypatch):
    monkeypatch.delenv("MESH_PEER", raising=False)
    assert enrol("home") == cluster._data_dir(None, None) == tokens._own_authority()


def test_a_site_with_a_file_remembers_only_where_it_joined(enrol):
    enrol("home", in_file={"site"})
    assert recalled({}, {}, None) == {}
    assert recalled({"site": "home"}, {}, None) == {"join": OPTIONS["join"]}


@pytest.mark.parametrize("content", ["", "[]", '{"version": 2}'])
def test_options_that_cannot_be_read_are_not_taken_for_none(enrol, content):
    (enrol("home") / FILE).write_text(content)
    with pytest.raises(ConfigError, match=FILE):
        recalled({}, {}, None)


@pytest.mark.parametrize("form", ['"{}"', "`{}`", "```\n{}\n```", "\u201c{}\u201d", "Hi Kim,\n{}\n-- \nAda"])
@pytest.mark.parametrize("size", [200, 201, 202])
def test_an_invitation_is_found_in_a_message(tmp_path, monkeypatch, form, size):
    line = to_text("isthmus1.", bytes(range(size)))
    message = form.format("\n> ".join(textwrap.wrap(line, 60)))
    (tmp_path / "mail").write_text(message, encoding="utf-8")
    monkeypatch.setenv("MESH_INVITE", message)
    assert secret("--invite", None, "MESH_INVITE") == secret("--invite", str(tmp_path / "mail"), "") == line


def test_an_alias_named_like_a_setting_works_with_one_warning(tmp_path, caplog):
    (tmp_path / "peer.toml").write_text('[aliases]\ntasks = "a/b"\n')
    for _ in range(2):
        assert load({}, {}, tmp_path / "peer.toml").aliases == {"tasks": "a/b"}
    assert caplog.text.count("move it above") == 1


def test_an_alias_with_a_dot_needs_quotes(tmp_path):
    (tmp_path / "peer.toml").write_text('[aliases]\nllama3.1 = "a/b"\n')
    with pytest.raises(ConfigError, match="quotes"):
        load({}, {}, tmp_path / "peer.toml")


def test_a_network_that_is_not_up_yet_is_no_wrong_configuration(monkeypatch):
    def no_route(host):
        raise OSError(errno.ENETUNREACH, "Network is unreachable")

    monkeypatch.setattr(places, "way_out", no_route)
    with pytest.raises(MachineNotReady) as raised:
        places.reachable("0.0.0.0")
    assert raised.value.exit_code == os.EX_TEMPFAIL


def test_a_waker_recalls_its_file_or_says_that_it_lacks_it(enrol, monkeypatch, tmp_path, capsys):
    enrol("home")
    started = []
    monkeypatch.setattr("mesh.app.main.run", lambda config, on_ready, tell: (started.append(config), on_ready()))
    monkeypatch.setattr("mesh.cli.interrupt.INTERRUPT.hand_over", lambda: None)
    (file := tmp_path / "peer.toml").write_text("budget_per_day = 5")
    up(config=file)
    up()
    assert "--config=" in capsys.readouterr().err
    file.write_text('budget_per_day = 5\ntasks = "on"')
    up()
    assert "lacks the settings of sleep and wake" in capsys.readouterr().err
    assert [config.budget_per_day for config in started] == [5, 5, None]
