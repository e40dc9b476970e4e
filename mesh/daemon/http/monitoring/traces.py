"""Traces of requests for OpenTelemetry: one span for a request, and in it one for each stage, link and recovery.

Tracing is on if OpenTelemetry is installed and `OTEL_EXPORTER_OTLP_ENDPOINT` is set. A caller that sends W3C's
`traceparent` header finds the request in its own trace. Attribute names follow OpenTelemetry's conventions for
generative models (https://opentelemetry.io/docs/specs/semconv/gen-ai/).
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from mesh.daemon.accounting.lines import MAX_CHARACTERS
from mesh.daemon.accounting.record import RequestRecord
from mesh.processes.interpreter import pip_install

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

_log = logging.getLogger(__name__)
#: OpenTelemetry's own variables for an address to send traces to.
_ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_NS: Final = 1e9


def tracer(site: str) -> Tracer | None:
    """A tracer that exports to the OTLP endpoint in the environment, from its own thread; None if tracing is off."""
    if not any(map(os.environ.get, _ENDPOINTS)):
        return None
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError:
        packages = ("opentelemetry-sdk", "opentelemetry-exporter-otlp-proto-http")
        _log.warning("%s is set, but nothing exports traces: %s", _ENDPOINTS[0], pip_install(*packages))
        return None
    provider = TracerProvider(resource=Resource.create({"service.name": "isthmus", "service.instance.id": site}))
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    return provider.get_tracer("isthmus")


def export(record: RequestRecord, tracer: Tracer, headers: Mapping[str, str]) -> None:
    """Export the spans of a request that has just ended. `headers` are the caller's HTTP headers."""
    from opentelemetry.trace import SpanKind, Status, StatusCode, set_span_in_context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    began_ns = time.time_ns() - int((record.ended_at - record.arrived_at) * _NS)
    model, (outcome, cause) = record.model[:MAX_CHARACTERS], record.outcome
    names = {
        "isthmus.request.id": record.id,
        "gen_ai.response.id": record.completion,
        "isthmus.job": record.job,
        "user.name": record.user,
    }
    attributes: dict[str, Any] = {
        **names,
        "gen_ai.operation.name": record.operation,
        "gen_ai.provider.name": "isthmus",
        "gen_ai.request.model": model,
        "gen_ai.response.finish_reasons": [each.finish_reason for each in record.choices if each.finish_reason],
        "gen_ai.usage.input_tokens": record.prompt_tokens,
        "gen_ai.usage.output_tokens": record.tokens,
        "isthmus.outcome": str(outcome),
        "isthmus.cause": cause,
    }
    parent = TraceContextTextMapPropagator().extract(headers)
    title = f"{record.operation} {model}" if record.operation else "request"
    span = tracer.start_span(title, parent, SpanKind.SERVER, attributes, start_time=began_ns)
    if record.error is not None:
        span.set_status(Status(StatusCode.ERROR, str(record.error)))
    for name, after_s, seconds, about in _parts(record):
        start_ns = began_ns + int(after_s * _NS)
        part = tracer.start_span(name, set_span_in_context(span), attributes={**names, **about}, start_time=start_ns)
        part.end(start_ns + int(seconds * _NS))
    span.end()


def _parts(record: RequestRecord) -> Iterator[tuple[str, float, float, dict[str, float]]]:
    """Yield the name, the start relative to the request, the duration and the attributes of each child span.

    A stage or a link works in every pass of the ring. Its span lasts as long as all passes of one choice together.
    """
    queue_s = record.phases.queue_s
    if record.job:
        yield "queue", 0.0, queue_s, {}
    for choice in record.choices:
        timings = json.loads(choice.timings_json or "{}")
        for stage in timings.get("stages", ()):
            spent = {f"isthmus.{name}": seconds for name, seconds in stage.items() if name.endswith("_s")}
            yield f"stage {stage['device']}", queue_s, sum(spent.values()), spent
        for link in timings.get("links", ()):
            yield f"link {link['from']} to {link['to']}", queue_s, link["seconds"], {}
        # The ring's times count from when it got the request.
        reached_s = min(choice.first_token_at, record.ended_at) - choice.report.first_token_s - record.arrived_at
        for pause in timings.get("pauses", ()):
            yield "recovery", max(0.0, reached_s) + pause["after_s"], pause["seconds"], {}
