"""Cuts the source of a module down to what a task uses, for a module that the user's program has not imported. Pure."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Callable

from mesh.tasks.client.mentions import READING_GLOBALS
from mesh.tasks.client.usage import SECRET_NAME


def used_source(source: str, is_wanted: Callable[[str], bool]) -> str:
    """Blank the definitions that neither a wanted name nor the module's import needs. Lines keep their numbers."""
    try:
        body = [each for each in ast.parse(source).body if not _is_main_block(each)]
    except SyntaxError:  # the import raises it, as it would here
        return source
    shares = Counter(line for each in body for line in _lines(each))
    apart = {each for each in body if all(shares[line] == 1 for line in _lines(each))}  # not joined by ";"
    unused = {each: names for each in apart if (names := _defined(each))}
    used: set[str] = set()
    more = [each for each in body if each not in unused]
    while True:
        used.update(name for each in more for name in _used(each))
        more = [each for each, names in unused.items() if any(name in used or is_wanted(name) for name in names)]
        if not more:
            break
        unused = {each: names for each, names in unused.items() if each not in more}
    if not READING_GLOBALS.isdisjoint(used) or "sys.modules[__name__]" in source:
        unused = {}
    lines = source.split("\n")
    kept = [""] * len(lines)
    for each in (each for each in body if each not in unused):
        if isinstance(each, ast.ImportFrom) and each in apart:
            each.names = [
                alias
                for alias in each.names
                if not SECRET_NAME.search(name := alias.asname or alias.name) or name in used or is_wanted(name)
            ]
            kept[each.lineno - 1] = ast.unparse(each) if each.names else ""
        else:
            for line in _lines(each):
                kept[line - 1] = lines[line - 1]
    return "\n".join(kept)


def _is_main_block(statement: ast.stmt) -> bool:
    is_if = isinstance(statement, ast.If) and not statement.orelse
    return is_if and ast.unparse(statement.test) == "__name__ == '__main__'"  # type: ignore[attr-defined]


def _lines(statement: ast.stmt) -> range:
    first = min(each.lineno for each in (statement, *getattr(statement, "decorator_list", ())))
    return range(first, (statement.end_lineno or first) + 1)


def _defined(statement: ast.stmt) -> list[str]:
    """The names that a statement defines, if that is all it does. A call may do more, unless it makes a secret."""
    names: list[str] = []
    match statement:
        case ast.FunctionDef(decorator_list=[]) | ast.AsyncFunctionDef(decorator_list=[]):
            names = [statement.name]
        case ast.ClassDef(decorator_list=[], bases=[], keywords=[]):
            names = [statement.name]
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            calls = [ast.unparse(each.func) for each in ast.walk(statement) if isinstance(each, ast.Call)]
            if SECRET_NAME.search(name) or all(each.endswith(("environ.get", "getenv", "dict")) for each in calls):
                names = [name]
    return [name for name in names if not name.startswith("__")]


def _used(statement: ast.stmt) -> set[str]:
    """The names in a statement, with its strings, which name things in `__all__` and in annotations."""
    nodes = list(ast.walk(statement))
    texts = {each.value for each in nodes if isinstance(each, ast.Constant) and isinstance(each.value, str)}
    return texts | {each.id for each in nodes if isinstance(each, ast.Name)}
