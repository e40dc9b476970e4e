"""Writes the blocking client from the async one: `python scripts/generate_blocking.py`.

It removes `async` and `await` from the modules of `mesh/client/aio`, in docstrings too. Two comments mark the few
places at which the clients differ:

- `# blocking: CODE` replaces its line with CODE.
- `# async only` after a method's first line leaves the method out, up to the next empty line.

With `--check` nothing is written, and the exit code is 1 if a module is out of date.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
MODULES: Final = ("api.py", "calls.py", "many.py", "stream.py")
REPLACEMENTS: Final = (
    (r"^.*# async only\n(.+\n)*", ""),
    (r"^( *).*# blocking: (.*)$", r"\1\2"),
    (r"\basync (def|for|with)\b", r"\1"),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit|next)__", r"__\1__"),
    (r"\baclosing\b", "closing"),
    (r"\bAsyncGenerator\[(\w+), None\]", r"Generator[\1, None, None]"),
    (r"Async(Generator|Iterator|Iteration)\b", r"\1"),
    (r"\bmesh\.client\.aio\b(?!\.batch)", "mesh.client.blocking"),  # both clients use that one
    (r"\baio\.(connect|submit)\b", r"mesh.\1"),
)
#: The commands of ruff that sort the imports, use `yield from`, and join the lines that have become shorter.
TIDYING: Final = (("check", "--fix-only", "--unsafe-fixes", "--select", "I,UP028"), ("format",))


def blocking_source(module: str) -> str:
    """Return the text of the blocking module with this file name."""
    source = f"mesh/client/aio/{module}"
    text = (ROOT / source).read_text()
    for pattern, replacement in REPLACEMENTS:
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    for arguments in TIDYING:
        command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", source]
        text = subprocess.check_output(command, input=text, text=True, cwd=ROOT, timeout=60)
    return f"# Generated from {source} by scripts/generate_blocking.py. Change that module, not this one.\n{text}"


def main() -> int:
    """Bring the modules up to date, or with `--check` name those that are not."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a module is out of date")
    only_checks = parser.parse_args().check
    is_stale = False
    for module in MODULES:
        target = ROOT / "mesh" / "client" / "blocking" / module
        text = blocking_source(module)
        if not only_checks:
            target.write_text(text)
        elif text != target.read_text():
            is_stale = True
            print(f"{target.relative_to(ROOT)} is out of date: run python scripts/generate_blocking.py")
    return int(is_stale)


if __name__ == "__main__":
    sys.exit(main())
