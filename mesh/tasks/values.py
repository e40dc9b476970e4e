"""Pickles what cloudpickle alone would reject or alter: exceptions, memoised functions, classes in results.

The pickles refer only to the standard library and cloudpickle, so loading them imports nothing of Isthmus.
"""

from __future__ import annotations

import functools
import io
import operator
import pickle
import sys
from collections.abc import Callable
from types import FunctionType, MemberDescriptorType
from typing import IO, Any, Final

import cloudpickle

#: The attribute that marks a module sent with a task: its source if the client had not imported it, otherwise None.
SHIPPED: Final = "__shipped__"
CACHED_FUNCTION: Final = type(functools.cache(len))

#: A class, and a callback that restores the attributes it was pickled with.
ClassState = tuple[type, Callable[[], object]]


class PickledCall:
    """A placeholder that unpickles as the result of `function(*args)`."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._reduced = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


class ValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that preserves the fields of exceptions and supports the decorators of functools.

    Strings and bytes in an exception that are longer than `field_bytes` lose their middle; 0 keeps them whole.
    """

    def __init__(self, file: IO[bytes], field_bytes: int = 0) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL)
        self._field_bytes = field_bytes
        #: Whether a memoised function was pickled by value.
        self.has_cache = False

    def reducer_override(self, value: Any) -> Any:
        """Customise the pickling of exceptions and of functools' `cache` and `singledispatch`."""
        kind = type(value)
        if issubclass(kind, BaseException):
            return reduce_exception(value, self._field_bytes)
        if kind is CACHED_FUNCTION and self.is_by_value(value):
            self.has_cache = True
            parameters = value.cache_parameters()
            decorator = PickledCall(functools.lru_cache, parameters["maxsize"], parameters["typed"])
            return operator.call, (decorator, value.__wrapped__)
        if kind is FunctionType and value.__code__ is _DISPATCHER and self.is_by_value(value):
            return functools.singledispatch, (value.registry[object],), dict(value.registry), None, None, _REGISTER
        return super().reducer_override(value)

    def is_by_value(self, function: Any) -> bool:
        """Whether a decorated function must be pickled by value, because the receiver cannot import it by name."""
        name = getattr(function, "__module__", None) or "__main__"
        if name == "__main__" or name in cloudpickle.list_registry_pickle_by_value():
            return True
        try:
            return operator.attrgetter(function.__qualname__)(sys.modules[name]) is not function
        except AttributeError, KeyError:
            return True


def reduce_exception(error: BaseException, field_bytes: int = 0) -> Any:
    """Reduce an exception to its class and fields, for pickling. An unpicklable field becomes None.

    Python's default calls the class with `error.args`, which fails or garbles the message unless they match the
    parameters of `__init__`.
    """
    kind = type(error)
    base = next(each for each in kind.__mro__ if each.__module__ == "builtins" and issubclass(each, BaseException))
    has_own_way = kind.__reduce__ is not base.__reduce__ or kind.__reduce_ex__ is not base.__reduce_ex__
    if has_own_way and not field_bytes and _survives(error):
        return NotImplemented

    def kept(value: Any) -> Any:
        if field_bytes and isinstance(value, str | bytes) and len(value) > field_bytes:
            dots: Any = "..." if isinstance(value, str) else b"..."
            return value[: field_bytes // 2] + dots + value[-field_bytes // 2 :]
        if isinstance(value, BaseException) or base in (ExceptionGroup, BaseExceptionGroup):
            return value  # nested exceptions are reduced separately
        size = _pickled_size(value)
        return None if size is None or (field_bytes and size > 4 * field_bytes + 1024) else value

    reduced: Any = base.__reduce__(error)
    fields = {**vars(error), **(reduced[2] if len(reduced) > 2 else {})}
    for each in kind.__mro__:
        if "__slots__" in vars(each):
            slots = (name for name, slot in vars(each).items() if isinstance(slot, MemberDescriptorType))
            fields |= {name: getattr(error, name) for name in slots if hasattr(error, name)}
    if isinstance(error, OSError):  # a subclass may set these after `OSError.__init__`
        fields |= {name: slot for name in _OS_FIELDS if (slot := getattr(OSError, name).__get__(error)) is not None}
    fields = {name: kept(value) for name, value in fields.items()}
    fields |= {"args": tuple(map(kept, error.args)), "__cause__": error.__cause__}
    arguments = tuple(map(kept, reduced[1]))
    return _NEW_EXCEPTION, (kind, base, arguments), fields, None, None, _SET_FIELDS


_OS_FIELDS: Final = ("errno", "strerror", "filename", "filename2")


def _pickled_size(value: Any) -> int | None:
    try:
        return len(cloudpickle.dumps(value))
    except Exception:
        return None


def _survives(error: BaseException) -> bool:
    """Whether the exception keeps its type, message and fields through a plain pickle round trip."""
    try:
        back = pickle.loads(pickle.dumps(error))
        return type(back) is type(error) and str(back) == str(error) and vars(back).keys() >= vars(error).keys()
    except Exception:
        return False


def _by_value() -> tuple[Callable[..., Any], ...]:
    """Return the helper functions that rebuild exceptions and `singledispatch` functions during unpickling.

    They are nested functions so that cloudpickle sends their code instead of their names.
    """

    def new_exception(kind: Any, base: Any, arguments: tuple[Any, ...]) -> Any:
        error = base.__new__(kind, *arguments)
        base.__init__(error, *arguments)
        return error

    def set_fields(error: BaseException, fields: dict[str, Any]) -> None:
        for name, value in fields.items():
            try:
                object.__setattr__(error, name, value)  # also of a frozen dataclass
            except AttributeError:  # a property of that name has no setter
                vars(error)[name] = value

    def register(dispatcher: Any, registry: dict[type, Callable[..., Any]]) -> None:
        for kind, function in registry.items():
            dispatcher.register(kind, function)

    return new_exception, set_fields, register


_NEW_EXCEPTION, _SET_FIELDS, _REGISTER = _by_value()
_DISPATCHER: Final = functools.singledispatch(len).__code__  # type: ignore[attr-defined]


class ValueUnpickler(pickle.Unpickler):
    """An unpickler that does not overwrite the attributes of classes for which `is_current` returns True.

    When cloudpickle loads a by-value class that already exists here, it overwrites that class's attributes. Loading an
    old result would thus restore old methods with their old globals.
    """

    def __init__(self, file: IO[bytes], is_current: Callable[[type], bool]) -> None:
        super().__init__(file)
        #: The classes whose attributes this unpickler did set.
        self.defined: list[ClassState] = []
        self._is_current = is_current

    def find_class(self, module: str, name: str) -> Any:
        """Resolve a pickled global, wrapping cloudpickle's class state setter so that it skips up-to-date classes."""
        found = super().find_class(module, name)
        if name != "_class_setstate" or not module.startswith("cloudpickle"):
            return found
        # Not `self`: the memo keeps this function, and a cycle would keep all that was loaded.
        is_current, defined = self._is_current, self.defined

        def set_state(kind: type, state: Any) -> None:
            if not is_current(kind):
                found(kind, state)
                defined.append((kind, functools.partial(found, kind, state)))

        return set_state


def dumps(value: Any, field_bytes: int = 0) -> bytes:
    """Pickle a value with `ValuePickler`."""
    file = io.BytesIO()
    ValuePickler(file, field_bytes).dump(value)
    return file.getvalue()
