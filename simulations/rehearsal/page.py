"""The reports of drills, or a sweep, as one self-contained web page with timelines and the mesh's graph.

The page has no script, and all text in it is escaped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from itertools import pairwise, zip_longest
from typing import Final

import networkx as nx

from mesh.protocol.job_states import JobState
from simulations.rehearsal import figures
from simulations.rehearsal.observations import ObservedRequest
from simulations.rehearsal.outcomes import FaultOutcome, is_passing
from simulations.rehearsal.report import BROKEN_RULES, DrillReport, advised_once, impact_lines, violation_line
from simulations.rehearsal.sweep_report import HEAD, SweepReport, SweepRow, cells
from simulations.rehearsal.words import clock_time, counted, figure, listed, serving, span, written
from topology.scenario import Metric
from topology.units import format_bytes

_STYLE: Final = """
:root { color-scheme: light dark; --good: #1a8a4a; --bad: #d63b3b; --line: #8886; --ink: #3b7dd8 }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 62rem; margin: 2rem auto; padding: 0 1rem;
       overflow-wrap: anywhere }
h1 { font-size: 1.5rem } h2 { font-size: 1.15rem; margin-top: 2rem } h3 { font-size: 1rem; margin-bottom: .3rem }
td { padding: .15rem 1rem .15rem 0; vertical-align: top } td:first-child { white-space: nowrap } ul { margin: .3rem 0 }
.good { color: var(--good) } .bad { color: var(--bad) } figcaption { opacity: .75 }
figure { margin: 0; overflow-x: auto } svg { width: 100%; min-width: 40rem; font-size: 13px }
text { fill: currentColor; paint-order: stroke; stroke: Canvas; stroke-width: 4px } line { stroke: var(--line) }
rect { fill: currentColor; shape-rendering: crispEdges } .fault { fill: var(--bad); opacity: .15 }
.dot { fill: var(--ink) } .failed { fill: var(--bad) }
.site { fill: Canvas; stroke: #888; stroke-width: 3 } .used { fill: var(--ink) } .hit { stroke: var(--bad) }
.skipped { opacity: .06 } .ring { stroke: var(--ink); stroke-width: 3 }
.wide { overflow-x: auto } .sweep { border-collapse: collapse; width: 100%; overflow-wrap: normal } a { color: inherit }
.sweep th { text-align: left; padding-right: 1rem } .sweep tr { border-bottom: 1px solid var(--line) }
.sweep td { padding-block: .35rem } .sweep td:nth-child(2) { white-space: nowrap; min-width: 7rem }
.meter { height: 4px; background: var(--ink) } summary { cursor: pointer; font-weight: 600 }
details { border-bottom: 1px solid var(--line); padding: .5rem 0 } details h2 { font-size: 1rem }
@media (max-width: 46rem) {
  .sweep, .sweep tbody { display: block; overflow-wrap: anywhere }
  .sweep tr:first-child, .sweep td:empty { display: none }
  .sweep tr { display: flex; flex-wrap: wrap }
  .sweep td:first-child { flex: 100%; white-space: normal; font-weight: 600 }
  .sweep td + td::before { content: attr(data-title); display: block; font-size: .8em; opacity: .75 }
}
"""
#: The left and the right edge of the timeline's plots, and the height of one plot.
_LEFT, _RIGHT, _PLOT = 150, 970, 90
#: The most dots in one plot, the most sites in the graph, and the most sites whose links are all labelled.
_MAX_DOTS, _MAX_SITES, _LABELLED_SITES = 2000, 16, 5
_TICKS_S: Final = (1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 86400)


def page(reports: Sequence[DrillReport]) -> str:
    """Render the reports of one or more runs as HTML."""
    runs = (f"{_heading(report)}{_run(report)}<h2>Assumed</h2>{_list(report.assumptions)}" for report in reports)
    return _document(reports[0].title, "<hr>".join(runs))


def sweep_page(sweep: SweepReport) -> str:
    """Render a sweep as HTML: its table, and then each row's drill, of which the worst one is unfolded."""
    longest_s = max(row.pause_s or 0.0 for row in sweep.rows) or 1.0
    head = "".join(f"<th>{title}" for title in HEAD)
    rows = "".join(_sweep_row(row, number, longest_s) for number, row in enumerate(sweep.rows))
    drills = "".join(
        f"<details{'' if number else ' open'}><summary>{escape(_title(row))}</summary>"
        f'<div id="row{number}">{_run(row.report)}'
        f"{_list(f'Assumed: {line}' for line in row.report.assumptions if line not in sweep.assumptions)}"
        "</div></details>"
        for number, row in enumerate(sweep.rows)
    )
    table = f'<div class="wide"><table class="sweep"><tr>{head}{rows}</table></div>'
    legend = (
        "<p>The worst loss is first: by missed expectations, then by the requests that failed or were left out. "
        "The pause is the longest of any load, and the rate is that during the loss.</p>"
    )
    body = f"{_heading(sweep)}{table}{legend}<h2>Each loss</h2>{drills}<h2>Assumed</h2>{_list(sweep.assumptions)}"
    return _document(sweep.title, body)


def _title(row: SweepRow) -> str:
    lost, *_, notes = cells(row)
    return f"Lose {lost}: {notes}" if notes else f"Lose {lost}"


def _sweep_row(row: SweepRow, number: int, longest_s: float) -> str:
    lost, pause, failed, rate, verdict, notes = map(escape, cells(row))
    meter = f'<div class="meter" style="width: {100 * (row.pause_s or 0.0) / longest_s:.0f}%"></div>'
    verdict = f'<span class="{"good" if row.passed else "bad"}">{verdict}</span>'
    contents = f'<a href="#row{number}">{lost}</a>', pause + meter, failed, rate, verdict, notes
    return "<tr>" + "".join(f'<td data-title="{title}">{each}' for title, each in zip(HEAD, contents, strict=True))


def _heading(report: DrillReport | SweepReport) -> str:
    jobs = (job for job in report.scenario.jobs if job.constraints)
    constraints = _list(f"The constraints of {job.name}: {written(job.constraints)}" for job in jobs)
    return f"<h1>{escape(report.title)}</h1><p><b>{escape(report.summary)}</b></p>{constraints}"


def _document(title: str, body: str) -> str:
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{_STYLE}</style>{body}</html>\n"
    )


def _run(report: DrillReport) -> str:
    timelines = (
        f"<h2>Timeline of {escape(job.name)}</h2>{_Timeline(report, job.name)}" for job in report.scenario.jobs
    )
    errors = _list(f"{counted(count, 'request')} failed: {error}" for error, count in report.errors.items())
    violations = f"<p>{BROKEN_RULES}:</p>{_list(map(violation_line, report.violations))}" if report.violations else ""
    return (
        f"<table>{''.join(_verdicts(report))}</table>{errors}{violations}{''.join(timelines)}"
        f"<h2>The mesh</h2>{_list(f'{job} begins on {where}' for job, where in report.placements.items())}"
        f"{_graph(report)}{'<h2>Faults</h2>' if report.faults else ''}{''.join(map(_fault, report.faults))}"
    )


def _list(lines: Iterable[str]) -> str:
    items = "".join(f"<li>{escape(line)}" for line in lines)
    return f"<ul>{items}</ul>" if items else ""


def _verdicts(report: DrillReport) -> Iterator[str]:
    for verdict, advice in advised_once(report.verdicts):
        yield _verdict(str(verdict), advice, passed=verdict.passed)
    for check, problem in report.checks.items():
        yield _verdict(check, filter(None, [problem]), passed=not problem)
    for metric in (metric for metric in Metric if metric not in report.scenario.expectations):
        yield f"<tr><td><td>{metric} = {figure(metric, report.metrics[metric])}"


def _verdict(expected: str, reasons: Iterable[str], *, passed: bool) -> str:
    word = '<b class="good">pass</b>' if passed else '<b class="bad">FAIL</b>'
    return f"<tr><td>{word}<td>{escape(expected)}{_list(reasons)}"


def _fault(fault: FaultOutcome) -> str:
    rows = "".join(f"<tr><td>+{span(event.at_s - fault.at_s)}<td>{escape(event.what)}" for event in fault.events)
    return f"<h3>{clock_time(fault.at_s)} {escape(fault.fault)}</h3>{_list(impact_lines(fault))}<table>{rows}</table>"


def _text(x: float, y: float, words: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(words)}</text>'


def _line(start: tuple[float, float], end: tuple[float, float], style: str = "") -> str:
    return f'<line class="{style}" x1="{start[0]:.1f}" y1="{start[1]:.1f}" x2="{end[0]:.1f}" y2="{end[1]:.1f}"/>'


def _figure(shapes: Iterable[str], height: int, caption: str) -> str:
    drawing = f'<svg viewBox="0 0 1000 {height}" role="img" aria-label="{escape(caption)}">{"".join(shapes)}</svg>'
    return f"<figure>{drawing}<figcaption>{escape(caption)}</figcaption></figure>"


class _Timeline:
    """The drawing of one job over time: the faults, where the job served, and each request's wait and rate."""

    def __init__(self, report: DrillReport, job: str) -> None:
        self._report = report
        self._seen = report.observations
        self._job = job

    def __str__(self) -> str:
        requests = [request for request in self._seen.requests if request.job == self._job]
        waits = [(request, request.began_s, figures.first_token_s(request, self._seen)) for request in requests]
        rates = [(request, request.tokens_s[0], rate) for request in requests if (rate := figures.rate([request]))]
        shapes = [
            *self._faults(bottom=300),
            *self._states(top=45),
            *(self._bar(times_s, 95, 205, "skipped", "quiet time, skipped") for times_s in self._seen.skipped),
            *self._plot("first token, s", waits, bottom=185),
            *self._plot("tokens/s", rates, bottom=300),
            *self._ticks(y=320),
        ]
        caption = "Faults are shaded red, and skipped quiet time grey. The bar is green where the job served. "
        caption += "A dot is a request, and red if it failed."
        return _figure(shapes, 330, caption)

    def _x(self, at_s: float) -> float:
        return _LEFT + (_RIGHT - _LEFT) * at_s / self._seen.ended_s

    def _bar(self, times_s: tuple[float, float], top: float, height: float, style: str, title: str) -> str:
        left, right = map(self._x, times_s)
        size = f'x="{left:.1f}" y="{top}" width="{max(2.0, right - left):.1f}" height="{height}"'
        return f'<rect class="{style}" {size}><title>{escape(title)}</title></rect>'

    def _faults(self, bottom: int) -> Iterator[str]:
        free_x = 0.0
        for fault, outcome in zip(self._report.scenario.faults, self._report.faults, strict=True):
            yield self._bar((outcome.at_s, outcome.until_s), 20, bottom - 20, "fault", outcome.fault)
            label = f"{fault.action} {fault.target}"
            if (x := min(self._x(fault.at_s), 1000 - 7 * len(label))) >= free_x:
                yield _text(x, 14, label, "start")
                free_x = x + 8 * len(label)

    def _states(self, top: int) -> Iterator[str]:
        yield _text(0, top + 13, "serves at", "start")
        history = figures.history(self._seen.jobs, self._job)
        records = [job for job, following in zip_longest(history, history[1:]) if not is_passing(job, following)]
        ends_s = [*(job.at_s for job in records[1:]), self._seen.ended_s]
        shown, free_x = "", 0.0
        for job, ended_s in zip(records, ends_s, strict=True):
            if not job.serves or job.plan is None:
                yield self._bar((job.at_s, ended_s), top, 16, "bad", f"{job.state}: {job.detail}".removesuffix(": "))
                continue
            yield self._bar((job.at_s, ended_s), top, 16, "good", serving(job))
            if (sites := listed(job.plan.sites)) != shown:
                x = max(self._x(job.at_s), free_x)
                yield _text(x, top - 5, sites, "start")
                shown, free_x = sites, x + 8 * len(sites) + 8

    def _plot(self, name: str, points: Sequence[tuple[ObservedRequest, float, float]], bottom: int) -> Iterator[str]:
        """Yield a plot of `points`, each of which is a request, a time and a value."""
        highest = max((value for *_, value in points), default=0.0) or 1.0
        yield _text(0, bottom - _PLOT / 2, name, "start")
        for y, label in (bottom, "0"), (bottom - _PLOT, f"{highest:.{0 if highest >= 100 else 1}f}"):
            yield _line((_LEFT, y), (_RIGHT, y)) + _text(_LEFT - 8, y + 4, label, "end")
        for request, at_s, value in points[:: 1 + len(points) // _MAX_DOTS]:
            style = "failed" if figures.has_failed(request) else "dot"
            place = f'cx="{self._x(at_s):.1f}" cy="{bottom - _PLOT * value / highest:.1f}"'
            yield f'<circle class="{style}" {place} r="3"><title>{clock_time(at_s)}: {value:.2f}</title></circle>'

    def _ticks(self, y: int) -> Iterator[str]:
        step_s = next((step_s for step_s in _TICKS_S if self._seen.ended_s <= 10 * step_s), _TICKS_S[-1])
        for at_s in range(0, math.floor(self._seen.ended_s) + 1, step_s):
            yield _text(self._x(at_s), y, clock_time(at_s))


def _graph(report: DrillReport) -> str:
    """Draw the sites and links. Of a large mesh, the sites that jobs used and faults hit come first."""
    whole = report.scenario.snapshot.graph
    plans = [job.plan for job in report.observations.jobs if job.plan and job.state == JobState.READY]
    used = {key.partition("/")[0] for plan in plans for key in plan.memory_bytes}
    hops = {frozenset(hop) for plan in plans for hop in pairwise((*plan.ring, plan.ring[0]))}
    hit = {site for fault in report.scenario.faults for site in fault.sites}
    names = sorted(whole, key=lambda name: (name not in used, name not in hit, name))[:_MAX_SITES]
    names.sort(key=lambda name: (whole.nodes[name]["site"].region, name))
    height = 200 + 30 * len(names)
    layout = nx.circular_layout(nx.empty_graph(names))
    places = {name: (500 + 260 * x, height / 2 + (height / 2 - 40) * y) for name, (x, y) in layout.items()}
    shapes, labels = [], []
    for one, other in sorted(whole.subgraph(names).edges):
        link = whole.edges[one, other]["link"]
        if one < other and link.reachable:
            is_hop = frozenset((one, other)) in hops
            shapes.append(_line(places[one], places[other], "ring" if is_hop else ""))
            if is_hop or len(names) <= _LABELLED_SITES:
                x, y = (0.6 * a + 0.4 * b for a, b in zip(places[one], places[other], strict=True))
                labels.append(_text(x, y, f"{link.rtt_s * 1e3:.3g} ms"))
    for name, (x, y) in places.items():
        site = whole.nodes[name]["site"]
        style = " ".join(["site", *["used"] * (name in used), *["hit"] * (name in hit)])
        shapes.append(f'<circle class="{style}" cx="{x:.1f}" cy="{y:.1f}" r="11"/>')
        memory = format_bytes(sum(device.memory_bytes for device in site.devices))
        beside, anchor = (x + 18, "start") if x >= 500 else (x - 18, "end")
        labels.append(_text(beside, y - 3, f"{name} ({site.region})" if site.region else name, anchor))
        labels.append(_text(beside, y + 13, f"{counted(len(site.devices), 'device')}, {memory}", anchor))
    caption = "Jobs used the filled sites and the thick links. Faults hit the sites with a red edge."
    some = f" {len(names)} of {len(whole)} sites are shown." if len(names) < len(whole) else ""
    return _figure([*shapes, *labels], height, caption + some)
