"""What a collector of OpenTelemetry gets of a generation, over its own protocol."""

import json
import queue
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trio
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from mesh.daemon.http.monitoring.traces import tracer
from mesh.errors import JobFailed
from mesh.wire.v1 import mesh_pb2
from tests.support.http.scripted import ScriptedJob, write_tokenizer

TIMINGS = {
    "stages": [{"device": "ams/gpu0", "waiting_s": 0.1, "compute_s": 0.2, "network_s": 0.0}],
    "links": [{"from": "ams/gpu0", "to": "fra/cpu0", "seconds": 0.25}],
    "pauses": [{"after_s": 1.0, "seconds": 0.75}],
}
CALLER = "4bf92f3577b34da6a3ce929d0e0e4736"


@contextmanager
def collector():
    """Its address, and a queue of the spans that it gets."""
    spans = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                for scope in resource.scope_spans:
                    for span in scope.spans:
                        spans.put(span)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *args):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", spans
        finally:
            server.shutdown()
            thread.join()


async def generation(error=None):
    await trio.sleep(0.5)
    yield mesh_pb2.GenerateEvent(prompt_tokens=7)
    yield mesh_pb2.GenerateEvent(token_ids=[1, 2])
    if error is not None:
        raise error
    yield mesh_pb2.GenerateEvent(token_ids=[3], finish_reason="stop", timings_json=json.dumps(TIMINGS))


async def test_a_collector_gets_a_span_for_the_request_and_each_stage_link_and_recovery(
    monkeypatch, tmp_path, autojump_clock
):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "1")
    job, answers = ScriptedJob(write_tokenizer(tmp_path)), []
    with collector() as (address, spans):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", address)
        job.tracer = tracer("ams")
        headers = {"traceparent": f"00-{CALLER}-00f067aa0ba902b7-01", "x-request-id": "order-7"}
        async with job.http() as http:
            for model, error in (("tiny", None), ("tiny", JobFailed("no site is left")), ("other", None)):
                job.generate = lambda *_, error=error: generation(error)
                body = {"model": model, "messages": [{"role": "user", "content": "Rain?"}]}
                answers.append(await http.post("/v1/chat/completions", json=body, headers=headers))
        found = [spans.get(timeout=30) for _ in range(8)]
    assert {span.trace_id.hex() for span in found} == {CALLER}
    *parts, whole, _, failed, refused = found
    lengths = {span.name: (span.end_time_unix_nano - span.start_time_unix_nano) / 1e9 for span in parts}
    assert lengths == pytest.approx(
        {"queue": 0.5, "stage ams/gpu0": 0.3, "link ams/gpu0 to fra/cpu0": 0.25, "recovery": 0.75}
    )
    assert {span.parent_span_id for span in parts} == {whole.span_id}
    told = {each.key: each.value for each in whole.attributes}
    assert told["gen_ai.usage.input_tokens"].int_value == 7 and told["gen_ai.usage.output_tokens"].int_value == 3
    assert failed.name == "chat tiny" and failed.status.message == "no site is left"
    for span in (*parts, whole):
        told = {each.key: each.value.string_value for each in span.attributes}
        names = [told[key] for key in ("isthmus.request.id", "gen_ai.response.id", "isthmus.job", "user.name")]
        assert names == ["order-7", answers[0].json()["id"], "1111", "local@here"]
    assert {"order-7", "job-not-found"} <= {each.value.string_value for each in refused.attributes}


def test_nothing_is_traced_where_no_collector_is_named(monkeypatch):
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT", raising=False)
    assert tracer("ams") is None
