"""The product imports nothing that an installation lacks, and no test file imports another."""

import ast
import re
import sys
import tomllib
from importlib.metadata import PackageNotFoundError, packages_distributions, requires
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parent.parent
SHIPPED = ("mesh", "topology", "transport", "simulations")
#: Modules of packages that tests do without, and so cannot ask for their modules.
NOT_INSTALLED = {"flash_attn": ["flash-attn-4"]}


def test_everything_imported_comes_with_the_wheel():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    wanted = [*project["dependencies"], *(each for name in extras if name != "dev" for each in extras[name])]
    brought, found = installed(wanted), {**NOT_INSTALLED, **packages_distributions()}
    missing = {
        f"{path.relative_to(ROOT)}: {name}"
        for package in SHIPPED
        for path in (ROOT / package).rglob("*.py")
        for name in imported(path) - {*SHIPPED, *sys.stdlib_module_names}
        if not brought & {canonicalize_name(each) for each in found.get(name, [name])}
    }
    assert not missing


def test_tests_share_code_only_through_the_support_package():
    other_test = re.compile(r"^ *(?:from|import) (?:tests\.(?!support)\S*|test_\w+|conftest)", re.MULTILINE)
    for path in (ROOT / "tests").rglob("*.py"):
        is_support = path.is_relative_to(ROOT / "tests" / "support")
        assert is_support or path.name.startswith(("test_", "conftest", "__")), f"{path} belongs in tests/support"
        assert [line for line in other_test.findall(path.read_text()) if not line.endswith(path.stem)] == [], path


def installed(wanted):
    """The names of what a package manager would install, as far as it is installed here."""
    names, left = set(), [(Requirement(each), "") for each in wanted]
    while left:
        requirement, extra = left.pop()
        name = canonicalize_name(requirement.name)
        if requirement.marker is not None and not requirement.marker.evaluate({"extra": extra}):
            continue
        if (name, *requirement.extras) in names:
            continue
        names |= {name, (name, *requirement.extras)}
        try:
            needs = [Requirement(each) for each in requires(name) or ()]
        except PackageNotFoundError:
            continue
        left += [(each, extra) for each in needs for extra in ("", *requirement.extras)]
    return names


def imported(path):
    """The first parts of the names that a module imports anywhere."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {each.name.partition(".")[0] for each in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names.add(node.module.partition(".")[0])
    return names
