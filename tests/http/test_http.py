from __future__ import annotations

import logging
import os
import random
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
import trio.testing
from h2.config import H2Configuration
from h2.connection import H2Connection
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from prometheus_client.parser import text_string_to_metric_families
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from mesh.cli import main
from mesh.daemon.accounting.record import RequestRecord
from mesh.daemon.accounting.totals import ModelTotals
from mesh.daemon.http import server
from mesh.daemon.http.app import build_app
from mesh.daemon.http.connection import HttpConnection, WriteBatcher
from mesh.daemon.http.monitoring.metrics import DeviceMemory, build_registry
from mesh.daemon.http.server import serve
from mesh.daemon.http.tls import Certificate
from mesh.daemon.network.health import Problem
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.errors import AddressInUse, ConfigError
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import tls_name
from mesh.protocol.observed import Observed, SeenRing
from mesh.protocol.survival import Survival
from mesh.wire.v1.mesh_pb2 import GenerateEvent, GenerateRequest
from tests.support.fuzzing import rounds, spoilt
from topology.workers import Worker, WorkerState

#: How long a connection may live whose client has gone, in virtual time.
GONE_S = 30.0


class Daemon:
    """An observer with fixed answers."""

    site = "berlin"

    def __init__(self, state: str = "serving") -> None:
        self._state = state
        self.tokens = 7

    def state(self) -> str:
        return self._state

    def members(self) -> Mapping[str, str]:
        return {"berlin": "alive", "oslo": "alive", "rome": "suspect"}

    def jobs(self) -> Mapping[str, str]:
        return {"job-1": "serving", "job-2": "failed"}

    def rtts_s(self) -> Mapping[str, float]:
        return {"oslo": 0.05, 'odd"\n\\name': 0.1}

    def devices(self) -> Mapping[str, DeviceMemory]:
        return {"cpu0": DeviceMemory(200, 50)}

    def tokens_total(self) -> int:
        return self.tokens

    def request_recoveries(self) -> dict[int, int]:
        return {0: 5, 3: 1}

    def recovery_step_s(self) -> dict[str, float]:
        return {"noticed": 1.5, "loaded": 0.25}

    def recoveries_total(self) -> int:
        return 2

    def observed(self):
        return {"job-1": Observed((SeenRing("job-1", "missing", "", (), follows_load=False),))}

    def workers(self):
        return [Worker("job-1", "cpu0", WorkerState.IDLE)]

    def survivals(self):
        return {"job-1": Survival("", "ams", None, 600, 0.4, "region", goal_met=False)}

    def code_errors(self):
        return {"job-1": 0.0066}

    def problems(self):
        return [Problem("hub", "hub_down", "", "")]

    def certificate_expiry_s(self):
        return 1.8e9

    def calls_refused_total(self):
        return {"identity": 2}

    def served(self):
        return {"tiny": RequestTotals(running=2)}

    def accounted(self):
        totals, timings = ModelTotals(), '{"cached": 8, "drafts": 2, "drafted": 6, "accepted": 5}'
        for _ in range(3):
            record = RequestRecord("r", 10.0, lambda job: ("tiny", totals))
            (choice,) = record.begin([GenerateRequest()])
            choice.add(GenerateEvent(prompt_tokens=10), 11.0)
            choice.add(GenerateEvent(token_ids=[1]), 13.0)
            choice.add(GenerateEvent(token_ids=[2], finish_reason="stop", timings_json=timings), 17.0)
            record.end(17.5)
        return {"tiny": totals}

    def gossip_refused_total(self):
        return {"forged": 3, "replayed": 0}


def _client(daemon: Daemon) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(build_app(daemon)), base_url="http://peer")


def _samples(text: str, *, models: bool = True) -> dict[tuple[str, str], float]:
    """By name and first label; `models`: also those of served models."""
    return {
        (sample.name, next(iter(sample.labels.values()), "")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if models or "model_name" not in sample.labels
    }


@pytest.mark.parametrize("path", ["/health", "/metrics"])
async def test_a_page_under_a_foreign_name_reads_nothing_and_monitors_do(path: str) -> None:
    foreign = ("rebound.example", "Rebound.Example.:7780", "127.0.0.1.rebound.example", "localhost.example", "[::1")
    own = ("localhost:7780", "127.0.0.1", "[::1]:7780", "10.0.0.7:7780", "isthmus:7780", "host.docker.internal:7780")
    async with _client(Daemon()) as client:
        for host in (*foreign, *own, "isthmus-ams.default.svc.cluster.local"):
            assert (await client.get(path, headers={"host": host})).status_code == (403 if host in foreign else 200)
        assert (await client.get(f"https://ams.example:7780{path}")).status_code == 200


async def test_served_models_have_the_metrics_of_vllm_on_request() -> None:
    async with _client(Daemon()) as client:
        samples = _samples((await client.get("/metrics?names=vllm")).text)
        own = _samples((await client.get("/metrics")).text)
    assert own.pop(("isthmus_requests_total", "stop")) == 3
    assert {("vllm:" + name[8:], of): value for (name, of), value in own.items() if of == "tiny"} == {
        (name, of): value for (name, of), value in samples.items() if of == "tiny"
    }
    assert samples["vllm:num_requests_running", "tiny"] == 2
    assert samples["vllm:prompt_tokens_total", "tiny"] == 30
    assert samples["vllm:request_success_total", "stop"] == 3
    assert samples["vllm:time_to_first_token_seconds_count", "tiny"] == 3
    assert samples["vllm:time_to_first_token_seconds_sum", "tiny"] == 9
    each = {
        "request_queue_time_seconds_sum": 1,
        "request_prefill_time_seconds_sum": 2,
        "request_decode_time_seconds_sum": 4,
        "prefix_cache_queries_total": 10,
        "prefix_cache_hits_total": 8,
        "spec_decode_num_drafts_total": 2,
        "spec_decode_num_draft_tokens_total": 6,
        "spec_decode_num_accepted_tokens_total": 5,
    }
    assert {name: samples[f"vllm:{name}", "tiny"] / 3 for name in each} == each


def test_the_board_and_the_alerts_ask_for_metrics_that_peers_have(capsys, monkeypatch) -> None:
    monkeypatch.setattr(Daemon, "members", lambda daemon: {"berlin": "alive", "oslo": "asleep"})
    known = {sample.name for family in build_registry(Daemon()).collect() for sample in family.samples}
    assert main(["deploy", "grafana"]) == main(["deploy", "prometheus"]) == 0
    queries = re.findall(r'expr"?: "?(.*)', capsys.readouterr().out)
    assert len(queries) > 20
    for query in queries:
        asked = set(re.findall(r"isthmus_\w+", query))
        assert asked <= known and (asked or query.startswith("up{")), query


async def test_health_tells_site_state_members_and_jobs() -> None:
    async with _client(Daemon()) as client:
        response = await client.get("/health")
    assert response.status_code == 200
    assert response.json() == {
        "site": "berlin",
        "state": "serving",
        "members": {"berlin": "alive", "oslo": "alive", "rome": "suspect"},
        "jobs": {"job-1": "serving", "job-2": "failed"},
    }


@pytest.mark.parametrize("state", ["starting", "leaving"])
async def test_a_peer_that_does_not_serve_is_not_healthy(state: str) -> None:
    async with _client(Daemon(state)) as client:
        response = await client.get("/health")
    assert (response.status_code, response.json()["state"]) == (503, state)


async def test_metrics_are_read_anew_at_each_scrape() -> None:
    daemon = Daemon()
    async with _client(daemon) as client:
        first = await client.get("/metrics")
        daemon.tokens = 9
        second = await client.get("/metrics")
    assert first.headers["content-type"].startswith("text/plain")
    assert _samples(first.text, models=False) == {
        ("isthmus_members", "alive"): 2,
        ("isthmus_members", "suspect"): 1,
        ("isthmus_members", "dead"): 0,
        ("isthmus_members", "left"): 0,
        ("isthmus_link_rtt_seconds", "oslo"): 0.05,
        ("isthmus_link_rtt_seconds", 'odd"\n\\name'): 0.1,
        ("isthmus_device_memory_bytes", "cpu0"): 200,
        ("isthmus_device_memory_free_bytes", "cpu0"): 50,
        ("isthmus_jobs", "serving"): 1,
        ("isthmus_jobs", "failed"): 1,
        ("isthmus_rings", "job-1"): 1,
        ("isthmus_standbys", "job-1"): 0,
        **{("isthmus_workers", state): state == "idle" for state in WorkerState},
        ("isthmus_tokens_total", ""): 7,
        ("isthmus_recoveries_total", ""): 2,
        ("isthmus_recovery_step_seconds_total", "noticed"): 1.5,
        ("isthmus_recovery_step_seconds_total", "loaded"): 0.25,
        ("isthmus_request_recoveries_bucket", "0.0"): 5,
        ("isthmus_request_recoveries_bucket", "1.0"): 5,
        ("isthmus_request_recoveries_bucket", "2.0"): 5,
        ("isthmus_request_recoveries_bucket", "5.0"): 6,
        ("isthmus_request_recoveries_bucket", "10.0"): 6,
        ("isthmus_request_recoveries_bucket", "+Inf"): 6,
        ("isthmus_request_recoveries_count", ""): 6,
        ("isthmus_request_recoveries_sum", ""): 3,
        ("isthmus_code_error_ratio", "job-1"): 0.0066,
        ("isthmus_site_loss_pause_seconds", "job-1"): float("inf"),
        ("isthmus_survival_goal_met", "job-1"): 0,
        ("isthmus_spare_copy_ratio", "job-1"): 0.4,
        ("isthmus_gossip_refused_total", "forged"): 3,
        ("isthmus_gossip_refused_total", "replayed"): 0,
        ("isthmus_problems", "hub_down"): 1,
        ("isthmus_certificate_expiry_timestamp_seconds", ""): 1.8e9,
        ("isthmus_calls_refused_total", "identity"): 2,
    }
    assert _samples(second.text)[("isthmus_tokens_total", "")] == 9


async def test_metrics_come_as_openmetrics_when_asked() -> None:
    async with _client(Daemon()) as client:
        response = await client.get("/metrics", headers={"accept": "application/openmetrics-text; version=1.0.0"})
    assert response.headers["content-type"].startswith("application/openmetrics-text")
    assert response.text.endswith("# EOF\n")


@pytest.mark.parametrize("accept", ["text/plain; version=x", "application/openmetrics-text; version=1.x, */*"])
async def test_metrics_come_whatever_version_is_asked_for(accept: str) -> None:
    async with _client(Daemon()) as client:
        response = await client.get("/metrics", headers={"accept": accept})
    assert _samples(response.text.removesuffix("# EOF\n"))[("isthmus_tokens_total", "")] == 7


async def test_unknown_pages_and_methods_are_refused() -> None:
    async with _client(Daemon()) as client:
        assert (await client.get("/nothing")).status_code == 404
        assert (await client.post("/health")).status_code == 405


@asynccontextmanager
async def _served(routes: list[Route] | None = None, grace_s: float = 2.0) -> AsyncIterator[tuple[str, trio.Event]]:
    shutdown = trio.Event()
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            run = partial(serve, build_app(Daemon(), routes or []), "127.0.0.1:0", shutdown=shutdown, grace_s=grace_s)
            address: str = await nursery.start(run)
            yield address, shutdown
            shutdown.set()


async def test_it_serves_on_a_free_port_and_ends_when_told() -> None:
    async with _served() as (address, _), httpx.AsyncClient() as client:
        assert (await client.get(f"http://{address}/health")).status_code == 200
        assert (await client.get(f"http://{address}/metrics")).status_code == 200
    host, _, port = address.rpartition(":")
    with socket.socket() as again:
        again.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        again.bind((host, int(port)))


async def test_a_request_under_way_is_finished_after_shutdown() -> None:
    started, go_on = trio.Event(), trio.Event()

    async def slow(request: Request) -> Response:
        started.set()
        await go_on.wait()
        return PlainTextResponse("done")

    answers: list[str] = []

    async def ask(address: str) -> None:
        async with httpx.AsyncClient() as client:
            answers.append((await client.get(f"http://{address}/slow")).text)

    async with trio.open_nursery() as nursery, _served([Route("/slow", slow)]) as (address, shutdown):
        nursery.start_soon(ask, address)
        await started.wait()
        shutdown.set()
        await trio.testing.wait_all_tasks_blocked()
        go_on.set()
    assert answers == ["done"]


async def test_a_request_that_never_ends_holds_nothing_up() -> None:
    started = trio.Event()

    async def endless(request: Request) -> Response:
        started.set()
        await trio.sleep_forever()
        raise AssertionError

    async with trio.open_nursery() as nursery:

        async def ask(address: str) -> None:
            async with httpx.AsyncClient() as client:
                with pytest.raises(httpx.HTTPError):
                    await client.get(f"http://{address}/endless")

        async with _served([Route("/endless", endless)], grace_s=0.05) as (address, _):
            nursery.start_soon(ask, address)
            await started.wait()


class Spoken:
    """A connection whose client says one thing and hangs up."""

    family = socket.AF_INET

    def __init__(self, data: bytes) -> None:
        self.socket = self
        self._said = [b"", data]

    def getpeername(self) -> tuple[str, int]:
        return "192.0.2.1", 9

    getsockname = getpeername

    def fileno(self) -> int:
        raise BlockingIOError

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._said.pop() if self._said else b""

    async def send_all(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()

    send_eof = aclose


def _http2() -> bytes:
    """A request by somebody who knows that HTTP/2 is spoken."""
    client = H2Connection(H2Configuration(header_encoding=None))
    client.initiate_connection()
    path = ((":method", "GET"), (":path", "/metrics"), (":scheme", "http"), (":authority", "x"))
    client.send_headers(1, [*path, ("accept", "text/plain; version=1.0.0")], end_stream=True)
    return client.data_to_send()


async def test_spoilt_requests_end_by_themselves_and_break_nothing(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """`ISTHMUS_FUZZ` sets how many."""
    get = b"GET /metrics?a=%20 HTTP/1.1\r\nHost: x\r\nAccept: application/openmetrics-text; version=1.0.0\r\n"
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n"
    socket_key = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    samples = [
        get + b"\r\n" + get + b"Connection: close\r\n\r\n",
        get.replace(b"GET", b"POST") + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        get + upgrade,
        get + b"Connection: Upgrade\r\nUpgrade: websocket\r\n" + socket_key,
        _http2(),
    ]
    chance, config, context = random.Random(5), server._config(0), WorkerContext(None)
    app = ASGIWrapper(server._completed(build_app(Daemon())))

    async def connection(data: bytes, outbox: WriteBatcher) -> None:
        stream = HttpConnection(Spoken(data), outbox)
        try:
            with trio.fail_after(GONE_S), stream.life:
                await TCPServer(app, config, context, ConnectionState({}), stream)
        except* trio.TooSlowError, AssertionError:
            raise
        except* Exception:
            pass  # as in `serve`, where it ends the connection

    for _ in range(-(-rounds(200) // 50)):
        async with WriteBatcher.open() as outbox, trio.open_nursery() as nursery:
            for data in samples:
                nursery.start_soon(connection, data, outbox)
            for _ in range(50):
                nursery.start_soon(connection, spoilt(chance.choice(samples), chance.choice(samples), chance), outbox)
        assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def _healthy(address: str) -> bool:
    try:
        async with httpx.AsyncClient() as client:
            return (await client.get(f"http://{address}/health")).status_code == 200
    except httpx.TransportError:
        return False


async def test_what_breaks_a_connection_ends_that_one_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    usual, breaks = server.TCPServer, iter([True, False])

    async def serving(*parts: object) -> None:
        if next(breaks):
            raise trio.BusyResourceError("another task is currently sending data on this SocketStream")
        await usual(*parts)

    monkeypatch.setattr(server, "TCPServer", serving)
    async with _served() as (address, _):
        assert not await _healthy(address)
        assert await _healthy(address)


async def _nobody(client: object, server: object) -> bool:
    """Every client is of another account."""
    return False


async def _hung_up(stream: trio.SocketStream) -> None:
    try:
        assert await stream.receive_some() == b""
    except trio.BrokenResourceError:
        pass


@pytest.mark.parametrize("half", [b"", b"GET /health HTTP/1.1\r\nHos"])
async def test_a_crowd_that_asks_nothing_is_bounded_and_ends(half: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesh.daemon.http.server._IDLE_S", 0.3)
    monkeypatch.setattr("mesh.daemon.http.server._FROM_ONE", 3)
    monkeypatch.setattr("mesh.daemon.http.server.same_account", _nobody)
    async with _served() as (address, _):
        host, _, port = address.rpartition(":")
        crowd = [await trio.open_tcp_stream(host, int(port)) for _ in range(4)]
        for stream in crowd[:3]:
            await stream.send_all(half)
        await _hung_up(crowd[3])
        for stream in crowd:
            await _hung_up(stream)
            await stream.aclose()
        async with httpx.AsyncClient() as client:
            assert (await client.get(f"http://{address}/health")).status_code == 200


@pytest.mark.parametrize("path", ["/health", "/nothing"])
async def test_a_body_that_nobody_reads_holds_no_connection(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesh.daemon.http.server._FROM_ONE", 1)
    monkeypatch.setattr("mesh.daemon.http.server.same_account", _nobody)
    async with _served() as (address, _):
        host, _, port = address.rpartition(":")
        for _ in range(3):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {2 << 20}\r\n\r\n".encode())
                with suppress(trio.BrokenResourceError):  # where it was refused before all was sent
                    await stream.send_all(bytes(2 << 20))
            while not await _healthy(address):
                await trio.sleep(0.01)


async def test_only_a_response_that_comes_before_the_body_announces_the_end_of_the_connection() -> None:
    async def echo(request: Request) -> Response:
        return Response(await request.body())

    async with _served([Route("/echo", echo, methods=["POST"])]) as (address, _):
        host, _, port = address.rpartition(":")
        for path, body in (("/echo", "{}"), ("/nothing", "")):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{body}".encode())
                assert (b"connection: close" in (await stream.receive_some()).lower()) == (not body)


async def _asking(address: str, request: str) -> trio.SocketStream:
    host, _, port = address.rpartition(":")
    stream = await trio.open_tcp_stream(host, int(port))
    await stream.send_all(request.encode())
    return stream


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_a_body_that_never_comes_holds_no_connection(version: str) -> None:
    request = f"POST /nothing HTTP/{version}\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
    async with _served() as (address, _), await _asking(address, request) as stream:
        assert b" 404 " in b"".join([data async for data in stream])


async def test_a_client_that_has_closed_its_sending_half_gets_a_whole_page() -> None:
    async def much(request: Request) -> Response:
        await trio.testing.wait_all_tasks_blocked()
        return Response(bytes(16 << 20))

    request = "GET /much HTTP/1.1\r\nHost: x\r\n\r\n"
    async with _served([Route("/much", much)]) as (address, _), await _asking(address, request) as stream:
        await stream.send_eof()
        assert b"".join([data async for data in stream]).endswith(bytes(16 << 20))


async def test_a_page_that_fails_midway_ends_its_connection_and_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"first"
        raise RuntimeError("a bug")

    async def failing(request: Request) -> Response:
        return StreamingResponse(pieces())

    request = "GET /failing HTTP/1.1\r\nHost: x\r\n\r\n"
    async with _served([Route("/failing", failing)]) as (address, _), await _asking(address, request * 2) as stream:
        assert b"".join([data async for data in stream]).endswith(b"first\r\n")
    assert "a bug" in caplog.text


@pytest.mark.parametrize("speaks", ["HTTP/1.1", "HTTP/2", "TLS"])
async def test_a_request_hears_at_once_that_its_client_has_left(speaks: str, tmp_path: Path) -> None:
    started, heard = trio.Event(), trio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await receive()
        started.set()
        if (await receive())["type"] == "http.disconnect":
            heard.set()

    folder = Authority.create_cluster(tmp_path, "demo", "ams", time.time()).folder
    certificate = Certificate(folder / "certificate.pem", folder / "key.pem") if speaks == "TLS" else None
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(partial(serve, app, "127.0.0.1:0", certificate=certificate))
            stream = await _asking(address, "")
            if certificate is not None:
                trusting = ssl.create_default_context(cafile=folder / "authority.pem")
                stream = trio.SSLStream(stream, trusting, server_hostname=tls_name("ams"))
            await stream.send_all(_http2() if speaks == "HTTP/2" else b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await started.wait()
            await (stream.aclose() if certificate else stream.send_eof())
            await heard.wait()
            await stream.aclose()
            nursery.cancel_scope.cancel()


async def test_a_client_that_takes_nothing_is_hung_up_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesh.daemon.http.connection._STALLED_S", 0.3)

    async def much(request: Request) -> Response:
        return Response(bytes(64 << 20))

    async with _served([Route("/much", much)]) as (address, _):
        host, _, port = address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"GET /much HTTP/1.1\r\nHost: x\r\n\r\n")
            received = len(await stream.receive_some(1))  # the answer has begun, however busy the machine is
            await trio.sleep(1.0)
            with suppress(trio.BrokenResourceError):
                while data := await stream.receive_some():
                    received += len(data)
            assert received < 64 << 20


async def test_under_its_own_certificate_a_site_is_known_by_its_name(tmp_path: Path) -> None:
    folder = Authority.create_cluster(tmp_path, "demo", "ams", time.time()).folder
    certificate = Certificate(folder / "certificate.pem", folder / "key.pem")
    trusting = ssl.create_default_context(cafile=folder / "authority.pem")
    async with trio.open_nursery() as nursery:
        serving = partial(serve, build_app(Daemon()), "127.0.0.1:0", certificate=certificate)
        address: str = await nursery.start(serving)
        for name, known in ((tls_name("ams"), True), (tls_name("fra"), False)):
            async with httpx.AsyncClient(verify=trusting) as client:
                asked = client.get(f"https://{address}/health", extensions={"sni_hostname": name})
                with nullcontext() if known else pytest.raises(httpx.ConnectError):
                    assert (await asked).status_code == 200
        assert not await _healthy(address)  # without TLS
        nursery.cancel_scope.cancel()


def test_a_certificate_that_is_replaced_counts_from_the_next_connection(tmp_path: Path) -> None:
    first, second = (Authority.create_cluster(tmp_path / site, "demo", site, time.time()) for site in ("ams", "fra"))
    files = first.folder / "certificate.pem", first.folder / "key.pem"
    certificate = Certificate(*files)
    context = certificate.context()
    assert certificate.context() is context
    files[0].write_text("no certificate")
    os.utime(files[0], ns=(1, 1))
    assert certificate.context() is context
    for file in files:
        file.write_bytes((second.folder / file.name).read_bytes())
        os.utime(file, ns=(2, 2))
    assert certificate.context() is not context
    with pytest.raises(ConfigError, match="not a certificate and its key"):
        Certificate(files[1], files[0])


async def test_where_the_usual_port_is_taken_another_will_do() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        async with trio.open_nursery() as nursery:
            bind = f"127.0.0.1:{taken.getsockname()[1]}"
            address = await nursery.start(partial(serve, build_app(Daemon()), bind, otherwise="127.0.0.1:0"))
            assert await _healthy(address)
            nursery.cancel_scope.cancel()


async def test_a_port_in_use_is_one_line() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(AddressInUse, match=rf"^http={bind} is in use; .*--http$"):
            await serve(build_app(Daemon()), bind)


@pytest.mark.parametrize("bind", ["127.0.0.1", "203.0.113.7:0", "no such host:1", "127.0.0.1:99999"])
async def test_an_address_that_is_not_ours_is_one_line(bind: str) -> None:
    with pytest.raises(ConfigError, match=r"^http="):
        await serve(build_app(Daemon()), bind)


async def test_cancelling_ends_it_at_once() -> None:
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            await nursery.start(serve, build_app(Daemon()), "127.0.0.1:0")
            nursery.cancel_scope.cancel()
