"""Prints tables. Every cell is plain text, because names come from other sites and must not be read as markup."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from mesh.cli.frame import printable
from mesh.cli.gaps import lost
from mesh.cli.wrapping import column_widths, terminal_width, wrapped

if TYPE_CHECKING:
    from topology.network.pair_report import PairReport
    from topology.plan import Choice, Plan, Shard, Stage
    from topology.snapshot import Device, Link, Snapshot

#: Up to this many sites, links are listed one by one.
LISTED_SITES = 12
#: The width of the output if stdout is not a terminal: enough that nothing is cut.
WIDE = 200
#: Characters between the columns of a table, and at each of its sides.
GAP, EDGE = 3, 1
#: Characters of a full bar.
BAR_WIDTH = 16


def show_status(document: Mapping[str, Any]) -> None:
    """Print the tables of `mesh status --verbose`, leaving out columns that the document lacks."""
    say(f"{document.get('site', '?')} at {document.get('address', '?')}")
    for title, key, columns in (
        ("members", "members", ("site", "address", "region", "state", "incarnation", "rtt_ms")),
        ("devices", "devices", ("name", "kind", "vendor", "memory_bytes", "free_bytes", "flops", "memory_bandwidth")),
        ("jobs", "jobs", ("job", "id", "model", "state", "owner", "epoch")),
    ):
        rows = [row for row in document.get(key) or () if isinstance(row, Mapping)]
        present = [column for column in columns if any(column in row for row in rows)]
        if present:
            table([_title(column) for column in present], [[_cell(c, row.get(c)) for c in present] for row in rows])
        else:
            say(f"no {title}")
        if preliminary := [str(row.get("name")) for row in rows if row.get("preliminary") is True]:
            say(f"preliminary speeds: {', '.join(preliminary)}; calibrated as soon as this site is idle")
    show_notices(document)


def show_notices(document: Mapping[str, Any]) -> None:
    """Print what needs attention in a peer's status: warnings about devices, a pause, revocations and problems."""
    for row in document.get("devices") or ():
        for what, found, advice in row.get("notices", ()):
            say(f"{what}: {found}" + (f"; {advice}" if advice else ""))
    if document.get("paused_for"):
        say(f"paused by `mesh lend`: {document['paused_for']}")
    elif document.get("paused"):
        say("paused: `mesh resume` lends this site's devices again")
    if revoked := (document.get("identity") or {}).get("revoked"):
        say(f"revoked: {', '.join(map(str, revoked))}")
    for gap in lost(document):
        say(f"problem: {gap.where} {gap.found}: {gap.advice}", indent=2)


def show_models(sites: Iterable[Mapping[str, Any]]) -> None:
    """Print the tables of `mesh models`: the models that each site holds, and its cache usage."""
    rows, caches = [], []
    for site in sites:
        name = str(site.get("site", "?"))
        for model in site.get("models") or ():
            runs = ", ".join(_range((int(start), int(end))) for start, end in model.get("layers") or ())
            held = "whole" if model.get("whole") else f"layers {runs}" if runs else "parts of layers"
            size = size_of(int(model.get("bytes") or 0))
            total = int(model.get("total_bytes") or 0)
            size = size if model.get("whole") or not total else f"{size} of {size_of(total)}"
            kept = "cache" if model.get("cached") else "hub cache" if model.get("hub") else "own files"
            rows.append([name, str(model.get("name", "?")), held, size, kept, str(model.get("root") or "-")[:12]])
        cache = site.get("cache") or {}
        if cache:
            caches.append([name, size_of(int(cache["used_bytes"])), size_of(int(cache["limit_bytes"]))])
    if rows:
        table(["site", "model", "holds", "size", "where", "root"], rows)
    else:
        say("no site holds a model: `mesh list` names some that can be downloaded")
    if caches:
        table(["site", "cache used", "limit"], caches)


def show_members(document: Mapping[str, Any]) -> None:
    """Print the output of `mesh members`: the cluster and a table of its members."""
    identity = document.get("identity")
    if isinstance(identity, Mapping):
        issuer = identity.get("issuer")
        at = f", authority at {issuer}" if issuer else ""
        say(f"cluster {identity.get('cluster', '?')}, gossip keys {identity.get('keyring', '?')}{at}")
    else:
        say("no cluster: these peers have no identities")
    columns = (
        "site", "address", "state", "version", "protocols", "rtt_ms", "fingerprint", "certificate_days", "clock_off_s",
        "keyring",
    )  # fmt: skip
    states = {row["site"]: {"state": row["state"]} for row in document.get("sites") or ()}
    rows = [
        {**row, **states.get(row.get("site"), {})} for row in document.get("members") or () if isinstance(row, Mapping)
    ]
    present = [column for column in columns if any(column in row for row in rows)]
    table([_title(column) for column in present], [[_cell(c, row.get(c)) for c in present] for row in rows])
    for peer in document.get("incompatible") or ():
        say(f"incompatible: {peer['reason']}")
    clocks = identity.get("clocks_off_s") if isinstance(identity, Mapping) else None
    if isinstance(clocks, Mapping) and clocks:
        say(f"not heard for their clocks: {', '.join(f'{site} ({off:+} s)' for site, off in clocks.items())}")
    if isinstance(identity, Mapping) and (trusted := identity.get("trusted")) is not None:
        say(f"trusted: {', '.join(map(str, trusted)) or 'none'}")
    revoked = identity.get("revoked") if isinstance(identity, Mapping) else None
    if revoked:
        say(f"revoked: {', '.join(map(str, revoked))}")


def show_topology(snapshot: Snapshot) -> None:
    """`mesh topology`: the sites with their devices, the links, and the matrix of round-trip times."""
    table(
        ["site", "region", "device", "memory", "free", "float32", "memory bandwidth"],
        [
            [
                site.name,
                site.region,
                device.name,
                size_of(device.memory_bytes),
                "not lent" if site.drained else size_of(device.free_bytes),
                _flops(device),
                f"{'~' if device.preliminary else ''}{device.memory_bandwidth / 1e9:.1f} GB/s",
            ]
            for site in snapshot.sites
            for device in site.devices
        ],
    )
    if len(snapshot.sites) < 2:
        say("one site: no links")
        return
    if len(snapshot.sites) <= LISTED_SITES:
        say("links (~ nobody measured it yet)")
        show_links(snapshot.links, snapshot)
    if snapshot.notes or any(link.via or not link.reachable for link in snapshot.links):
        show_paths(snapshot)
    names = [site.name for site in snapshot.sites]
    say("round-trip time in ms (via: through that site, ~ estimated, x unreachable, ? unknown)")
    rows = [[source] + [_rtt(source, target, snapshot.link(source, target)) for target in names] for source in names]
    table(["from \\ to", *names], rows, right=range(1, len(names) + 1))


def show_paths(snapshot: Snapshot) -> None:
    """Print the network path of each pair of sites. For a large mesh, print only the paths that could be improved."""
    from topology.network.pair_report import pair_reports

    reports = list(pair_reports(snapshot).values())
    shown = [report for report in reports if report.advice or len(snapshot.sites) <= LISTED_SITES]
    rows = [[" - ".join(each.sites), each.path, _ms(each.rtt_s), each.why, each.advice] for each in shown]
    if rows:
        table(["pair", "path", "rtt ms", "why", "what would make it better"], rows, right=range(2, 3))
    if len(shown) < len(reports):
        say(f"{len(reports) - len(shown)} pairs have the best path there is: --json lists them")


def _ms(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1e3:.1f}"


def show_links(links: Iterable[Link], snapshot: Snapshot) -> None:
    """Print a table of `links`, with their paths from `snapshot`."""
    from topology.network.pair_report import pair_reports

    reports = pair_reports(snapshot)
    table(
        ["from", "to", "rtt ms", "spread ms", "loss", "bandwidth", "transport", "path", "measured"],
        [_link(link, reports[min(link.source, link.target), max(link.source, link.target)]) for link in links],
        right=range(2, 6),
    )


def show_layout(plan: Plan) -> None:
    """Print a plan's stages and shards, its ring, and its predictions."""
    model = plan.model
    held = dict.fromkeys(shard.held or model.dtype for stage in plan.stages for shard in stage.shards)
    say(f"{model.name}: {model.file_layer(model.layers)} layers in {' and '.join(held)}, context {plan.context}")
    ring = plan.ring[0] if len(plan.ring) == 1 else " -> ".join((*plan.ring, plan.ring[0]))
    say(f"{plan.strategy}: {ring}")
    if groups := [f"stage {index}" for index, stage in enumerate(plan.stages) if stage.is_group]:
        say(f"one worker for a GPU group: {', '.join(groups)}")
    cuts = ["heads", "KV heads", "MLP columns", "vocabulary"] if len(plan.shards) > len(plan.stages) else []
    table(
        ["stage", "layers", "site", "device", *cuts, "weights", "memory"],
        [
            [
                str(index) if rank == 0 else "",
                _range((model.file_layer(stage.start), model.file_layer(stage.end))) if rank == 0 else "",
                shard.site,
                shard.device,
                *(_cuts(plan, stage, shard) if cuts else ()),
                shard.held or model.dtype,
                size_of(shard.memory_bytes),
            ]
            for index, stage in enumerate(plan.stages)
            for rank, shard in enumerate(stage.shards)
        ],
    )
    predicted = plan.predicted
    source = "measured" if predicted.planned_tokens_per_s else "predicted"
    say(
        f"{source}: {predicted.tokens_per_s:.1f} tokens/s, {predicted.token_ms:.1f} ms a token "
        f"({predicted.compute_ms:.1f} compute, {predicted.network_ms:.1f} network), "
        f"first token after {predicted.first_token_ms:.1f} ms"
    )


def _cuts(plan: Plan, stage: Stage, shard: Shard) -> list[str]:
    """A shard's heads, KV heads, MLP columns and vocabulary. llama.cpp's whole stages are not counted in these."""
    if len(stage.shards) == 1:
        return ["all", "all", "all", "all" if stage is plan.stages[-1] else "-"]
    heads = (0, 0) if shard.sharding(plan.model) else shard.query_heads(plan.model)
    return [_range(each) for each in (heads, shard.kv_heads, shard.columns, shard.vocabulary)]


def show_plan(plan: Plan) -> None:
    """Print the output of `mesh plan`: the layout, speculative decoding, the reasons, and the alternative plans."""
    show_layout(plan)
    predicted, drafting = plan.predicted, plan.model.drafting
    name = drafting.name if drafting else plan.model.head and (plan.model.head.name or "the model's draft head")
    if not name:
        say("drafts: what a text repeats" + (", and see below" if predicted.tokens_per_turn > 1 else ""))
    else:
        say(
            f"drafts: by {name}, {predicted.tokens_per_turn:.1f} tokens a turn, "
            f"{predicted.drafted_tokens_per_s:.1f} tokens/s expected of one stream"
        )
    for reason in plan.why:
        say(f"- {reason}", indent=2)
    chosen = [each for each in plan.pareto if each.chosen]
    if chosen and plan.alternatives:
        say("")
        if predicted.planned_tokens_per_s:
            say("as predicted when it was planned:")
        table(
            ["candidate", "layers", "ms a token", "tokens/s in all", "first token ms", "instead of the chosen one"],
            [_choice(each) for each in (*chosen, *plan.alternatives)],
            right=range(2, 5),
        )


def show_left_out(rows: Iterable[tuple[str, str, str]]) -> None:
    """Print a table of what the user's placement constraints excluded from a job's plan, if anything."""
    found = [[what, constraint, why] for what, constraint, why in rows]
    if found:
        table(["left out", "by", "because"], found)


def table(head: list[str], rows: list[list[str]], right: Iterable[int] = (), *, stderr: bool = False) -> None:
    """Print a table on stdout, or on `stderr`. Columns in `right` are right-aligned.

    Cells wrap as `mesh.cli.wrapping` allows. If the terminal is too narrow for that, each row becomes a paragraph.
    """
    count = max(map(len, (head, *rows)))
    head, *rows = ([printable(cell).expandtabs() for cell in row] + [""] * (count - len(row)) for row in (head, *rows))
    available, aligned = terminal_width(stderr=stderr), set(right)
    frame = GAP * (count - 1) + 2 * EDGE
    widths = column_widths(list(zip(head, *rows, strict=True)), (available or WIDE) - frame)
    if available is not None and sum(widths) + frame > available:
        for row in rows:
            named = (f"{title}: {cell}" if title else cell for title, cell in zip(head, row, strict=True) if cell)
            say("; ".join(named), indent=4, stderr=stderr)
        return

    def cells(row: list[str]) -> list[Text]:
        return [Text("\n".join(wrapped(cell, width))) for cell, width in zip(row, widths, strict=True)]

    result = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for index, title in enumerate(cells(head)):
        result.add_column(title, justify="right" if index in aligned else "left", no_wrap=True)
    for row in rows:
        result.add_row(*cells(row))
    _console(stderr=stderr, width=sum(max(width, 1) for width in widths) + frame).print(result)


def bars(head: list[str], rows: list[tuple[str, list[tuple[float, str]]]]) -> None:
    """Print a bar chart. Each row has a name, and for each further column a bar from 0 to 1 and its label."""
    from rich.progress_bar import ProgressBar

    result = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    result.add_column(Text(head[0]), overflow="fold")
    for name in head[1:]:
        result.add_column(Text(name), width=BAR_WIDTH)
        result.add_column(justify="right")
    for name, values in rows:
        cells = [(ProgressBar(1.0, share, finished_style="bar.complete"), Text(figure)) for share, figure in values]
        result.add_row(Text(printable(name)), *(cell for pair in cells for cell in pair))
    _console().print(result)


def say(text: str, *, indent: int = 0, stderr: bool = False) -> None:
    """Print a line on stdout, or on `stderr`. Where it is wrapped to the terminal's width, it goes on at `indent`."""
    text, width = printable(text), terminal_width(stderr=stderr)
    lines = [text] if width is None else wrapped(text, width, indent)
    _console(stderr=stderr).print(Text("\n".join(lines)), soft_wrap=True)


def size_of(count: int) -> str:
    """Format a byte count with a unit. Imports `topology` lazily, because that import is slow."""
    from topology.units import format_bytes

    return format_bytes(count)


def ago(seconds: float) -> str:
    """Format a duration in its largest unit, such as `3 h`."""
    for unit, per in (("d", 86400.0), ("h", 3600.0), ("min", 60.0)):
        if seconds >= per:
            return f"{seconds / per:.0f} {unit}"
    return f"{seconds:.0f} s"


class _Pipe(Console):
    """A rich console that lets the command handle a broken pipe, where rich would exit with code 1."""

    def on_broken_pipe(self) -> None:
        """Let the BrokenPipeError propagate to the command. rich calls this hook while it handles that error."""
        raise BrokenPipeError


def _console(*, stderr: bool = False, width: int | None = None) -> Console:
    return _Pipe(highlight=False, stderr=stderr, width=width or terminal_width(stderr=stderr) or WIDE)


def _flops(device: Device) -> str:
    about = "~" if device.preliminary else ""
    return f"{about}{device.flops['float32'] / 1e9:.1f} GFLOP/s" if "float32" in device.flops else "?"


def _rtt(source: str, target: str, link: Link | None) -> str:
    if source == target:
        return "-"
    if link is None:
        return "?"
    if link.via:
        return f"via {link.via}"
    if not link.reachable:
        return "x"
    return f"{'' if link.measured else '~'}{link.rtt_s * 1e3:.1f}"


def _link(link: Link, report: PairReport) -> list[str]:
    return [
        link.source,
        link.target,
        _ms(report.rtt_s) if link.via else _rtt(link.source, link.target, link),
        f"{link.jitter_s * 1e3:.1f}",
        f"{link.loss:.1%}",
        f"{'' if link.bandwidth_measured else '~'}{link.bandwidth / 1e6:.{1 if link.bandwidth >= 1e5 else 3}f} MB/s",
        link.transport or "-",
        report.path,
        "-" if link.age_s is None else f"{ago(link.age_s)} ago",
    ]


def _choice(choice: Choice) -> list[str]:
    counts = " + ".join(map(str, choice.counts))
    figures = (choice.token_ms, choice.tokens_per_s, choice.first_token_ms)
    return [choice.layout, counts, *(f"{each:.1f}" for each in figures), "chosen" if choice.chosen else choice.costs]


def _range(pair: tuple[int, int]) -> str:
    return f"{pair[0]}..{pair[1] - 1}" if pair[1] > pair[0] else "-"


_CELLS: dict[str, Callable[[Any], str]] = {
    "memory_bytes": size_of,
    "free_bytes": size_of,
    "protocols": lambda value: "-".join(map(str, dict.fromkeys(value))),
    "rtt_ms": lambda value: f"{value:.1f}",
    "memory_bandwidth": lambda value: f"{value / 1e9:.1f} GB/s",
    "flops": lambda value: ", ".join(f"{dtype} {speed / 1e9:.1f} GFLOP/s" for dtype, speed in sorted(value.items())),
}


def _cell(column: str, value: Any) -> str:
    if value is None:
        return "-"
    return _CELLS[column](value) if column in _CELLS else str(value)


def _title(column: str) -> str:
    return column.removesuffix("_bytes").replace("_", " ")
