"""Reads from bytecode which globals, imports and attributes a function mentions. Pure."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import count
from types import CodeType
from typing import Any, Final, NamedTuple

from mesh.tasks.client.own_modules import absolute, imports_by_text, nested

#: The last part of a `Chain` whose code takes all attributes, as `vars(module)` does.
EVERYTHING: Final = "__dict__"
_LISTING: Final = frozenset({"vars", "dir", "getmembers"})
#: Code with one of these names may reach a global by a string, and with one of `_LOOKING_UP` an attribute.
READING_GLOBALS: Final = frozenset({"globals", "eval", "exec"})
_LOOKING_UP: Final = READING_GLOBALS | {"getattr", "hasattr", "attrgetter", "methodcaller", EVERYTHING}
_OF_ATTRIBUTES: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "STORE_ATTR", "DELETE_ATTR"})
_OF_VARIABLES: Final = re.compile(r"(LOAD|STORE)_(GLOBAL|NAME|FAST|DEREF|CLASSDEREF|FROM_DICT)")

#: A name, and the attributes that follow it: `a.b.c` is ("a", "b", "c").
Chain = tuple[str, ...]


class Mentions(NamedTuple):
    """What a code object and those within it mention."""

    #: The chains that begin at a global, and those that begin at the absolute name of an imported module.
    of_globals: frozenset[Chain]
    of_imports: frozenset[Chain]
    #: Each module of a `from` import, with a name that it has to have.
    members: frozenset[Chain]
    #: The names of all attributes, of whatever object.
    attributes: frozenset[str]
    texts: frozenset[str]
    #: Whether it may reach an attribute or a global by a string.
    looks_up: bool
    #: Whether it may import a module that a string names.
    imports_by_text: bool


class _Step(NamedTuple):
    operation: str
    argument: Any


@lru_cache(maxsize=4096)
def mentions_of(code: CodeType, package: str) -> Mentions:
    """Find what a code object mentions. `package` is the base of its relative imports."""
    steps = [step for each in nested(code) for step in _steps(each)]
    bound = list(_imports(steps, package))
    of_globals, of_imports = set(), {chain for name, chain in bound if name == "*"}
    for at, (operation, name) in enumerate(steps):
        if operation.startswith("LOAD") and _OF_VARIABLES.match(operation):
            end = next(later for later in count(at + 1) if steps[later].operation not in _OF_ATTRIBUTES)
            rest = tuple(step.argument for step in steps[at + 1 : end])
            if not rest and isinstance(before := steps[at - 1].argument, str) and before in _LISTING:
                rest = (EVERYTHING,)
            of_imports |= {(*chain, *rest) for alias, chain in bound if alias == name}
            if "FAST" not in operation and "DEREF" not in operation:
                of_globals.add((name, *rest))
    attributes = {name for operation, name in steps if operation in _OF_ATTRIBUTES or operation == "IMPORT_FROM"}
    if any(name == "*" for name, _ in bound):
        attributes |= {chain[0] for chain in of_globals}
    return Mentions(
        frozenset(of_globals),
        frozenset(of_imports),
        frozenset(chain for _, chain in bound if len(chain) == 2),
        frozenset(attributes),
        frozenset(text for each in nested(code) for text in each.co_consts if isinstance(text, str)),
        any(not _LOOKING_UP.isdisjoint(each.co_names) for each in nested(code)),
        any(map(imports_by_text, nested(code))),
    )


def _steps(code: CodeType) -> Iterator[_Step]:
    """Yield a code object's instructions. One that loads or stores two variables becomes two."""
    for step in dis.get_instructions(code):
        if "FAST" in step.opname and isinstance(step.argval, tuple):
            yield from map(_Step, re.findall("(?:LOAD|STORE)_FAST", step.opname), step.argval, strict=True)
        elif step.opname not in ("EXTENDED_ARG", "PUSH_NULL"):
            yield _Step(step.opname, step.argval)


def _imports(steps: list[_Step], package: str) -> Iterator[tuple[str, Chain]]:
    """Yield each variable that an import binds, with its module and member. `import *` binds "*"."""
    for at, (operation, name) in enumerate(steps):
        if operation != "IMPORT_NAME":
            continue
        module, members = absolute("." * steps[at - 2].argument + name, package), steps[at - 1].argument
        stored = (step.argument for step in steps[at:] if step.operation.startswith("STORE"))
        if not members:  # `import a.b` binds a, and `import a.b as c` binds b
            is_renamed = steps[at + 1].operation == "IMPORT_FROM"
            yield next(stored), (module if is_renamed else module.partition(".")[0],)
        elif members == ("*",):
            yield "*", (module,)
        else:
            yield from ((alias, (module, member)) for member, alias in zip(members, stored, strict=False))
