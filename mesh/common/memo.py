"""Spares periodic work whose inputs have not changed."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn


class LastResult[**P, T]:
    """A pure function that runs only when its arguments differ from those of the last call.

    Unlike `functools.lru_cache` it compares the arguments and does not hash them, so they may be dicts. Nobody may
    modify them, or the result, afterwards.
    """

    def __init__(self, function: Callable[P, T]) -> None:
        self._function = function
        self._last: tuple[object, T] | None = None

    def __call__(self, *arguments: P.args, **options: P.kwargs) -> T:
        """Return the function's result for these arguments."""
        inputs, last = (arguments, options), self._last
        result = last[1] if last is not None and last[0] == inputs else self._function(*arguments, **options)
        self._last = inputs, result  # the newest of equal objects, which compare fastest with the next
        return result


def _refuse(*arguments: Any, **options: Any) -> NoReturn:
    raise TypeError("a shared document cannot be changed: copy it first")


class _FrozenList(list[Any]):
    __slots__ = ()
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


class _FrozenDict(dict[str, Any]):
    __slots__ = ()
    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


_CONTAINERS = frozenset({list, dict})


def _frozen(container: Any) -> Any:
    if type(container) is list:
        return _FrozenList([_frozen(item) if type(item) in _CONTAINERS else item for item in container])
    return _FrozenDict({key: _frozen(item) if type(item) in _CONTAINERS else item for key, item in container.items()})


class SharedDocument(_FrozenDict):
    """A decoded document that all its readers share. A change at any depth raises TypeError.

    Its parts are still dicts and lists to `isinstance` and to every encoder. `copy.deepcopy` gives ordinary ones.
    """

    __slots__ = ("__weakref__", "parsed")

    def __init__(self, content: dict[str, Any]) -> None:
        super().__init__(_frozen(content))
        #: The result of each parser that has read this document.
        self.parsed: dict[object, Any] = {}


def once_per_document[T](parse: Callable[[Any], T]) -> Callable[[Any], T]:
    """Let a pure parser keep its result for as long as a `SharedDocument` lives. Nobody may modify the result."""

    @wraps(parse)
    def parse_once(document: Any) -> T:
        if type(document) is not SharedDocument:
            return parse(document)
        if parse not in document.parsed:
            document.parsed[parse] = parse(document)
        result: T = document.parsed[parse]
        return result

    return parse_once
