"""Writes the tables of docs/reference that come from the code: `python scripts/generate_reference.py`.

A page marks each table's place with `<!-- generated: NAME -->` and `<!-- end -->`. To change a table, change its
source: a command's docstring, the `#:` comment of a key of `PeerConfig`, the docstring of `topology.constraints`, or a
metric's help. With `--check` nothing is written, and the exit code is 1 if a page is out of date.

The pages about Python come from the docstrings of the public names. The exit code is also 1 if one of those leaves out
an argument or a result.
"""

from __future__ import annotations

import argparse
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, cast, get_args, get_origin

import python_reference
import typer.main

import topology.constraints
from mesh.cli.app import application
from mesh.cli.verbs import SECTIONS
from mesh.config import PeerConfig
from mesh.daemon.http.monitoring.metrics import Observer, build_registry
from mesh.names.shapes import known_shapes
from topology.hardware.data_sheets import data_sheets
from topology.hardware.instances import instances
from topology.hardware.interconnects import ALIASES, INTERCONNECTS
from topology.hardware.processors import processors
from topology.shapes.packed import METHODS
from topology.shapes.quantisations import MIXES

REFERENCE: Final = Path(__file__).resolve().parent.parent / "docs" / "reference"
_PLACE: Final = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
#: A pointer to a module, which helps a reader of the source only.
_MODULE: Final = re.compile(r"(?:[;:,] see | \()`(?:mesh|topology)(?:\.\w+)+`\)?")
#: Options that nearly every command has, and that the page explains once.
_COMMON: Final = ("--peer", "--debug", "--help")


def commands() -> str:
    """Each command with its arguments, the first sentence of its help and its options, by section of `mesh --help`."""
    every = cast("Any", typer.main.get_command(application())).commands
    return "\n\n".join(
        f"## {title}\n\n"
        + _table(
            ["command", "what it does", "options"],
            (row for verb in verbs for row in _command(f"mesh {verb}", every[verb])),
        )
        for title, verbs in SECTIONS.items()
    )


def _command(name: str, command: Any) -> Iterator[list[str]]:
    if within := getattr(command, "commands", None):
        for verb, each in within.items():
            yield from _command(f"{name} {verb}", each)
        return
    shown = [each for each in command.params if not getattr(each, "hidden", False)]
    arguments = [_argument(each) for each in shown if each.param_type_name == "argument"]
    flags = [flag for each in shown for flag in (*each.opts, *each.secondary_opts) if flag.startswith("--")]
    summary = re.split(r"(?<=\.) (?=[A-Z`])", " ".join(command.help.partition("\n\n")[0].split()))[0]
    yield [f"`{' '.join([name, *arguments])}`", summary, " ".join(f"`{flag}`" for flag in flags if flag not in _COMMON)]


def _argument(argument: Any) -> str:
    name = str(argument.metavar or argument.name.upper())
    return name if argument.required or name.startswith("[") else f"[{name}]"


def configuration() -> str:
    """Each key with its default and its comment. Keys below one comment share a row."""
    rows = []
    for comment, lines in re.findall(r"((?:^    #: .*\n)+)((?:^    \w.*\n)+)", inspect.getsource(PeerConfig), re.M):
        keys = [key for key in re.findall(r"^    (\w+):", lines, re.M) if key in PeerConfig.model_fields]
        meaning = _MODULE.sub("", " ".join(comment.replace("#:", "").split()))
        if keys:
            rows.append([", ".join(f"`{key}`" for key in keys), "; ".join(filter(None, map(_default, keys))), meaning])
    return _table(["key", "default", "meaning"], rows)


def _default(key: str) -> str:
    """A key's default as TOML, and its other choices. Nothing if it is empty or depends on the machine."""
    field = PeerConfig.model_fields[key]
    if field.default_factory is not None or field.default in (None, "", (), {}):
        return ""
    choices = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
    others = ", ".join(f"`{choice}`" for choice in choices if choice != field.default)
    text = field.default if isinstance(field.default, str) else json.dumps(field.default).removesuffix(".0")
    return f"`{text}` (or {others})" if others else f"`{text}`"


def constraints() -> str:
    """The table in the docstring of `topology.constraints`."""
    lines = (line for line in str(topology.constraints.__doc__).splitlines() if line.startswith("|"))
    return re.sub(r'"([\w-]+)"', r"`\1`", _MODULE.sub("", "\n".join(lines)))


class _Idle:
    """An `Observer` of a peer that has nothing to report."""

    def __getattr__(self, name: str) -> Callable[[], dict[str, Any]]:
        return dict


def metrics() -> str:
    """Each metric with its labels and its help."""
    rows = []
    for family in build_registry(cast("Observer", _Idle())).collect():
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = ",".join(vars(family)["_labelnames"])
        rows.append([f"`{name}{{{labels}}}`" if labels else f"`{name}`", family.documentation])
    return _table(["metric", "meaning"], rows)


def devices() -> str:
    """Each device that a cluster file can name, with its data sheet."""
    rows = []
    for sheet in data_sheets():
        figures = [f"{figure:g}" for figure in (sheet.gb_s, sheet.vector, sheet.matrix)]
        rows.append([_names([sheet.name, *sheet.aliases]), ", ".join(map(str, sheet.gb)), *figures, sheet.link])
    return _table(["device", "GB", "GB/s", "TFLOP/s, float32", "TFLOP/s, 16 bits", "usual link"], rows)


def cpus() -> str:
    """Each CPU that stands for its generation in a cluster file."""
    rows = [[_names([cpu.name]), f"{cpu.gb_s:g}", f"{cpu.tflops:.2g}"] for cpu in processors()]
    return _table(["CPU", "GB/s", "TFLOP/s, float32"], rows)


def instance_types() -> str:
    """The clouds' instance types, by their GPUs."""
    by_gpu: dict[str, list[str]] = {}
    for instance in instances().values():
        by_gpu.setdefault(instance.gpu, []).append(f"`{instance.name}` ({instance.gpus})")
    return _table(
        ["GPU", "instance types, with their number of GPUs"], [[gpu, ", ".join(types)] for gpu, types in by_gpu.items()]
    )


def interconnects() -> str:
    """Each kind of link that a cluster file can name."""
    rows = []
    for link in INTERCONNECTS:
        aliases = [alias for alias, name in ALIASES.items() if name == link.name]
        rows.append([_names([link.name, *aliases]), f"{link.bandwidth / 1e9:.3g}", f"{link.rtt_s * 1e6:.0f}"])
    return _table(["interconnect", "GB/s", "round trip, µs"], rows)


def shapes() -> str:
    """The models and quantisations that can be planned without a download."""
    dense = [name for name, known in known_shapes().items() if not known.architecture.experts]
    mixtures = [name for name in known_shapes() if name not in dense]
    rows = [["dense", _names(dense)], ["with experts", _names(mixtures)], ["quantisations", _names(MIXES)]]
    rows.append(["quantised checkpoints", _names(METHODS)])
    return _table(["kind", "names"], rows)


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in (heads, *rows)]
    return "\n".join([lines[0], "|---" * len(heads) + "|", *lines[1:]])


TABLES: Final = {
    table.__name__: table
    for table in (commands, configuration, constraints, devices, cpus, instance_types, interconnects, shapes, metrics)
}
TABLES.update({f"python_{name}": partial(python_reference.page, name) for name in python_reference.PACKAGES})


def main() -> int:
    """Bring the pages up to date, or with `--check` name those that are not."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page is out of date")
    check = parser.parse_args().check
    stale = False
    for page in sorted(REFERENCE.glob("*.md")):
        text = page.read_text()
        current = _PLACE.sub(lambda place: f"{place[1]}\n{TABLES[place[2]]()}\n\n{place[3]}", text)
        if current != text and check:
            stale = True
            print(f"docs/reference/{page.name} is out of date: run python scripts/generate_reference.py")
        elif current != text:
            page.write_text(current)
    omissions = list(python_reference.omissions())
    for omission in omissions:
        print(omission)
    return int(stale or bool(omissions))


if __name__ == "__main__":
    sys.exit(main())
