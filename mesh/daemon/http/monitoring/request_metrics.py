"""The metrics of the requests by model: gauges of this site's jobs, and totals of the requests that entered here.

All but `requests` are named as vLLM names them (https://docs.vllm.ai/en/latest/usage/metrics/), after a prefix:
`isthmus_`, or `vllm:` for dashboards that were made for vLLM.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from mesh.daemon.accounting.totals import BOUNDS_S, ModelTotals, Times
from mesh.daemon.owner.requests.counters import RequestTotals

_LABELS = ["model_name"]
_GAUGES: Mapping[str, tuple[str, Callable[[RequestTotals], float]]] = {
    "num_requests_running": ("Requests that are computed.", lambda served: served.running),
    "num_requests_waiting": ("Requests in the waiting queue.", lambda served: served.waiting),
    "kv_cache_usage_perc": ("Share of the KV caches in use, 1 is all.", lambda served: served.cache_share),
}
_COUNTERS: Mapping[str, tuple[str, Callable[[ModelTotals], float]]] = {
    "prompt_tokens": ("Tokens of prompts.", lambda totals: totals.prompt_tokens),
    "generation_tokens": ("Tokens generated.", lambda totals: totals.tokens),
    "prefix_cache_queries": ("Tokens of prompts that were looked for.", lambda totals: totals.looked_up_tokens),
    "prefix_cache_hits": ("Tokens of prompts that were computed before.", lambda totals: totals.cached_tokens),
    "spec_decode_num_drafts": ("Passes that verified draft tokens.", lambda totals: totals.drafts),
    "spec_decode_num_draft_tokens": ("Tokens drafted.", lambda totals: totals.drafted_tokens),
    "spec_decode_num_accepted_tokens": ("Drafted tokens that were right.", lambda totals: totals.accepted_tokens),
}
_TIMES: Mapping[str, tuple[str, Callable[[ModelTotals], Times]]] = {
    "time_to_first_token_seconds": ("From a request to its first token.", lambda totals: totals.first_token),
    "inter_token_latency_seconds": ("Between two tokens of a request.", lambda totals: totals.gap),
    "e2e_request_latency_seconds": ("From a request to its last token.", lambda totals: totals.whole),
    "request_queue_time_seconds": (
        "From a request to its admission, with any wait for the model.",
        lambda totals: totals.queue,
    ),
    "request_prefill_time_seconds": ("From admission to the first token.", lambda totals: totals.prefill),
    "request_decode_time_seconds": ("From the first token to the last.", lambda totals: totals.decode),
}


class RequestCollector(Collector):
    """A Prometheus collector of request metrics by model. Calls `served()` and `accounted()` at each scrape."""

    def __init__(
        self,
        served: Callable[[], Mapping[str, RequestTotals]],
        accounted: Callable[[], Mapping[str, ModelTotals]],
        prefix: str,
    ) -> None:
        self._served = served
        self._accounted = accounted
        self._prefix = prefix

    def collect(self) -> Iterator[Metric]:
        """Produce the current request metrics of every model for a Prometheus scrape."""
        served = self._served()
        for name, (what, read) in _GAUGES.items():
            gauge = GaugeMetricFamily(self._prefix + name, what, labels=_LABELS)
            for model, each in served.items():
                gauge.add_metric([model], read(each))
            yield gauge
        # A job's model has zeros before its first request, so that a rate includes that one.
        models = dict.fromkeys(served, ModelTotals()) | {name: each for name, each in self._accounted().items() if name}
        for name, (what, count_of) in _COUNTERS.items():
            counter = CounterMetricFamily(self._prefix + name, what, labels=_LABELS)
            for model, totals in models.items():
                counter.add_metric([model], count_of(totals))
            yield counter
        finished = CounterMetricFamily(
            f"{self._prefix}request_success", "Answers.", labels=[*_LABELS, "finished_reason"]
        )
        for model, totals in models.items():
            for reason, count in totals.finished.items():
                finished.add_metric([model, reason], count)
        yield finished
        for name, (what, times_of) in _TIMES.items():
            histogram = HistogramMetricFamily(self._prefix + name, what, labels=_LABELS)
            for model, totals in models.items():
                times = times_of(totals)
                bounds = [*map(str, BOUNDS_S), "+Inf"]
                histogram.add_metric([model], list(zip(bounds, accumulate(times.counts), strict=True)), times.sum_s)
            yield histogram


def outcome_metric(accounted: Mapping[str, ModelTotals]) -> Metric:
    """The counter of all requests that have entered at this peer and ended."""
    counter = CounterMetricFamily(
        "isthmus_requests", "Requests that have ended.", labels=[*_LABELS, "outcome", "cause"]
    )
    for model, totals in accounted.items():
        for (outcome, cause), count in totals.requests.items():
            counter.add_metric([model, str(outcome), cause], count)
    return counter
