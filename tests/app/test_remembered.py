"""What a site is given once, and what it makes of that at its next start."""

import errno
import os
import textwrap

import pytest

from mesh.cli.frame import secret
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

    def enrol(site, *, has_file=False):
        (folder := load({"site": site}, {}).data_dir).mkdir(parents=True)
        Authority.create_cluster(folder, "lab", site, 1.8e9)
        remember(folder, {**OPTIONS, "site": site, "tasks": "on"}, has_file=has_file)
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
    assert recalled({"listen": "127.0.0.1:1"}, {"MESH_JOIN": "127.0.0.1:2"}, None) == {"site": "home"}


def test_a_site_with_a_file_remembers_only_where_it_joined(enrol):
    enrol("home", has_file=True)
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


@pytest.mark.parametrize(
    ("line", "advice"), [('withhold = "Clinic*"', "move it above"), ('llama3.1 = "a/b"', "quotes")]
)
def test_what_is_no_alias_is_refused_below_the_aliases(tmp_path, line, advice):
    (tmp_path / "peer.toml").write_text(f"[aliases]\n{line}\n")
    with pytest.raises(ConfigError, match=advice):
        load({}, {}, tmp_path / "peer.toml")


def test_a_network_that_is_not_up_yet_is_no_wrong_configuration(monkeypatch):
    def no_route(host):
        raise OSError(errno.ENETUNREACH, "Network is unreachable")

    monkeypatch.setattr(places, "way_out", no_route)
    with pytest.raises(MachineNotReady) as raised:
        places.reachable("0.0.0.0")
    assert raised.value.exit_code == os.EX_TEMPFAIL
