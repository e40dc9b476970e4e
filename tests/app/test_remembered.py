"""What a site is given once, and what it makes of that at its next start."""

import errno
import json
import os
import textwrap
from pathlib import Path

import pytest

from mesh.cli import main
from mesh.cli.frame import secret
from mesh.cli.members import cluster, tokens
from mesh.config import default_site, load
from mesh.config.remembered import FILE, recall, remember
from mesh.daemon.host import places
from mesh.errors import ConfigError, MachineNotReady
from mesh.identity.authority.authority import Authority
from mesh.identity.packing import to_text

OPTIONS = {"site": "home", "listen": "0.0.0.0:7700", "advertise": "home.test:7700", "join": ["hub.test:7700"]}
PRIVATE = 'withhold = ["gated*"]\nprefix_cache = "off"\nmodels = "models"\ntrust_texts = ["hub"]\n'


@pytest.fixture(name="enrol")
def _enrol(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)

    def enrol(site):
        (folder := load({"site": site}, {}).data_dir).mkdir(parents=True)
        Authority.create_cluster(folder, "lab", site, 1.8e9)
        remember(folder, {**OPTIONS, "site": site}, {})
        return folder

    return enrol


@pytest.fixture(name="up")
def _up(enrol, monkeypatch):
    """`up(*flags, **variables)` is `mesh up` with a peer that is ready at once. It returns the configuration."""
    started = []

    def run(config, on_ready, tell):
        config.data_dir.mkdir(parents=True, exist_ok=True)
        started.append(config)
        on_ready()

    monkeypatch.setattr("mesh.app.main.run", run)
    monkeypatch.setattr("mesh.cli.interrupt.INTERRUPT.hand_over", lambda: None)

    def up(*flags, **variables):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            assert main(["up", *flags]) == 0
        return started[-1]

    return up


def test_without_a_name_the_only_member_starts(enrol, up):
    enrol("home")
    up("--site", "trial")
    assert recall({}, {}).recalled == OPTIONS
    assert recall({"site": "other"}, {}).recalled == {}
    enrol("second")
    assert up().site == default_site()


@pytest.mark.parametrize("is_member", [True, False])
@pytest.mark.parametrize("line", ["", 'site = "home"', 'data_dir = "state"', 'listen = "127.0.0.1:1"'])
@pytest.mark.parametrize("variable", [True, False])
def test_a_restart_in_another_folder_changes_no_setting(enrol, up, tmp_path, is_member, line, variable):
    if is_member and "state" in line:
        Authority.create_cluster(tmp_path / "state", "lab", default_site(), 1.8e9)
    elif is_member:
        enrol("home")
    Path("peer.toml").write_text(PRIVATE + line)
    variables = {"MESH_PROXY": "http://kim:hunter2@proxy.test:3128", "MESH_LLAMA_LIBRARY": "lib.so"}
    variables |= {"MESH_CONFIG": "peer.toml"} if variable else {}
    first = up("--resources", "fpga=1", *(() if variable else ("--config", "peer.toml")), **variables)
    assert first.withhold == ("gated*",) and first.models == tmp_path / "models"
    os.chdir("/")
    assert up() == up() == first
    assert up("--region", "eu") == up() == first.model_copy(update={"region": "eu"})


def test_a_site_is_found_in_its_own_data_directory(up, tmp_path):
    Authority.create_cluster(tmp_path / "state", "lab", "kim", 1.8e9)
    first = up("--site", "kim", "--data-dir", "state", "--region", "eu")
    os.chdir("/")
    assert up() == up("--site", "kim") == up("--data-dir", str(tmp_path / "state")) == first
    (tmp_path / "state").rename(tmp_path / "moved")
    assert (
        up("--data-dir", str(tmp_path / "moved")) == up() == first.model_copy(update={"data_dir": tmp_path / "moved"})
    )


def test_a_command_with_a_relative_path_runs_where_it_was_given(up, tmp_path):
    up(MESH_SLEEP_COMMAND="./sleep.sh")
    os.chdir("/")
    up()
    assert Path.cwd() == tmp_path


def test_the_newest_word_counts(up):
    Path("peer.toml").write_text('region = "us"')
    assert up("--config", "peer.toml", "--region", "eu").region == up().region == "eu"
    Path("peer.toml").write_text('region = "asia"')
    assert up().region == "asia"
    assert up(MESH_REGION="eu").region == up().region == "eu"
    assert up("--config", "peer.toml").region == up().region == "asia"


def test_an_empty_value_forgets_a_setting(up):
    Path("peer.toml").write_text(PRIVATE)
    plain = up()
    up("--config", "peer.toml", "--region", "eu", "--device", "none", MESH_MDNS="false")
    assert up("--config", "", "--region", "", "--device", "", MESH_MDNS="") == up() == plain


def test_another_address_to_listen_on_drops_only_the_advertised_one(enrol, up):
    enrol("home")
    assert up("--listen", OPTIONS["listen"], "--region", "eu").advertise == OPTIONS["advertise"]
    moved = up("--listen", "127.0.0.1:1")
    assert (moved.site, moved.region, moved.advertise) == ("home", "eu", None) and up() == moved


@pytest.mark.parametrize("content", [None, "withhold = [", "withheld = []"])
def test_no_peer_starts_without_its_file_until_told_to(up, capsys, content):
    (file := Path("peer.toml")).write_text(PRIVATE)
    up("--config", "peer.toml")
    file.unlink() if content is None else file.write_text(content)
    for command in (["up"], ["up", "-d"], ["config", "check"]):
        assert main(command) == ConfigError.exit_code
        assert '`mesh up --config ""` goes on' in capsys.readouterr().err
    assert up("--config", "").withhold == ()


def test_only_a_file_lets_others_run_code_after_a_restart_and_the_start_says_so(up, capsys):
    up("--tasks", "on", "--task-data", "data", MESH_TRAINING="on")
    again = up()
    assert (again.tasks, again.task_data, again.training) == ("off", None, "off")
    Path("peer.toml").write_text('tasks = "trusted"\ntraining = "on"')
    up("--config", "peer.toml")
    assert "run code" not in capsys.readouterr().err
    assert up().tasks == "trusted"
    assert 'run code on this machine, with tasks = "trusted" and training = "on"' in capsys.readouterr().err


def test_a_remembered_login_is_neither_printed_nor_readable_by_others(up, capsys):
    up("--region", "eu", MESH_PROXY="http://kim:hunter2@proxy.test:3128")
    assert (up().data_dir / FILE).stat().st_mode & 0o077 == 0
    assert capsys.readouterr().err == "as before: --region=eu MESH_PROXY\n"


def test_a_machine_that_joins_under_another_name_keeps_its_settings(up):
    Path("peer.toml").write_text(PRIVATE)
    up("--config", "peer.toml", "--listen", "127.0.0.1:1")
    joining = recall({"site": "kim"}, {}, enrols=True).config()
    assert (joining.data_dir.name, joining.withhold, joining.listen) == ("kim", ("gated*",), "127.0.0.1:7700")


def test_the_file_of_a_waker_of_an_earlier_release_is_recalled(enrol, up, tmp_path):
    Path("peer.toml").write_text('budget_per_day = 5\nregion = "us"')
    stored = {"version": 1, **OPTIONS, "region": "eu", "config": str(tmp_path / "peer.toml")}
    (enrol("home") / FILE).write_text(json.dumps(stored))
    config = up()
    assert (config.site, config.budget_per_day, config.region) == ("home", 5, "us")


def test_commands_on_the_files_of_the_authority_recall_the_site(enrol, monkeypatch):
    monkeypatch.delenv("MESH_PEER", raising=False)
    assert enrol("home") == cluster._data_dir(None, None) == tokens._own_authority()


@pytest.mark.parametrize("content", ["", "[]", '{"version": 2}', '{"version": 1, "config": 5}'])
def test_options_that_cannot_be_read_are_not_taken_for_none(enrol, content):
    (enrol("home") / FILE).write_text(content)
    with pytest.raises(ConfigError, match=FILE):
        recall({}, {})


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


def test_a_site_that_had_learn_drafts_starts_and_leaves_its_folder_alone(enrol, up, tmp_path, caplog):
    folder = enrol("home")
    remember(folder, {**OPTIONS, "learn_drafts": True}, {})
    (left := folder / "drafts" / "tmp" / "lesson").parent.mkdir(parents=True)
    left.write_text("a user's text")
    (tmp_path / "peer.toml").write_text('learn_drafts = true\nprefix_cache = "off"')
    given = up("--config", "peer.toml", MESH_LEARN_DRAFTS="true")
    assert given == up() and given.data_dir == folder and "prefix_cache" in given.model_fields_set and left.exists()
    assert "peer.toml is ignored, because draft models no longer learn" in caplog.text
