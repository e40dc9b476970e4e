"""Separates the user's own modules, which are sent with tasks, from installed ones, and finds what code imports."""

from __future__ import annotations

import dis
import importlib.util
import re
import sys
import sysconfig
from collections.abc import Iterator
from functools import cache, lru_cache
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder
from pathlib import Path
from types import CodeType
from typing import Any, Final

_SITE_FOLDERS: Final = frozenset({"site-packages", "dist-packages"})
#: Code with one of these names may import a module that a string in it names.
_DYNAMIC: Final = frozenset({"import_module", "__import__"})
_MODULE_NAME: Final = re.compile(r"\.*[^\W\d]\w*(\.\w+)*\.?")


def is_own(module: Any) -> bool:
    """Whether a loaded module is the user's own code rather than an installed package.

    False for `__main__`, which cloudpickle handles itself.
    """
    found = getattr(module, "__dict__", {})  # not `getattr(module, ...)`, which wakes lazy modules
    name, file = found.get("__name__"), found.get("__file__")
    if not isinstance(name, str) or name == "__main__":
        return False
    return _are_own(name, [file] if file else list(found.get("__path__") or ()))


def _are_own(name: str, places: list[Any]) -> bool:
    """Whether all paths in `places` are in the user's own code rather than in an installed package.

    The paths are a module's file, or the folders of a namespace package.
    """
    return bool(places) and all(isinstance(place, str) and _is_own_place(name, place) for place in places)


@cache
def _is_own_place(name: str, place: str) -> bool:
    path, top = Path(place), name.partition(".")[0]
    real, ours = path.resolve(), Path(__file__).resolve().parents[3] / top
    installed = [sysconfig.get_path(key) for key in ("stdlib", "platstdlib", "purelib", "platlib")]
    if place.endswith(tuple(EXTENSION_SUFFIXES)) or not _SITE_FOLDERS.isdisjoint((*path.parts, *real.parts)):
        return False
    if any(map(path.is_relative_to, installed)) or (real.is_relative_to(ours) and (ours / "__init__.py").exists()):
        return False
    if not path.is_absolute() and not path.exists():  # a made-up name, as torch.ops has
        return False
    depth = name.count(".") + (path.stem == "__init__")
    return depth >= len(path.parents) or top not in _installed_in(path.parents[depth])


@cache
def _installed_in(folder: Path) -> frozenset[str]:
    """The top-level modules that an installer put into a folder, as `pip install --target` does."""
    lines = (line for file in folder.glob("*.dist-info/RECORD") for line in file.read_bytes().splitlines())
    return frozenset(re.split(rb"[/.,]", line)[0].decode(errors="replace") for line in lines)


def nested(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and, recursively, those of the functions, classes and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested(constant)


@lru_cache(maxsize=4096)
def imported_by(code: CodeType, package: str) -> tuple[str, ...]:
    """List the absolute names that a code object may import at run time, with their parent packages.

    Some names may be attributes rather than modules.
    """
    names: set[str] = set()
    for each in nested(code):
        steps = [step for step in dis.get_instructions(each) if step.opname != "EXTENDED_ARG"]
        for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
            if step.opname == "IMPORT_NAME" and (name := absolute("." * level.argval + step.argval, package)):
                names |= {name, *(f"{name}.{member}" for member in members.argval or ())}
        if imports_by_text(each):
            texts = [text for text in each.co_consts if isinstance(text, str) and _MODULE_NAME.fullmatch(text)]
            # In f"plugins.{name}" the constant ends with a dot, and stands for all modules of the package.
            names |= {absolute(text, package) + "*" * text.endswith(".") for text in texts} - {"", "*"}
    parts = [name.split(".") for name in names]
    return tuple(sorted({".".join(each[:end]) for each in parts for end in range(1, len(each) + 1)}))


def imports_by_text(code: CodeType) -> bool:
    """Whether a code object may import a module that a string in it names."""
    return not _DYNAMIC.isdisjoint(code.co_names) or {"sys", "modules"} <= set(code.co_names)


def absolute(name: str, package: str) -> str:
    """Resolve the name of an import within a package. Empty if it leads outside."""
    try:
        return importlib.util.resolve_name(name, package)
    except ImportError:
        return ""


def own_spec(name: str) -> ModuleSpec | None:
    """Find the spec of a user's module that is not loaded, without running it or its package. None if there is none."""
    parent = name.rpartition(".")[0]
    try:
        if not parent:
            spec = importlib.util.find_spec(name)
        elif folders := folders_of(parent):
            # By its last name: a namespace package would look for its parent among the loaded modules.
            spec = PathFinder.find_spec(name.rpartition(".")[2], folders)
        else:
            return None
    except ImportError, ValueError:
        return None
    if spec is None:
        return None
    if spec.has_location:
        return spec if _are_own(name, [spec.origin]) else None
    if parent:  # its list of folders would be computed anew for the last name
        spec.submodule_search_locations = [str(path) for each in folders if (path := Path(each, spec.name)).is_dir()]
    return spec if _are_own(name, list(spec.submodule_search_locations or ())) else None


def folders_of(package: str) -> list[str]:
    """List the folders of one of the user's own packages, loaded or not. Empty for any other name."""
    if (module := sys.modules.get(package)) is not None:
        return list(vars(module).get("__path__", ())) if is_own(module) else []
    spec = own_spec(package)
    return list(spec.submodule_search_locations or ()) if spec else []
