"""Addresses with tickets, and the configuration of a proxy."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import grpc
import pytest

from mesh.config import load
from mesh.errors import ConfigError
from mesh.rpc import proxy as proxies
from mesh.rpc.diagnosis import look
from mesh.rpc.errors import unreachable
from mesh.rpc.forwarder import channel_target, forwarded
from mesh.rpc.proxy import ProxyRefusal, check_answer, connect_request, resolve_proxy, split_ticket, ticket_address
from simulations.nat.proxy import ConnectProxy


@pytest.mark.parametrize("peer", ["hub.example:7700", "[2001:db8::1]:7701"])
def test_an_address_with_a_ticket_leads_through_its_peer_and_no_other_proxy(peer):
    address = ticket_address("home~~00ff", peer)
    assert str(unreachable(address)) == f"nobody answers at home (through {peer}): is that site up and connected?"
    assert split_ticket(address) == ("home~~00ff", peer)
    assert resolve_proxy(address, "http://proxy:3128") == ("home~~00ff:7700", f"http://{peer}")
    assert resolve_proxy(peer, "http://proxy:3128") == (peer, "http://proxy:3128")


def test_the_login_of_a_proxy_is_sent_decoded_and_never_shown():
    url = "http://user:se%2Fcret@proxy:3128"
    assert b"\r\nProxy-Authorization: Basic dXNlcjpzZS9jcmV0\r\n" in connect_request("hub:7700", url)
    assert load({"proxy": url}, {}).model_dump(mode="json")["proxy"] == "http://***@proxy:3128"
    with pytest.raises(ProxyRefusal, match=r"^proxy:3128 answers CONNECT with: 407 Who$"):
        check_answer(b"HTTP/1.1 407 Who\r\n\r\n", url)


@pytest.mark.parametrize(
    "url", ["proxy:3128", "socks5://user:secret@proxy:1080", "http://user:secret@proxy:x", "http://"]
)
def test_a_proxy_that_is_no_http_url_is_refused_without_its_password(url):
    with pytest.raises(ConfigError, match=r"^proxy from MESH_PROXY: write http://HOST:PORT") as refusal:
        load({}, {"MESH_PROXY": url})
    assert "secret" not in str(refusal.value)


def test_a_site_has_no_device_only_if_it_names_no_other():
    assert not load({"device": ["None"]}, {}).has_devices
    with pytest.raises(ConfigError, match="none stands alone"):
        load({"device": ["none", "cpu"]}, {})


@pytest.fixture
def office():
    """A proxy whose login is a mail address, and its address. No pause of a login outlasts the test."""
    listener = socket.create_server(("127.0.0.1", 0))
    with closing(ConnectProxy(listener, "kim@example.org:p@ss")) as proxy:
        yield proxy, f"127.0.0.1:{listener.getsockname()[1]}"
    proxies._lockout.cache_clear()


def test_calls_take_the_proxy_whatever_no_proxy_says_and_with_an_at_in_the_login(office, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1, ")
    url = load({"proxy": f"http://kim%40example.org:p%40ss@{office[1]}"}, {}).proxy
    server = grpc.server(ThreadPoolExecutor(1))
    hub = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        with grpc.insecure_channel(*channel_target(hub, [], url)) as channel, pytest.raises(grpc.RpcError) as answer:
            channel.unary_unary("/no/method")(b"", timeout=60, wait_for_ready=True)
    finally:
        server.stop(None).wait()
    assert answer.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert set(office[0].targets) == {hub}


def test_the_forwarder_serves_only_its_own_process(office):
    address = forwarded(office[1], f"http://kim%40example.org:p%40ss@{office[1]}")
    with pytest.raises(ProxyRefusal):
        proxies.connect(f"x{address[1:]}", "", 60)
    assert not office[0].targets


def test_a_refused_login_is_not_repeated_until_a_pause_that_doubles_has_passed(office, monkeypatch):
    tried = []
    for now_s in range(0, 1000, 10):
        monkeypatch.setattr(proxies, "time", SimpleNamespace(monotonic=lambda now_s=now_s: now_s))
        detail = look(office[1], 60, f"http://kim:outdated@{office[1]}").detail
        assert "407" in detail
        tried += [] if "logins pause" in detail else [now_s]
    assert tried == [0, 300, 900]
