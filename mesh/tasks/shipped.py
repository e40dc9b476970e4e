"""Loads what a client pickled for a task (`mesh.tasks.client.pickling`), and lets the task import its modules."""

from __future__ import annotations

import io
import linecache
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_file_location
from types import FunctionType, ModuleType
from typing import IO, Any

from mesh.tasks.values import SHIPPED, ValueUnpickler


class ShippedProgram:
    """The user's own modules and classes that were sent with one task. Also the import finder and loader for them."""

    def __init__(self) -> None:
        self._modules: dict[str, ModuleType] = {}
        self._sources: dict[str, dict[str, Any]] = {}
        #: Each class, with the callback that restores its attributes.
        self._classes: dict[type, Callable[[], object]] = {}
        #: The modules that came with data. They may be older than those of the function and the arguments.
        self._older: list[ModuleType] = []
        #: The classes that came only with data, and have the globals of their time.
        self._older_classes: list[type] = []
        #: Whether a loaded function is memoised, as by `functools.cache`.
        self.has_cache = False

    def load(self, payload: bytes, load_input: Callable[[Any], Any] | None = None) -> Any:
        """Unpickle a function or its arguments. `load_input` resolves the index of a task's input to its value."""
        file = io.BytesIO(payload)
        unpickler = _ModuleUnpickler(file, _never, self._module, load_input)
        value = unpickler.load()
        while file.tell() < len(payload):
            self.has_cache |= isinstance(unpickler.load(), str)
        self._classes.update(unpickler.defined)
        return value

    def load_data(self, file: IO[bytes]) -> Any:
        """Unpickle data from `mesh.put` or another task's result, without changing any loaded class or module."""
        unpickler = _ModuleUnpickler(file, self._classes.__contains__, self._older_module, None)
        value = unpickler.load()
        while file.read(1):
            file.seek(-1, io.SEEK_CUR)
            unpickler.load()
        self._older_classes += [kind for kind, _ in unpickler.defined]
        return value

    def restore_classes(self) -> None:
        """Restore the attributes of the shipped classes. Tasks share each class, so another may have
        overwritten them.
        """
        for restore in self._classes.values():
            restore()

    def _module(self, name: str, first: dict[str, Any]) -> ModuleType:
        if name in self._modules and SHIPPED in first:
            return self._modules[name]
        if isinstance(first.get(SHIPPED), str):  # the arguments come last, and with what the function uses too
            self._sources.pop(name, None)
        module = self._new_module(name, first)
        if first.get(SHIPPED, "") is None:
            self._modules[name] = module
        return module

    def _older_module(self, name: str, first: dict[str, Any]) -> ModuleType:
        module = self._new_module(name, first)
        if first.get(SHIPPED, "") is None:
            self._older.append(module)
        return module

    def _new_module(self, name: str, first: dict[str, Any]) -> ModuleType:
        module = ModuleType(name)
        if SHIPPED in first:
            first = {**first, **_located(name, first.get("__file__"), "__path__" in first)}
        if isinstance(first.get(SHIPPED), str):
            self._sources.setdefault(name, first)
        vars(module).update(first, __builtins__=__builtins__)
        return module

    def _renew_globals(self, kind: type) -> None:
        """Give the methods of a class that came with data the values that the task has of their globals."""
        for member in vars(kind).values():
            found = member.__globals__ if isinstance(member, FunctionType) else {}
            if (module := self._modules.get(found.get("__name__", ""))) is not None:
                found.update({name: value for name, value in vars(module).items() if name in found})

    def call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Call a function with the shipped modules importable. They are removed from `sys.modules` afterwards."""
        while self._older:
            older = self._older.pop()
            module = self._modules.setdefault(older.__name__, older)
            vars(module).update(vars(older) | vars(module))
        while self._older_classes:
            self._renew_globals(self._older_classes.pop())
        if not self._modules and not self._sources:
            return function(*args, **kwargs)
        for kind in self._classes:  # pickle and typing look a class up in its module
            if kind.__module__ in self._modules and kind.__name__ == kind.__qualname__:
                vars(self._modules[kind.__module__]).setdefault(kind.__name__, kind)
        names = [*self._modules, *self._sources]
        hidden = {name: sys.modules.pop(name) for name in names if name in sys.modules}
        sys.modules.update(self._modules)
        sys.meta_path.insert(0, self)
        try:
            return function(*args, **kwargs)
        finally:
            sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self]
            for name in names:
                if name in sys.modules:
                    self._modules[name] = sys.modules.pop(name)
            sys.modules.update(hidden)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Import hook: return the spec of a module that the client sent as source, or None for any other name."""
        if name not in self._sources:
            return None
        first = self._sources[name]
        spec = ModuleSpec(name, self, origin=first["__file__"])  # type: ignore[arg-type]
        spec.submodule_search_locations, spec.has_location = first.get("__path__"), bool(spec.origin)
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Import hook: return None, so that Python creates a default module object."""

    def exec_module(self, module: ModuleType) -> None:
        """Import hook: execute the source that the client sent for this module, and register it for tracebacks."""
        first = self._sources[module.__name__]
        source, file = first[SHIPPED], first["__file__"] or module.__name__
        linecache.cache[file] = (len(source), None, source.splitlines(keepends=True), file)
        module.__loader__, module.__spec__ = None, first["__spec__"]  # a result may take the module along
        exec(compile(source, file, "exec", dont_inherit=True), vars(module))


@cache
def _located(name: str, file: str | None, is_package: bool) -> dict[str, Any]:
    """Return the `__spec__` and file attributes for a shipped module.

    If the site has an installed package of the same name, they point there, so that its data files are found.
    """
    spec, folders = None, None
    for part in name.split("."):
        if (spec := PathFinder.find_spec(part, folders)) is None or not spec.has_location:
            return {"__spec__": ModuleSpec(name, None, origin=file, is_package=is_package)}
        folders = spec.submodule_search_locations or []
    assert spec is not None and spec.origin is not None
    found = {"__spec__": spec_from_file_location(name, spec.origin), "__file__": spec.origin}
    return {**found, "__path__": folders} if is_package else found


def _never(kind: type) -> bool:
    return False


class _ModuleUnpickler(ValueUnpickler):
    def __init__(
        self,
        file: IO[bytes],
        is_current: Callable[[type], bool],
        make_module: Callable[[str, dict[str, Any]], ModuleType],
        load_input: Callable[[Any], Any] | None,
    ) -> None:
        super().__init__(file, is_current)
        self._make_module = make_module
        self._load_input = load_input

    def find_class(self, module: str, name: str) -> Any:
        """Resolve a pickled global, replacing cloudpickle's module factory by one that tracks the user's modules."""
        if name == "dynamic_subimport" and module.startswith("cloudpickle"):
            return self._make_module
        return super().find_class(module, name)

    def persistent_load(self, number: Any) -> Any:
        """Resolve the index of a task's input to its value."""
        if self._load_input is None:
            raise ValueError("only arguments refer to inputs")
        return self._load_input(number)
