"""The public surface of a release as lines of text, and what a later release breaks of it.

A line is `KIND NAME<tab>MEMBER MEMBER ...`. A member is `[POSITION:]NAME[=VALUE][!]`: the position of an argument or
the number of a field, its default or type, and `!` if callers must give it.

`scripts/pin_release.py` runs this file on the code of a release, so it imports the project only by name.
"""

import dataclasses
import dis
import importlib
import inspect
import pkgutil
import re
import sys
from annotationlib import Format, get_annotations
from typing import NamedTuple
from unittest.mock import MagicMock

#: What the manual names, and the modules of the values that those return.
MODULES = (
    "mesh",
    "mesh.client.aio",
    "mesh.client.options",
    "mesh.client.training",
    "mesh.errors",
    "mesh.tasks.client.options",
    "mesh.tasks.joblib",
    "simulations.processes",
    "topology",
    "transport",
)
PACKAGES = ("mesh", "simulations", "topology", "transport")
PROTOCOLS = {"__enter__", "__aenter__", "__iter__", "__aiter__", "__next__", "__anext__", "__call__", "__len__"}
_MEMBER = re.compile(r"(?:(\d+):)?([^=!]+)(?:=(.*?))?(!?)")


class Member(NamedTuple):
    """A parameter, flag, key, label or field."""

    name: str
    position: int | None = None
    value: str | None = None
    required: bool = False

    def __str__(self):
        position = "" if self.position is None else f"{self.position}:"
        value = "" if self.value is None else f"={self.value}"
        return f"{position}{self.name}{value}{'!' * self.required}"


def dumps(surface):
    return "".join(
        f"{name}\t{' '.join(map(str, members))}".rstrip() + "\n" for name, members in sorted(surface.items())
    )


def loads(text):
    surface = {}
    for line in text.splitlines():
        name, _, members = line.partition("\t")
        found = (_MEMBER.fullmatch(member).groups() for member in members.split())
        surface[name] = [Member(n, int(at) if at else None, value, bool(must)) for at, n, value, must in found]
    return surface


def breaks(old, new):
    """One line for everything in `old` that `new` has removed or changed. Additions are none, unless required.

    What was part of something that is gone gets no line of its own.
    """
    found, gone = [], old.keys() - new.keys()
    for name, members in old.items():
        if name not in new:
            if not any(name.startswith((f"{outer}.", f"{outer} ", f"{outer}(")) for outer in gone):
                found.append(f"{name}: gone")
            continue
        before, after = ({member.name: member for member in each} for each in (members, new[name]))
        for was in members:
            now = after.get(was.name)
            if now is None:
                found.append(f"{name}: {was.name} is gone")
            elif was.position not in (None, now.position) or was.value not in (None, now.value):
                found.append(f"{name}: {was} is {now}")
        needed = (now.name for now in new[name] if now.required)
        found += [f"{name}: {key} is required" for key in needed if key not in before or not before[key].required]
    return found


def document_breaks(old, new):
    """`breaks` for the lines of `documents.py`. A null, or a list that happens to be empty, says nothing."""
    shown = {}
    for name, members in old.items():
        # Whether what holds it is gone, the line of that one says.
        if name in new or not re.search(r"\[\]|\.(?!json$)", name):
            nulls = {member.name for member in new.get(name, ()) if member.value is None}
            shown[name] = [member._replace(value=None) if member.name in nulls else member for member in members]
    return breaks(shown, new)


def exceptions(folder):
    """The differences that are known, and explained in the `exceptions.txt` of a release's folder."""
    path = folder / "exceptions.txt"
    lines = path.read_text().splitlines() if path.exists() else []
    return [line for line in lines if line and not line.startswith("#")]


def removed_name(line):
    """The name that a line of `breaks` reports as gone, without its module or class. None for any other change."""
    subject, _, what = line.partition(": ")
    if what == "gone":
        return re.split(r"[ .]", subject.removesuffix("()"))[-1]
    return what.removesuffix(" is gone") if what.endswith(" is gone") and ".default " not in what else None


def read():
    """The surface of the code that is importable, without what only a running peer shows."""
    return dict([*_python(), *commands(), *_configuration(), *_metrics(), *_grpc()])


def first_module(*names):
    """The first of these modules that the release has; None if it has none."""
    for name in names:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not name.startswith(error.name):
                raise
    return None


def first_name(module, *names):
    """The first of these names that a release's module has."""
    return next(getattr(module, name) for name in names if hasattr(module, name))


def _literal(value):
    """A default as a word. None for an object, whose text may differ from run to run."""
    if isinstance(value, tuple | list) and not value:
        return "()"
    return repr(value).replace(" ", "_") if isinstance(value, str | int | float | None) else None


def _python():
    for module in filter(None, map(first_module, MODULES)):
        names = getattr(module, "__all__", None) or [
            name
            for name, value in vars(module).items()
            if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
        ]
        yield f"python {module.__name__}", [Member(name) for name in sorted(names)]
        for name in names:
            value = getattr(module, name)
            if inspect.isclass(value):
                yield from _class(f"python {module.__name__}.{name}", value)
            elif inspect.isfunction(value):
                yield f"python {module.__name__}.{name}()", _parameters(value)


def _class(name, kind):
    ours = [base for base in kind.__mro__ if base.__module__.partition(".")[0] in PACKAGES]
    names = {
        key for base in ours for key in (*vars(base), *get_annotations(base, format=Format.STRING), *_assigned(base))
    }
    names = sorted(key for key in names if not key.startswith("_") or key in PROTOCOLS)
    members = [
        Member(key, value=_literal(getattr(kind, key)) if "code" in key and _raised(kind) else None) for key in names
    ]
    if _raised(kind):
        members += [Member(f"<{base.__name__}>") for base in kind.__mro__[1:-3]]
    yield name, members
    if inspect.isfunction(kind.__init__) and not getattr(kind, "_is_protocol", False):
        yield f"{name}()", _parameters(kind.__init__, skip=1)
    elif hasattr(kind, "_fields"):
        yield f"{name}()", _parameters(kind)
    for key in names:
        value = getattr(kind, key, None)
        if inspect.isfunction(value) or inspect.ismethod(value):
            bound = inspect.isfunction(inspect.getattr_static(kind, key))
            yield f"{name}.{key}()", _parameters(value, skip=int(bound))


def _raised(kind):
    return issubclass(kind, BaseException)


def _assigned(kind):
    """The attributes that the constructor sets."""
    constructor = vars(kind).get("__init__")
    if dataclasses.is_dataclass(kind) or not inspect.isfunction(constructor):
        return []
    return [step.argval for step in dis.get_instructions(inspect.unwrap(constructor)) if step.opname == "STORE_ATTR"]


def _parameters(function, skip=0):
    members = [Member("<async>", required=True)] if inspect.iscoroutinefunction(function) else []
    for index, parameter in enumerate(list(inspect.signature(function).parameters.values())[skip:]):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            members.append(Member("*" if parameter.kind == parameter.VAR_POSITIONAL else "**"))
            continue
        position = None if parameter.kind == parameter.KEYWORD_ONLY else index
        required = parameter.default is parameter.empty
        members.append(Member(parameter.name, position, None if required else _literal(parameter.default), required))
    return members


def commands():
    import typer.main

    def walk(name, command):
        members = []
        arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
        for index, argument in enumerate(arguments):
            members.append(
                Member(f"<{index}>", value="many" if argument.nargs < 0 else None, required=argument.required)
            )
        for option in (parameter for parameter in command.params if parameter not in arguments):
            takes = "flag" if option.is_flag else "many" if option.multiple else "one"
            members += [
                Member(flag, value=takes, required=option.required) for flag in option.opts + option.secondary_opts
            ]
            if not option.is_flag and option.default is not None and _literal(option.default):
                members.append(Member(f"{option.opts[0]}.default", value=_literal(option.default)))
        yield f"command {name}", members
        for verb, within in getattr(command, "commands", {}).items():
            yield from walk(f"{name} {verb}", within)

    found = dict(walk("mesh", typer.main.get_command(first_module("mesh.cli.app").application())))
    demo = first_module("simulations.demo")._parser()  # gets the arguments of `mesh demo` unread
    found["command mesh demo"] += [Member(flag) for flag in re.findall(r"\[(--[\w-]+)", demo.format_usage())]
    return found.items()


def _configuration():
    fields = first_module("mesh.config").PeerConfig.model_fields
    yield "configuration keys", [Member(key, value=_literal(field.default)) for key, field in fields.items()]
    yield "configuration variables", [Member(name) for name in first_module("mesh.common.environment").KNOWN]
    devices = first_module("mesh.devices.spec")
    yield "configuration device", [Member(word) for word in (*devices.KINDS, *devices.KEYS)]
    options = _parameters(first_module("mesh.training.options").TrainingOptions)
    yield "configuration training", [Member(each.name, value=each.value) for each in options]
    constraints = first_module("topology.constraints")
    for name in ("LATENCIES", "OBJECTIVES", "NEEDS", "BACKENDS", "FORMATS", "CODES"):
        yield f"constraint {name.lower()}", [Member(value) for value in getattr(constraints, name)]
    yield "constraint keys", [Member(key) for key in constraints._CHECKS]


def _metrics():
    build = first_module("mesh.daemon.http.monitoring.metrics").build_registry
    registries = [build(MagicMock()), build(MagicMock(), "vllm")]
    for family in (family for registry in registries for family in registry.collect()):
        yield f"metric {family.name}", [Member(f"<{family.type}>"), *map(Member, family._labelnames)]


def _grpc():
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto

    def message(descriptor):
        members = []
        for field in descriptor.fields:
            named = field.message_type or field.enum_type
            kind = named.name if named else FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
            members.append(Member(field.name, field.number, kind + "[]" * field.is_repeated))
        yield f"grpc {descriptor.full_name}", members
        for nested in descriptor.nested_types:
            yield from message(nested)
        yield from map(enum, descriptor.enum_types)

    def enum(descriptor):
        return f"grpc {descriptor.full_name}", [Member(value.name, value.number) for value in descriptor.values]

    def shape(method):
        sent, received = "[]" * method.client_streaming, "[]" * method.server_streaming
        return f"{method.input_type.name}{sent}>{method.output_type.name}{received}"

    for found in pkgutil.iter_modules(first_module("mesh.wire.v1").__path__):
        if found.name.endswith("_pb2"):
            file = first_module(f"mesh.wire.v1.{found.name}").DESCRIPTOR
            for descriptor in file.message_types_by_name.values():
                yield from message(descriptor)
            yield from map(enum, file.enum_types_by_name.values())
            for service in file.services_by_name.values():
                yield f"grpc {service.full_name}", [Member(each.name, value=shape(each)) for each in service.methods]


if __name__ == "__main__":
    sys.stdout.write(dumps(read()))
