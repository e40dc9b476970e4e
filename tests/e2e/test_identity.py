"""A cluster as its operator meets it: made, joined by invitation, used with tokens, rotated, and a site revoked."""

import json
import os
import signal
import subprocess
import time

import pytest

from simulations.processes import free_ports
from tests.support.e2e.operated_sites import MESH, Site, command, until

pytestmark = pytest.mark.e2e


def join(folder, invitation):
    """A site named as its folder that comes with an invitation and is refused."""
    where = ("--site", folder.name, "--data-dir", folder, "--listen", "127.0.0.1:0")
    return command("up", *where, "--invite", "-", given=invitation)


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory, tiny_gguf):
    """Three sites: `ams` holds the authority, `fra` and `nyc` were invited."""
    root = tmp_path_factory.mktemp("cluster")
    sites = [Site(root, name, port) for name, port in zip(("ams", "fra", "nyc"), free_ports(3), strict=True)]
    for site in sites:
        site.models = tiny_gguf.parent
    try:
        ams = sites[0]
        create = [*MESH, "cluster", "create", "lab", "--site", "ams", "--data-dir", str(ams.data)]
        subprocess.run(create, check=True, capture_output=True, timeout=60)
        ams.up()
        until(lambda: ams.members() == {"ams": "alive"}, "ams is not up")
        for site in sites[1:]:
            site.up(invite=ams.run("invite", "--site", site.name))
        everybody = {site.name: "alive" for site in sites}
        until(lambda: all(site.members() == everybody for site in sites), [site.log.read_text() for site in sites])
        yield sites
    finally:
        for site in sites:
            site.end()


def test_each_site_says_how_another_joins_and_who_invites(cluster):
    command = "mesh join invitation"
    for site, where in zip(cluster, ("here", "at ams", "at ams"), strict=True):
        until(lambda site=site: "\nready" in site.log.read_text(), f"{site.name} is not ready")
        assert f"`{command}`, after `mesh invite > invitation` {where}\n" in site.log.read_text()


def test_private_keys_are_read_by_their_owner_alone(cluster):
    for site in cluster:
        folder = site.data / "identity"
        assert folder.stat().st_mode & 0o777 == 0o700
        assert (folder / "key.pem").stat().st_mode & 0o777 == 0o600
    assert not (cluster[1].data / "authority").exists()


def test_a_job_runs_over_members_and_a_role_bounds_what_a_token_opens(cluster, tiny_gguf):
    ams, fra, _ = cluster
    looker = ams.run("token", "create", "looker", "--role", "observe")
    worker = ams.run("token", "create", "worker", "--role", "submit")
    assert "needs 'submit'" in fra.run("submit", str(tiny_gguf), token=looker, code=16)
    assert json.loads(fra.run("status", "--json", token=looker))["site"] == "fra"
    options = ["--constraint", "stages=2", "--constraint", "context=128"]
    said = fra.run("run", str(tiny_gguf), "Hello", "--max-tokens", "6", *options, token=worker)
    assert said
    assert "needs 'administer'" in ams.run("rotate", token=worker, code=16)
    (row,) = [row for row in json.loads(fra.run("token", "list", "--json"))["tokens"] if row["name"] == "worker"]
    assert (row["role"], row["state"]) == ("submit", "active")
    assert f"authority is at ams: ask there, or with a token and --peer {ams.address}" in fra.run("rotate", code=16)
    ams.run("revoke", "--token-id", row["id"])
    assert "revoked" in [each["state"] for each in json.loads(fra.run("token", "list", "--json"))["tokens"]]
    until(lambda: "revoked" in fra.refused("status", token=worker), "the revocation did not reach fra")


def test_without_a_token_and_with_anothers_local_token_nothing_is_told(cluster):
    ams, fra, _ = cluster
    assert "error:" in fra.run("status", token=str(ams.data / "identity" / "local.token"), code=15)


def test_an_invitation_is_good_once_and_for_its_name_only(cluster, tmp_path):
    ams = cluster[0]
    token = ams.run("invite", "--site", "osl")
    wrong = join(tmp_path / "rom", token)
    assert wrong.returncode != 0 and "osl" in wrong.stderr
    used = ams.run("invite")
    osl = Site(tmp_path, "osl", free_ports(1)[0]).up(invite=used)
    try:
        until(lambda: "osl" in osl.members(), osl.log.read_text())
    finally:
        os.killpg(osl.process.pid, signal.SIGTERM)
        osl.process.wait(30)
    again = join(tmp_path / "par", used)
    assert again.returncode == 15 and "used" in again.stderr


def test_an_invitation_outlasts_a_running_peer_and_a_taken_port(cluster, tmp_path, monkeypatch):
    ams, data = cluster[0], tmp_path / "ber"
    invitation = ams.run("invite", "--site", "ber")
    for name, value in {"DATA_DIR": data, "HTTP": "off", "DEVICE": "none"}.items():
        monkeypatch.setenv(f"MESH_{name}", str(value))
    free = f"127.0.0.1:{free_ports(1)[0]}"
    try:
        assert command("up", "-d", "--site", "ber", "--listen", free).returncode == 0
        assert "`mesh down`" in command("join", "-", "--listen", free, given=invitation).stderr
        assert command("down", "ber").returncode == 0
        assert "another --listen" in command("join", "-", "--listen", ams.address, given=invitation).stderr
        assert command("join", "-", "--listen", free, given=invitation).returncode == 0
        until(lambda: ams.members().get("ber") == "alive", "ber has not joined")
    finally:
        command("down", "ber")


def test_a_rotation_reaches_all_and_nobody_is_lost_meanwhile(cluster):
    ams = cluster[0]
    before = ams.keyring()
    ams.run("rotate")
    until(lambda: all(site.keyring() == before + 1 for site in cluster), "the new gossip keys did not reach all")
    states = [state for site in cluster for name, state in site.members().items() if name in ("ams", "fra", "nyc")]
    assert set(states) <= {"alive", "suspect"}


def test_a_revoked_site_is_dead_to_the_others_and_cannot_come_back(cluster):
    ams, fra, nyc = cluster
    ams.run("revoke", "nyc")
    until(lambda: ams.members().get("nyc") == "dead" and fra.members().get("nyc") == "dead", "nyc is still heard")
    nyc.end()
    nyc.up()
    time.sleep(3)
    assert ams.members().get("nyc") == "dead"
    assert ams.members().get("fra") == "alive"


def test_a_site_that_was_revoked_joins_again_under_a_new_key_and_is_a_member_at_once(cluster):
    ams, _, nyc = cluster
    nyc.end()
    nyc.data = nyc.data.with_name("nyc-again")
    nyc.up(invite=ams.run("invite", "--site", "nyc"))
    everybody = dict.fromkeys(("ams", "fra", "nyc"), "alive")
    until(lambda: all(everybody.items() <= site.members().items() for site in cluster), nyc.log.read_text())
    assert all(json.loads(site.run("members", "--json"))["identity"]["revoked"] == [] for site in cluster)


def test_another_site_takes_the_authority_over_and_the_former_one_steps_down(cluster, tmp_path):
    ams, fra, nyc = cluster
    backup = tmp_path / "authority.backup"
    assert command("cluster", "backup", backup, "--data-dir", ams.data).returncode == 0
    ams.run("rotate")  # after the backup
    until(lambda: fra.keyring() == ams.keyring(), "the rotation did not reach fra")
    running = command("cluster", "restore", backup, "--data-dir", fra.data)
    assert running.returncode == 11 and "in use by the peer" in running.stderr
    os.killpg(fra.process.pid, signal.SIGTERM)
    fra.process.wait(30)
    restored = command("cluster", "restore", backup, "--data-dir", fra.data)
    assert restored.returncode == 0, restored.stderr
    fra.up()
    until(lambda: "authority is at fra" in ams.refused("invite", code=16), ams.log.read_text())
    assert fra.run("invite", "--site", "par")
    assert "was taken over by fra" in ams.log.read_text()
    until(lambda: nyc.run("token", "list", "--json"), "nyc does not ask fra")


def test_a_peer_without_an_identity_may_not_listen_beyond_loopback(tmp_path):
    done = command("up", "--data-dir", str(tmp_path / "x"), "--listen", "0.0.0.0:7799")
    assert done.returncode == 12


def test_a_restarted_site_finds_the_mesh_by_itself_without_seeds_and_under_its_name(cluster):
    ams, fra, _ = cluster
    known = fra.data / "known_peers"
    until(lambda: known.exists() and ams.address.encode() in known.read_bytes(), "fra has not saved whom it knows")
    fra.end()
    until(lambda: ams.members().get("fra") == "dead", "fra is not missed")
    fra.up()
    until(lambda: fra.members().get("ams") == "alive" and ams.members().get("fra") == "alive", fra.log.read_text())
