"""Traces of generations for OpenTelemetry: one span for a request, and in it one for each stage, link and recovery.

Tracing is on if OpenTelemetry is installed and `OTEL_EXPORTER_OTLP_ENDPOINT` is set. A caller that sends W3C's
`traceparent` header finds the request in its own trace. Attribute names follow OpenTelemetry's conventions for
generative models (https://opentelemetry.io/docs/specs/semconv/gen-ai/).
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

from mesh.processes.interpreter import pip_install
from mesh.wire.v1 import mesh_pb2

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


async def traced(
    events: AsyncGenerator[mesh_pb2.GenerateEvent],
    tracer: Tracer,
    *,
    operation: str,
    model: str,
    headers: Mapping[str, str],
) -> AsyncGenerator[mesh_pb2.GenerateEvent]:
    """Pass a generation's events through, and record its spans.

    `operation` is `chat` or `text_completion`; `headers` are the caller's HTTP headers.
    """
    from opentelemetry.trace import SpanKind, Status, StatusCode, set_span_in_context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    began_ns = time.time_ns()
    span = tracer.start_span(
        f"{operation} {model}",
        TraceContextTextMapPropagator().extract(headers),
        SpanKind.SERVER,
        {"gen_ai.operation.name": operation, "gen_ai.provider.name": "isthmus", "gen_ai.request.model": model},
        start_time=began_ns,
    )
    tokens = 0
    try:
        async with aclosing(events):
            async for event in events:
                tokens += len(event.token_ids)
                if event.prompt_tokens:
                    span.set_attribute("gen_ai.usage.input_tokens", event.prompt_tokens)
                if event.finish_reason:
                    span.set_attribute("gen_ai.response.finish_reasons", [event.finish_reason])
                    for name, after_s, seconds, about in _parts(json.loads(event.timings_json or "{}")):
                        start_ns = began_ns + int(after_s * _NS)
                        part = tracer.start_span(name, set_span_in_context(span), attributes=about, start_time=start_ns)
                        part.end(start_ns + int(seconds * _NS))
                yield event
    except Exception as error:
        span.set_status(Status(StatusCode.ERROR, str(error)))
        raise
    finally:
        span.set_attribute("gen_ai.usage.output_tokens", tokens)
        span.end()


def _parts(timings: Mapping[str, Any]) -> Iterator[tuple[str, float, float, dict[str, float]]]:
    """Yield the name, the start relative to the request, the duration and the attributes of each child span.

    A stage or a link works in every pass of the ring. Its span lasts as long as all of its passes together.
    """
    queued_s = timings.get("queued_s", 0.0)
    yield "queue", 0.0, queued_s, {}
    for stage in timings.get("stages", ()):
        spent = {f"isthmus.{name}": seconds for name, seconds in stage.items() if name.endswith("_s")}
        yield f"stage {stage['device']}", queued_s, sum(spent.values()), spent
    for link in timings.get("links", ()):
        yield f"link {link['from']} to {link['to']}", queued_s, link["seconds"], {}
    for pause in timings.get("pauses", ()):
        yield "recovery", pause["after_s"], pause["seconds"], {}
