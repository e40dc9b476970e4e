"""Pickles functions, arguments and data together with the user's own modules. References become input indices.

The output is a series of pickles that share one memo. The first is the value. The others hold the user's modules that
the value's code imports at run time and, for a memoised function, a string that identifies this program.

Of a module only what the code uses is sent (`mesh.tasks.client.usage`). That is known only once all the code has been
met, so a value is pickled again until it has everything.
"""

from __future__ import annotations

import hashlib
import io
import operator
import pickle
import pkgutil
import secrets
import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import cloudpickle
from cloudpickle.cloudpickle import dynamic_subimport

from mesh.errors import RequestError
from mesh.tasks.client.own_modules import folders_of, imported_by, is_own, nested, own_spec
from mesh.tasks.client.sources import used_source
from mesh.tasks.client.usage import Usage, is_own_module
from mesh.tasks.client.work import Ref, Work
from mesh.tasks.messages import MAX_FUNCTION_BYTES, MAX_INPUTS, MAX_NAME
from mesh.tasks.values import CACHED_FUNCTION, SHIPPED, PickledCall, ValuePickler, ValueUnpickler
from topology.units import format_bytes

#: Keeps the caches of this program's functions apart from those of another program with the same code.
_PROGRAM: Final = secrets.token_hex(8)
#: Module attributes that only describe how the module was loaded in this process.
_NOT_SENT: Final = ("__builtins__", "__loader__", "__spec__", "__cached__", "__path__", "__warningregistry__")
#: If a pickled function is too large, module attributes above this size are left out.
_LARGE_BYTES: Final = MAX_FUNCTION_BYTES // 8
_LOCKS: Final = {type(threading.Lock()): threading.Lock, type(threading.RLock()): threading.RLock}
_UNUSED: Final = " was not sent with the task, whose code does not name it: name it there, or give it as an argument"
#: The classes that this program has sent. Results do not overwrite them.
_SENT: Final[weakref.WeakSet[type]] = weakref.WeakSet()


class Function(NamedTuple):
    """A pickled function, with the pickle's digest and a name for listings and errors."""

    digest: bytes
    pickled: bytes
    name: str
    #: What its code uses, which also holds for the modules and classes in its arguments.
    usage: Usage | None = None
    #: By name, the modules that it imports as source, each with the text that was sent.
    sources: Mapping[str, str] = {}


class _NamedModule:
    """Stands for one of the user's modules where code reaches it by a name, so that its uses are known."""

    def __init__(self, module: ModuleType) -> None:
        self.module = module


class _ProgramPickler(ValuePickler):
    """A pickler that sends the user's own modules by value. A module's functions still share one namespace.

    If `attribute_bytes` is set, module attributes that are larger or unpicklable are left out. A task that uses such an
    attribute gets an error. The pickler adds to `usage`.
    """

    def __init__(self, usage: Usage, attribute_bytes: float = 0) -> None:
        self.file = io.BytesIO()
        super().__init__(self.file)
        self._attribute_bytes = attribute_bytes
        self._empty_modules: dict[ModuleType, PickledCall] = {}
        self._new_locks: set[int] = set()
        self._imports: list[str] = []
        self._named: dict[ModuleType, _NamedModule] = {}
        self.usage = usage
        self.sources: dict[str, str] = {}
        #: Each choice of what to send that `usage` has made, with its result at the time.
        self._choices: list[tuple[Callable[[], Any], Any]] = []

    @property
    def is_complete(self) -> bool:
        """Whether the pickle has all that its code uses."""
        return all(choose() == chosen for choose, chosen in self._choices)

    def _chosen[T](self, choose: Callable[[], T]) -> T:
        self._choices.append((choose, chosen := choose()))
        return chosen

    def dump_all(self, value: Any) -> bytes:
        """Pickle a value, followed by the user's modules that it imports, and return the bytes."""
        self.dump(value)
        seen, end = set(), self.file.tell()
        for name in self._imports:  # the list grows meanwhile
            if name not in seen:
                seen.add(name)
                if (module := self._imported(name)) is not None:
                    self.dump(module)
            if self._attribute_bytes == _LARGE_BYTES and self.file.tell() > MAX_FUNCTION_BYTES:
                self.file.truncate(end)  # a package this large is a checked-out library: the site must have it
                self.file.seek(end)
                return self.file.getvalue()
        if self.has_cache:
            self.dump(_PROGRAM)
        return self.file.getvalue()

    def reducer_override(self, value: Any) -> Any:
        """Pickle the user's own modules, functions and classes by value, and record which modules the code imports."""
        kind = type(value)
        if kind is _NamedModule:
            return operator.getitem, ((self._empty(value.module),), 0), self._attributes(value.module)
        if kind is ModuleType and is_own(value):
            self.usage.passed_on[value] = None
            return operator.getitem, ((self._by_name(value),), 0)
        if kind in _LOCKS and id(value) in self._new_locks:
            return _LOCKS[kind], ()
        if kind in (FunctionType, CACHED_FUNCTION) or issubclass(kind, type):
            home = sys.modules.get(getattr(value, "__module__", None) or "")
            if home is not None and is_own(home):
                with suppress(ValueError):  # the module was imported under another name
                    cloudpickle.register_pickle_by_value(home)
        if kind is FunctionType:
            home = sys.modules.get(value.__globals__.get("__name__", ""))
            if home is not None and getattr(home, "__dict__", None) is value.__globals__ and is_own(home):
                self._empty(home)
        reduced = super().reducer_override(value)
        if reduced is not NotImplemented and kind is FunctionType:
            self._note_code(value.__code__, value.__globals__.get("__package__") or "", value.__globals__)
            if isinstance(state := reduced[2], tuple):  # cloudpickle's, and not that of a `singledispatch`
                slots = state[1]
                slots["__globals__"] = {name: self._by_name(each) for name, each in slots["__globals__"].items()}
                slots["_cloudpickle_submodules"] = list(map(self._by_name, slots["_cloudpickle_submodules"]))
            if value.__globals__.get("__name__") == "__main__":
                self._note_locks(value.__globals__)
        elif reduced is not NotImplemented and issubclass(kind, type):
            _SENT.add(value)
            for name in self._withheld(value) if len(reduced) > 2 else ():
                if name in (members := reduced[2][0]):
                    members[name] = _refused(f"{value.__qualname__}.{name}{_UNUSED}")
        return reduced

    def _note_code(self, code: CodeType, package: str, namespace: Mapping[str, Any]) -> None:
        self._imports += imported_by(code, package)
        self.usage.note(code, package, namespace)

    def _by_name(self, value: Any) -> Any:
        return self._named.setdefault(value, _NamedModule(value)) if is_own_module(value) else value

    def _withheld(self, kind: type) -> list[str]:
        """Return the members of a class that are not sent: none, because any task may use data."""
        return []

    def _empty(self, module: ModuleType) -> PickledCall:
        """Return a placeholder that unpickles as an empty copy of a module, which its functions use as globals."""
        if module not in self._empty_modules:
            found = vars(module)
            first: dict[str, Any] = {key: found[key] for key in ("__package__", "__file__") if key in found}
            if "__path__" in found:
                first["__path__"] = list(found["__path__"])
            if sys.modules.get(module.__name__) is module:
                first[SHIPPED] = None
            empty = self._empty_modules[module] = PickledCall(dynamic_subimport, module.__name__, first)
            self.globals_ref[id(found)] = PickledCall(vars, empty)
            self._note_locks(found)
        return self._empty_modules[module]

    def _note_locks(self, namespace: Mapping[str, Any]) -> None:
        """Mark the threading locks in a namespace to be pickled as fresh locks.

        That is safe because each task gets its own copy of the state that they guard.
        """
        self._new_locks.update(id(value) for value in list(namespace.values()) if type(value) in _LOCKS)

    def _attributes(self, module: ModuleType) -> dict[str, Any]:
        everything, used = dict(vars(module)), self._chosen(partial(self.usage.of_module, module))
        found = {name: everything.pop(name) for name in used if name not in _NOT_SENT}
        errors = {
            name: f"{module.__name__}.{name} was not sent with the task: {why}"
            for name, value in found.items()
            if self._attribute_bytes and (why := self._why_not_sent(module, value))
        }
        found = {name: value for name, value in found.items() if name not in errors}
        if module not in self.usage.passed_on:
            found = {name: self._by_name(value) for name, value in found.items()}
        # pickle and the import system probe for functions, classes and modules, and expect an AttributeError.
        values = (name for name, value in everything.items() if not (callable(value) or isinstance(value, ModuleType)))
        unused = "".join(f" {name} " for name in values if not name.startswith("__"))
        return found | {"__getattr__": _refusing(module.__name__, errors, unused, found.get("__getattr__"))}

    def _why_not_sent(self, module: ModuleType, value: Any) -> str:
        probe = _AttributeProbe(Usage())
        probe._empty(module)
        try:
            probe.dump(value)
        except Exception as error:
            return f"{error}; make it inside the function"
        size = probe.file.tell()
        return f"it has {format_bytes(size)}; give it as an argument" if size > self._attribute_bytes else ""

    def _imported(self, name: str) -> Any:
        """Return what to pickle for an imported name: the user's module, its source if it is not loaded, or None."""
        package, _, last = name.rpartition(".")
        if last == "*":
            self._imports += [f"{package}.{each.name}" for each in pkgutil.iter_modules(folders_of(package))]
            return None
        if name in sys.modules:
            if not is_own_module(module := sys.modules[name]):
                return None
            self.usage.name(sys.modules.get(package), last)
            return self._by_name(module)
        # Do not import the module just to send it: it may need packages that only the sites have.
        if (spec := own_spec(name)) is None:
            return None
        source, folders = "", spec.submodule_search_locations
        if spec.has_location:
            source = self.sources[name] = self._chosen(partial(_source_of, name, spec, self.usage))
            with suppress(SyntaxError):  # the import raises it, as it would here
                code = compile(source, str(spec.origin), "exec", dont_inherit=True)
                self._note_code(code, package if folders is None else name, {})
        first = {SHIPPED: source, "__file__": spec.origin} | ({} if folders is None else {"__path__": list(folders)})
        return PickledCall(dynamic_subimport, name, first)


def _source_of(name: str, spec: ModuleSpec, usage: Usage) -> str:
    source: str = spec.loader.get_source(spec.name) or ""  # type: ignore[union-attr]
    return source if name in usage.whole else used_source(source, usage.may_name)


class _AttributeProbe(_ProgramPickler):
    """A pickler for testing one module attribute alone, without the contents of the modules that it refers to."""

    def _attributes(self, module: ModuleType) -> dict[str, Any]:
        return {}


def _refusing(
    module: str, errors: Mapping[str, str], unused: str, otherwise: Callable[[str], Any] | None
) -> Callable[[str], Any]:
    """Build a module's `__getattr__` that raises RuntimeError for attributes left out of the pickle.

    An AttributeError would be swallowed by `getattr` with a default. `unused` has each name between spaces, because a
    name by itself would count as a use.
    """

    def attribute(name: str) -> Any:
        if name in errors:
            raise RuntimeError(errors[name])
        if f" {name} " in unused:
            raise RuntimeError(f"{module}.{name}{_UNUSED}")
        if otherwise is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}, or the task's code does not name it")
        return otherwise(name)

    return attribute


def _refused(error: str) -> property:
    """Build what takes the place of a class's member that is left out of the pickle."""

    def member(instance: Any) -> Any:
        raise RuntimeError(error)

    return property(member)


class _TaskPickler(_ProgramPickler):
    """A pickler for a task's function or arguments, all of whose code is known."""

    def _withheld(self, kind: type) -> list[str]:
        return self._chosen(partial(self.usage.withheld, kind))

    def persistent_id(self, value: Any) -> int | None:
        """Record a string, which may name an attribute. Returns None: nothing is replaced."""
        if type(value) is str and value.isidentifier():
            self.usage.texts.add(value)
        return None


class _ArgumentPickler(_TaskPickler):
    def __init__(
        self, usage: Usage, attribute_bytes: float, work_of: Callable[[Any], Work | None], function: Function | None
    ) -> None:
        super().__init__(usage, attribute_bytes)
        self.inputs: dict[Work | Ref, int] = {}
        self._work_of = work_of
        if function is not None and function.usage is not None:
            self._imports += self._chosen(partial(self._wanting, function.usage, function.sources))

    def _wanting(self, before: Usage, sources: Mapping[str, str]) -> list[str]:
        """List the function's modules of which the arguments use more, as when one names what `getattr` takes."""
        usage = self.usage
        if usage.attributes == before.attributes and not usage.looks_up:
            return []
        loaded = (each for each in before.passed_on if set(usage.of_module(each)) - set(before.of_module(each)))
        specs = ((name, spec) for name in sources if name not in sys.modules and (spec := own_spec(name)))
        unloaded = (name for name, spec in specs if _source_of(name, spec, usage) != sources[name])
        return [*(each.__name__ for each in loaded), *unloaded]

    def persistent_id(self, value: Any) -> int | None:
        """Replace a future or `Ref` argument by its index among the task's inputs. Returns None for any other value."""
        if type(value) is str and value.isidentifier():
            self.usage.texts.add(value)
        found = value if isinstance(value, Ref) else self._work_of(value)
        return None if found is None else self.inputs.setdefault(found, len(self.inputs))


def _complete[P: _ProgramPickler](
    make: Callable[[Usage, float], P], value: Any, usage: Usage, attribute_bytes: float = 0
) -> tuple[bytes, P]:
    """Pickle a value with all that its code uses. Returns the pickle and its pickler. Pickling errors propagate."""
    while True:
        try:
            made = (pickler := make(usage, attribute_bytes)).dump_all(value)
        except Exception:
            if attribute_bytes:
                raise
            attribute_bytes = float("inf")  # perhaps for an attribute of a module that the task never gets to
        else:
            if pickler.is_complete:
                return made, pickler


def arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    work_of: Callable[[Any], Work | None],
    function: Function | None = None,
) -> tuple[bytes, tuple[Work | Ref, ...]]:
    """Pickle a task's arguments. Returns the pickle and the inputs that the arguments refer to at any depth.

    `work_of` returns the task of a future, and None for any other value. Raises RequestError.
    """
    usage = function.usage.for_arguments() if function is not None and function.usage is not None else Usage()
    try:
        payload, pickler = _complete(
            partial(_ArgumentPickler, work_of=work_of, function=function), (args, kwargs), usage
        )
    except Exception as error:
        raise RequestError(f"these arguments cannot be sent: {error}") from error
    if len(pickler.inputs) > MAX_INPUTS:
        raise RequestError(f"a task may refer to {MAX_INPUTS} results and data at most: combine them in steps")
    return payload, tuple(pickler.inputs)


def dumps(value: Any) -> bytes:
    """Pickle a value together with the user's own modules that it needs. Pickling errors propagate."""
    return _complete(_ProgramPickler, value, Usage())[0]


def loads(data: bytes) -> Any:
    """Unpickle a task's result or exception that a site sent."""
    if b"_class_setstate" not in data:
        return pickle.loads(data)
    return ValueUnpickler(io.BytesIO(data), _SENT.__contains__).load()


_KNOWN: weakref.WeakKeyDictionary[Callable[..., Any], tuple[list[Any], Function]] = weakref.WeakKeyDictionary()


def pickled(function: Callable[..., Any]) -> Function:
    """Pickle a function, reusing an earlier pickle if possible. Raises RequestError if unpicklable or too large."""
    parts = _constant_parts(function)
    if parts is None:
        return _pickled(function)
    known = _KNOWN.get(function)
    if known is None or known[0] != parts:
        known = _KNOWN[function] = parts, _pickled(function)
    return known[1]


def _constant_parts(function: Callable[..., Any]) -> list[CodeType | ModuleType] | None:
    """Return a cache key for a function's pickle: its code and the installed modules that it uses.

    Returns None if the function refers to anything else, which might change between calls.
    """
    if not isinstance(function, FunctionType):
        return None
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__ or function.__dict__:
        return None
    code, found = function.__code__, function.__globals__
    referred = [found[name] for each in nested(code) for name in each.co_names if name in found]
    referred += [sys.modules.get(name) for name in imported_by(code, found.get("__package__") or "") if "." not in name]
    by_value = cloudpickle.list_registry_pickle_by_value()
    for module in referred:
        if not isinstance(module, ModuleType) or is_own(module):
            return None
        if module.__name__ in by_value or sys.modules.get(module.__name__) is not module:
            return None
    return [code, *referred]


def _pickled(function: Callable[..., Any]) -> Function:
    name = str(getattr(function, "__qualname__", type(function).__qualname__))[-MAX_NAME:]
    try:
        made, pickler = _complete(_TaskPickler, function, Usage())
        if len(made) > MAX_FUNCTION_BYTES:  # perhaps for a table in a module that the task never gets to
            made, pickler = _complete(_TaskPickler, function, Usage(), _LARGE_BYTES)
    except Exception as error:
        raise RequestError(f"{name} cannot be sent to a site: {error}{_culprit(function)}") from error
    if len(made) > MAX_FUNCTION_BYTES:
        raise RequestError(
            f"{name} has {format_bytes(len(made))} with what it refers to, and may have "
            f"{format_bytes(MAX_FUNCTION_BYTES)}: give it large data as an argument, or put that with `mesh.put`"
        )
    return Function(hashlib.sha256(made).digest(), made, name, pickler.usage, pickler.sources)


def _culprit(function: Any, seen: frozenset[Any] = frozenset()) -> str:
    """Name the global variable that keeps a function from being pickled. Empty if there is none."""
    if not isinstance(function, FunctionType) or function in seen:
        return ""
    found = function.__globals__
    for name in (name for code in nested(function.__code__) for name in code.co_names if name in found):
        try:
            dumps(found[name])
        except Exception:
            if isinstance(found[name], FunctionType):
                if inner := _culprit(found[name], seen | {function}):
                    return inner
            elif type(found[name]) not in _LOCKS:
                return f" ({found.get('__name__')}.{name}: make it inside the function)"
    return ""
