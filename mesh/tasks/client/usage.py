"""Decides which attributes of the user's modules and classes travel with a task: those that its code uses.

The others stay at home, because any of them may be a secret.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from mesh.tasks.client.mentions import EVERYTHING, READING_GLOBALS, Chain, mentions_of
from mesh.tasks.client.own_modules import imported_by, is_own

#: A name of a secret. "token" alone is none, because of names such as `PAD_TOKEN`.
SECRET_NAME: Final = re.compile(
    r"passw|secret|credential|(api|access|auth|private|hf|github|bearer)_?(key|token)", re.IGNORECASE
)
_SECRET_VARIABLE: Final = re.compile("PASS|SECRET|CREDENTIAL|KEY$|TOKEN$")
_URL_WITH_PASSWORD: Final = re.compile(r"://[^/\s]*:[^/\s]+@")
#: A shorter value of an environment variable may be part of any text by chance.
_LEAST_SECRET_CHARACTERS: Final = 6


@dataclass
class Usage:
    """What the code that has been pickled so far uses."""

    #: By module, the attributes that code names together with it, as in `helpers.double`.
    named: dict[ModuleType, set[str]] = field(default_factory=dict)
    #: The modules that are kept in a variable or passed on. Any of the `attributes` may be one of theirs.
    passed_on: dict[ModuleType, None] = field(default_factory=dict)
    #: The names of the modules of which code takes all attributes.
    whole: set[str] = field(default_factory=set)
    attributes: set[str] = field(default_factory=set)
    #: The strings that travel. They name attributes too, if any code `looks_up` one by a string.
    texts: set[str] = field(default_factory=set)
    looks_up: bool = False

    def for_arguments(self) -> Usage:
        """Return the usage with which the arguments of this function begin."""
        return Usage({}, dict(self.passed_on), set(self.whole), set(self.attributes), set(self.texts), self.looks_up)

    def note(self, code: CodeType, package: str, namespace: Mapping[str, Any]) -> None:
        """Add what a code object uses. `namespace` has its globals."""
        found = mentions_of(code, package)
        self.attributes |= found.attributes
        self.texts |= found.texts
        self.looks_up |= found.looks_up
        for name, *rest in sorted(found.of_globals):
            self._follow(namespace.get(name), rest)
            if name in READING_GLOBALS:
                self._follow(sys.modules.get(namespace.get("__name__", "")), [])
        for name, *rest in sorted(found.of_imports):
            self._follow(sys.modules.get(name), rest)
            if rest[-1:] == [EVERYTHING]:  # also of a module that is not loaded
                self.whole.add(".".join([name, *rest[:-1]]))
        for name in imported_by(code, package) if found.imports_by_text else ():
            for each in [each for each in sys.modules if each.startswith(name[:-1])] if name.endswith("*") else [name]:
                self._follow(sys.modules.get(each), [])
        for name, member in found.members:
            self.name(sys.modules.get(name), member)

    def name(self, module: Any, attribute: str) -> None:
        """Add an attribute of a module, if that is one of the user's own."""
        if is_own_module(module):
            self.named.setdefault(module, set()).add(attribute)

    def _follow(self, value: Any, attributes: list[str]) -> None:
        for attribute in attributes:
            if not is_own_module(value):
                return
            if attribute == EVERYTHING:
                self.whole.add(value.__name__)
            self.name(value, attribute)
            value = vars(value).get(attribute)
        if is_own_module(value):
            self.passed_on[value] = None

    def may_name(self, attribute: str) -> bool:
        """Whether the code may use an attribute of this name, of whatever object."""
        if attribute in self.attributes or not self.looks_up:
            return attribute in self.attributes
        # In f"on_{event}" the constant ends with an underscore, and stands for all names that begin so.
        prefixes = (attribute[: at + 1] for at, letter in enumerate(attribute) if at and letter == "_")
        return not self.texts.isdisjoint((attribute, *prefixes))

    def of_module(self, module: ModuleType) -> list[str]:
        """List the attributes of a module that travel."""
        names, named, is_passed_on = list(vars(module)), self.named.get(module, set()), module in self.passed_on
        if module.__name__ in self.whole:
            return names
        if is_passed_on or not named.issubset(names):  # its own `__getattr__` may make them
            named = named | {"__getattr__"}
        return [name for name in names if name in named or (is_passed_on and self.may_name(name))]

    def withheld(self, kind: type) -> list[str]:
        """List the members of a class that stay at home: those with a secret that no code names.

        Other members travel even if no code names them, because an installed package may call them.
        """
        inherited = [each for each in kind.__mro__[1:] if not _is_users(each)]
        return [
            name
            for name, member in list(vars(kind).items())
            if not (name.startswith("__") or self.may_name(name) or any(name in vars(each) for each in inherited))
            and _has_secret(name, member, set())
        ]


def is_own_module(value: Any) -> bool:
    """Whether a value is one of the user's own modules."""
    return type(value) is ModuleType and is_own(value)


def _is_users(value: Any) -> bool:
    """Whether a function or class is from the user's program or modules."""
    name = getattr(value, "__module__", None)
    return name == "__main__" or is_own(sys.modules.get(name or ""))


def _has_secret(name: str, value: Any, seen: set[int]) -> bool:
    """Whether a value looks like a secret, or is code of the user that refers to one."""
    if isinstance(value, str) and _is_secret(value):
        return True
    if id(value) in seen or isinstance(value, ModuleType):
        return False
    if isinstance(value, property | staticmethod | classmethod):
        return _has_secret(name, value.fget if isinstance(value, property) else value.__func__, seen)
    if isinstance(value, FunctionType | type | dict):
        seen.add(id(value))
        if any(_has_secret(key, each, seen) for key, each in _parts(value)):
            return True
    return isinstance(value, str | bytes | dict | list | tuple) and bool(value and SECRET_NAME.search(name))


def _parts(value: FunctionType | type | dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of a dict's items, a class's members, or the globals that a function uses."""
    if isinstance(value, dict):
        yield from ((key, each) for key, each in list(value.items()) if isinstance(key, str))
    elif isinstance(value, type):
        yield from list(vars(value).items()) if _is_users(value) else ()
    elif _is_users(value):
        found = mentions_of(value.__code__, value.__globals__.get("__package__") or "")
        yield from (_end_of(chain, value.__globals__) for chain in found.of_globals)
        yield from (_end_of(chain, sys.modules) for chain in found.of_imports)


def _end_of(chain: Chain, namespace: Mapping[str, Any]) -> tuple[str, Any]:
    """Follow a chain through the user's modules, and return the name and the value at which it leaves them."""
    for name in chain:
        if not is_own_module(value := namespace.get(name)):
            break
        namespace = vars(value)
    return name, value


def _is_secret(text: str) -> bool:
    values = (os.environ[name] for name in os.environ if _SECRET_VARIABLE.search(name))
    is_of_environment = any(len(value) >= _LEAST_SECRET_CHARACTERS and value in text for value in values)
    return is_of_environment or bool(_URL_WITH_PASSWORD.search(text))
