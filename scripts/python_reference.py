"""Renders the docstrings of the public Python names as Markdown, for `generate_reference.py`.

Docstrings are in Google's style. A field or a constant may have a `#:` comment instead. `omissions` lists the
arguments and results that the docstrings leave out.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from functools import cache, cached_property
from itertools import takewhile
from typing import Any, Final

import griffe

PACKAGES: Final = ("mesh", "topology", "transport", "simulations")
_WIDTH: Final = 110
_TITLES: Final = {"parameters": "Arguments", "raises": "Raises", "returns": "Returns", "yields": "Yields"}
_RESULTS: Final = ("returns", "yields")

#: The names that open a page, in the order in which a reader meets them, with the types that they take and return.
#: The rest of the package's `__all__` follows.
_LEADING: Final = {
    "mesh": {
        "Models": "submit connect Mesh Job Stream client.options.Options protocol.pooling.EmbedOptions Generation "
        "Chunk JobStatus client.job_names.Lookup",
        "Tasks": "put task map Executor tasks.client.options.Options tasks.client.executor.Future "
        "tasks.client.executor.Results",
        "Training": "train client.training.Training client.training.TrainingProgress",
    },
    "topology": {"Planning": "partition Snapshot ModelSpec Constraints Plan"},
    "transport": {
        "Channels": "open_fabric available connect_channel Acceptor Channel Message Ticket wait_any",
        "Collectives": "collectives.ranks.Group",
        "Backends": "Fabric Listener Pipe Buffer",
    },
    "simulations": {
        "Drills": "read_scenario build_scenario run_drill DrillReport",
        "Sweeps": "run_sweep SweepReport SweepRow SingleLoss",
    },
}
#: By package, the module with the types of the dictionaries that its calls return.
_DICTIONARIES: Final = {
    "mesh": "protocol.documents",
    "topology": "dictionaries",
    "simulations": "rehearsal.dictionaries",
}


def page(package: str) -> str:
    """Return the reference of one package: an index, and then each name."""
    chapters = _chapters(package)
    index = [
        _wrapped(f"- **{title}:** {', '.join(map(_link, paths))}", indent="  ") for title, paths in chapters.items()
    ]
    blocks = ["\n".join(index)]
    for title, paths in chapters.items():
        blocks.append(f"## {title}")
        for path in paths:
            blocks += [f"### `{path}`", *_entry(path)]
    return "\n\n".join(filter(None, blocks))


def omissions() -> Iterator[str]:
    """Yield a line for each public function whose docstring does not match its signature."""
    for path in (path for package in PACKAGES for paths in _chapters(package).values() for path in paths):
        value = pkgutil.resolve_name(path)
        if inspect.isfunction(value):
            yield from _omissions(path, value, documented=value)
        elif inspect.isclass(value):
            if constructor := _constructor(value):
                yield from _omissions(path, constructor, documented=value)
            for name, method in _methods(value).items():
                yield from _omissions(f"{path}.{name}", method, documented=method)


def _omissions(path: str, function: Any, documented: object) -> Iterator[str]:
    sections = {section.kind.value: section.value for section in _sections(documented)}
    signature = inspect.signature(function)
    described = {parameter.name.lstrip("*") for parameter in sections.get("parameters", ())}
    if "text" not in sections:
        yield f"{path} has no docstring"
    if differing := described ^ (signature.parameters.keys() - {"self", "cls"}):
        yield f"{path}: `Args:` and the signature differ in {', '.join(sorted(differing))}"
    if signature.return_annotation not in (None, "None") and sections.keys().isdisjoint(_RESULTS):
        yield f"{path} has no `Returns:`"


def _chapters(package: str) -> dict[str, list[str]]:
    """Return the dotted names on a package's page, by the title of their chapter."""
    chapters = {title: names.split() for title, names in _LEADING[package].items()}
    leading = {name for names in chapters.values() for name in names}
    chapters |= {"Functions": [], "Classes": [], "Constants": [], "Errors": []}
    module = importlib.import_module(package)
    for name in sorted(set(module.__all__) - leading):
        value = getattr(module, name)
        if inspect.isclass(value):
            chapters["Errors" if issubclass(value, Exception) else "Classes"].append(name)
        else:
            chapters["Functions" if inspect.isfunction(value) else "Constants"].append(name)
    if package in _DICTIONARIES:
        _, tree = _source(f"{package}.{_DICTIONARIES[package]}")
        names = [node.name for node in tree.body if isinstance(node, ast.ClassDef) and _is_public(node.name)]
        chapters["Dictionaries"] = [f"{_DICTIONARIES[package]}.{name}" for name in sorted(names)]
    return {title: [f"{package}.{name}" for name in names] for title, names in chapters.items() if names}


def _link(path: str, file: str = "") -> str:
    return f"[`{path.rpartition('.')[2]}`]({file}#{path.replace('.', '').lower()})"


def _entry(path: str) -> Iterator[str]:
    """Yield the paragraphs about one name."""
    value = pkgutil.resolve_name(path)
    module, _, name = path.rpartition(".")
    if inspect.isfunction(value):
        yield _signature(name, value)
        yield from _prose(value)
    elif not inspect.isclass(value) or value.__name__ != name:
        yield _constant(module, name)
    elif module != "topology" and f"topology.{name}" in _chapters("topology")["Planning"]:
        yield f"This is the planner's {_link(f'topology.{name}', 'python-topology.md')}."
    else:
        yield from _class(value)


def _class(kind: type) -> Iterator[str]:
    if constructor := _constructor(kind):
        yield _signature(kind.__name__, constructor).replace(") -> None", ")")
    yield from _prose(kind)
    if hasattr(kind, "exit_code"):
        yield f"Its `code` is `{kind.code}`, and its `exit_code` is {kind.exit_code}."
    if attributes := dict(_attributes(kind)):
        yield "**Keys**" if issubclass(kind, dict) else "**Attributes**"
        yield "\n".join(attributes.values())
    for name, method in _methods(kind).items():
        yield f"#### `{kind.__name__}.{name}`"
        yield _signature(name, method)
        yield from _prose(method)


def _constant(package: str, name: str) -> str:
    """Return the definition of a constant or an alias, from the module that the package imports it from."""
    module = package
    for node in ast.walk(_source(package)[1]):
        if isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names):
            module = node.module
    node = next(node for node in _source(module)[1].body if _assigned_name(node) == name)
    return f"`{name} = {ast.unparse(node.value)}`\n\n{_comment(module, node)}".strip()


def _signature(name: str, function: Any) -> str:
    """Return a function's signature as its source has it, but with the values of constants that are defaults."""
    signature = inspect.signature(function)
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name not in ("self", "cls")]
    parts = []
    previous = None
    for parameter in parameters:
        if previous == parameter.POSITIONAL_ONLY != parameter.kind:
            parts.append("/")
        if parameter.kind == parameter.KEYWORD_ONLY and previous not in (parameter.kind, parameter.VAR_POSITIONAL):
            parts.append("*")
        previous = parameter.kind
        stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
        part = f"{stars}{parameter.name}: {_type(parameter.annotation)}"
        if parameter.default is not parameter.empty:
            is_plain = isinstance(parameter.default, str | bytes | int | float | tuple | None)
            part += f" = {parameter.default!r}" if is_plain else " = ..."
        parts.append(part)
    result = _type(signature.return_annotation)
    text = f"{name}({', '.join(parts)}) -> {result}"
    if len(text) > _WIDTH:
        text = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f") -> {result}"])
    return f"```python skip=a signature\n{text}\n```"


def _type(annotation: object) -> str:
    return annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)


def _sections(documented: object) -> list[griffe.DocstringSection]:
    docstring = griffe.Docstring(inspect.getdoc(documented) or "")
    sections = griffe.parse_google(docstring, warnings=False, returns_multiple_items=False)
    return [section for section in sections if section.value]


def _prose(documented: object) -> Iterator[str]:
    """Yield the paragraphs of a docstring, except for its attributes."""
    for section in _sections(documented):
        kind = section.kind.value
        if kind == "text":
            yield section.value
        elif kind == "admonition":
            yield f"**{section.title}**"
            text = section.value.description
            yield f"```python skip=an excerpt\n{text}\n```" if section.title == "Example" else text
        elif kind in _RESULTS:
            yield _wrapped(f"**{_TITLES[kind]}:** {section.value[0].description}")
        elif kind != "attributes":
            yield f"**{_TITLES[kind]}**"
            yield "\n".join(_item(getattr(item, "name", item.annotation), item.description) for item in section.value)


def _item(head: str, description: str) -> str:
    return _wrapped(f"- `{head}`: {description}" if description else f"- `{head}`", indent="  ")


def _wrapped(text: str, indent: str = "") -> str:
    line = " ".join(text.split())
    return textwrap.fill(line, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def _lineage(kind: type) -> list[type]:
    """Return a class and its bases in this project. An error's bases have entries of their own."""
    if issubclass(kind, Exception):
        return [kind]
    bases = kind.__bases__
    if issubclass(kind, dict) and (node := _class_node(kind)):  # a TypedDict forgets its bases
        bases = [getattr(inspect.getmodule(kind), ast.unparse(base)) for base in node.bases]
    ours = [base for base in bases if base.__module__.partition(".")[0] in PACKAGES]
    return [kind, *(ancestor for base in ours for ancestor in _lineage(base))]


def _members(kind: type) -> dict[str, Any]:
    names = [name for base in _lineage(kind) for name in vars(base) if _is_public(name)]
    return {name: getattr(kind, name) for name in names}


def _methods(kind: type) -> dict[str, Any]:
    members = _members(kind).items()
    return {name: member for name, member in members if inspect.isfunction(member) or inspect.ismethod(member)}


def _constructor(kind: type) -> Any:
    """Return the class's `__init__` if its source has one. A dataclass is described by its fields instead."""
    nodes = [node for base in _lineage(kind) for node in getattr(_class_node(base), "body", ())]
    return kind.__init__ if any(getattr(node, "name", "") == "__init__" for node in nodes) else None


def _attributes(kind: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the list item of each field, of each attribute with a comment, and of each property."""
    for base in _lineage(kind):
        class_node = _class_node(base)
        if class_node is None:  # a TypedDict that was made by a call
            for name, annotation in base.__annotations__.items():
                yield name, _item(f"{name}: {_type(annotation)}", "")
            continue
        sections = [section for section in _sections(base) if section.kind.value == "attributes"]
        described = {item.name: item.description for section in sections for item in section.value}
        for node in ast.walk(class_node):
            target = _assigned_name(node)
            name = target.removeprefix("self.")
            if not _is_public(name):
                continue
            description = described.get(name) or _comment(base.__module__, node)
            if isinstance(node, ast.AnnAssign) and node in class_node.body:
                field = re.sub(r" = field\((?!.*default).*", "", ast.unparse(node))
                yield name, _item(re.sub(r" = field\(.*", " = ...", field), description)
            elif description and target != name:
                yield name, _item(name, description)
    for name, member in _members(kind).items():
        if isinstance(member, property | cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            yield name, _item(f"{name}: {_type(getter.__annotations__['return'])}", member.__doc__ or "")


def _is_public(name: str) -> bool:
    return name.isidentifier() and not name.startswith("_")


def _assigned_name(node: ast.AST) -> str:
    if isinstance(node, ast.Assign):
        return ast.unparse(node.targets[0])
    return ast.unparse(node.target) if isinstance(node, ast.AnnAssign) else ""


def _comment(module: str, node: ast.stmt) -> str:
    """Return the `#:` comment above a statement."""
    above = (line.strip() for line in reversed(_source(module)[0][: node.lineno - 1]))
    comment = list(takewhile(lambda line: line.startswith("#:"), above))
    return " ".join(line.removeprefix("#:").strip() for line in reversed(comment))


def _class_node(kind: type) -> ast.ClassDef | None:
    nodes = _source(kind.__module__)[1].body
    return next((node for node in nodes if isinstance(node, ast.ClassDef) and node.name == kind.__name__), None)


@cache
def _source(module: str) -> tuple[list[str], ast.Module]:
    text = inspect.getsource(importlib.import_module(module))
    return text.splitlines(), ast.parse(text)
