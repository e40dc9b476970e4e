"""Loopback peers without an identity know their own account by a secret that is never sent."""

import secrets
import stat
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh.daemon.trust.account import LocalPeers, account_secret
from mesh.errors import ConfigError, IdentityError
from mesh.gossip.protocol.sealing import Forged, Malformed, Replayed
from mesh.rpc import account
from mesh.rpc.account import AccountAuthenticator, find, loopback
from mesh.rpc.credentials import of_account

SECRET, OTHER = bytes(32), bytes([1]) * 32
HERE, THERE = "127.0.0.1:7700", "127.0.0.1:7701"


class Clock:
    now_s = 1000.0

    def __call__(self):
        return self.now_s


@pytest.fixture(name="clock")
def _clock():
    return Clock()


@pytest.fixture(name="peer")
def _peer(clock):
    return LocalPeers(SECRET, "ams", (HERE,), clock=clock)


@pytest.fixture(name="folder")
def _folder(tmp_path, monkeypatch):
    """Where this test's account keeps its secret."""
    monkeypatch.delenv(account.VARIABLE, raising=False)
    monkeypatch.setattr(account, "folders", lambda: (tmp_path / "data", tmp_path / "run"))
    return tmp_path / "data"


# -- calls


def test_a_user_and_a_peer_of_the_account_are_told_apart(peer, clock):
    user = peer.authenticate(AccountAuthenticator(SECRET, clock=clock).proof(HERE))
    assert (user.kind, user.name, user.role) == ("local", "local", "administer")
    fra, osl = (peer.authenticate(LocalPeers(SECRET, site, (THERE,), clock=clock).credentials(HERE).proof())
                for site in ("fra", "osl"))  # fmt: skip
    assert (fra.kind, fra.name, osl.name) == ("peer", "fra", "osl")
    assert fra.id != osl.id


def test_an_api_key_submits_at_its_own_site_only(peer):
    user = peer.authenticate(f"Bearer {AccountAuthenticator(SECRET).api_key('ams')}")
    assert (user.kind, user.role) == ("local", "submit")
    for wrong in (AccountAuthenticator(SECRET).api_key("fra"), AccountAuthenticator(b"other").api_key("ams"), "\xe9"):
        with pytest.raises(IdentityError, match="mesh token key"):
            peer.authenticate(f"Bearer {wrong}")


def test_a_client_that_began_before_the_accounts_first_peer_is_served(folder):
    credentials = of_account(HERE)()
    assert credentials.metadata() == ()
    peer = LocalPeers(account_secret(), "ams", (HERE,))
    ((_, proof),) = credentials.metadata()
    assert peer.authenticate(proof).kind == "local"


def test_what_another_account_shows_is_refused(peer, clock):
    shown = AccountAuthenticator(OTHER, clock=clock).proof(HERE)
    for proof in (shown, "", "Account ", "Account - 1 x", "Bearer x", shown[:-1], shown + "é"):
        with pytest.raises(IdentityError, match="only the account that runs it"):
            peer.authenticate(proof)


def test_who_took_a_port_can_use_what_he_is_shown_at_no_other_peer_and_at_no_later_one(peer, clock):
    with pytest.raises(IdentityError):
        peer.authenticate(AccountAuthenticator(SECRET, clock=clock).proof(THERE))
    shown = AccountAuthenticator(SECRET, clock=clock).proof(HERE)
    peer.authenticate(shown)
    clock.now_s += 1
    with pytest.raises(IdentityError, match="too old"):
        LocalPeers(SECRET, "ams", (HERE,), clock=clock).authenticate(shown)
    clock.now_s += account.PROOF_S
    with pytest.raises(IdentityError, match="too old"):
        peer.authenticate(shown)


def test_only_addresses_of_this_machine_are_shown_a_proof():
    assert loopback("127.0.0.1:7700") == "127.0.0.1:7700"
    assert loopback("[::1]:7700") == "[::1]:7700"
    assert loopback("localhost:7700") in ("127.0.0.1:7700", "[::1]:7700")
    assert loopback("192.0.2.1:7700") is None
    assert loopback("nowhere.example.invalid:7700") is None


# -- datagrams


def test_a_datagram_of_the_account_is_opened_and_any_other_is_counted_as_what_it_is(peer, clock):
    def sent(secret=SECRET, to=HERE):
        return LocalPeers(secret, "fra", (THERE,), clock=clock).sealer.seal(b"body", address=to, site="ams", now=0.0)

    good = sent()
    assert len(good) == len(b"body") + peer.sealer.overhead_bytes
    assert peer.sealer.open(good, source=THERE, now=0.0).body == b"body"
    for bad, kind in (
        (sent(OTHER), Forged),
        (good[:-1] + b"Y", Forged),
        (sent(to=THERE), Replayed),
        (b"body", Malformed),
        (b"", Malformed),
    ):
        with pytest.raises(kind):
            peer.sealer.open(bad, source=THERE, now=0.0)
    clock.now_s += 1
    with pytest.raises(Replayed):
        LocalPeers(SECRET, "ams", (HERE,), clock=clock).sealer.open(good, source=THERE, now=0.0)


# -- the secret


def test_peers_that_start_at_once_share_one_secret(folder, monkeypatch):
    peers, secret_bytes = 8, secrets.token_bytes
    none_found = threading.Barrier(peers, timeout=60)

    def together(count):
        none_found.wait()
        return secret_bytes(count)

    monkeypatch.setattr(secrets, "token_bytes", together)
    with ThreadPoolExecutor(peers) as pool:
        made = set(pool.map(lambda _: account_secret(), range(peers)))
    assert made == {find()}
    assert [path.name for path in folder.iterdir()] == [account.FILE]
    assert stat.S_IMODE((folder / account.FILE).stat().st_mode) == 0o600
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_without_a_data_folder_the_runtime_folder_will_do(folder):
    folder.write_text("a file")
    assert account_secret() == (folder.with_name("run") / account.FILE).read_bytes()


def test_a_secret_that_others_may_know_is_refused(folder):
    assert find() is None
    account_secret()
    for mode in (0o640, 0o604, 0o620):
        (folder / account.FILE).chmod(mode)
        with pytest.raises(ConfigError, match="others may have read"):
            account_secret()
    (folder / account.FILE).chmod(0o600)
    (folder / account.FILE).write_bytes(b"short")
    with pytest.raises(ConfigError, match="32 bytes"):
        find()


def test_accounts_that_share_a_peer_name_a_file_that_their_group_reads(tmp_path, monkeypatch):
    shared = tmp_path / "secret"
    monkeypatch.setenv(account.VARIABLE, str(shared))
    secret = account_secret()
    assert shared.read_bytes() == secret
    shared.chmod(0o640)
    assert find() == secret
    shared.chmod(0o644)
    with pytest.raises(ConfigError, match="others"):
        find()
    monkeypatch.setenv(account.VARIABLE, str(tmp_path / "none" / "secret"))
    with pytest.raises(ConfigError, match=account.VARIABLE):
        account_secret()
