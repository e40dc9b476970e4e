"""Pins a release: `python scripts/pin_release.py COMMIT [PART ...]` writes `tests/releases/COMMIT/`.

Each part is a program in `tests/support/releases/` that runs on the code of that commit and writes what the tests then
hold later releases to. Default: all parts. What a release stored stays pinned for good. Its surface and its documents
replace those of the release before, whose list of exceptions goes with them.
"""

from __future__ import annotations

import argparse
import os
import runpy
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PINS = ROOT / "tests" / "releases"
#: The file that each program's output goes to.
PARTS = {"surface": "surface.txt", "documents": "documents.txt", "stored": "stored.json"}
#: The files that only the last release has.
LAST_ONLY = {"surface.txt", "documents.txt"}
#: Of `make`; the model that the sites of `documents` serve borrows its tokenizer.
TOKENIZER = ROOT / ".models" / "SmolLM2-135M-Instruct"


def pin(commit: str, parts: list[str]) -> None:
    """Run `parts` on the code of `commit`. Raises CalledProcessError."""
    folder = PINS / commit
    with tempfile.TemporaryDirectory() as tree:
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
        shutil.rmtree(Path(tree, "tests"))
        Path(tree, "tests").symlink_to(ROOT / "tests")
        env = {key: value for key, value in os.environ.items() if not key.startswith("MESH_")} | {"PYTHONPATH": tree}
        env["HF_HUB_CACHE"] = str(Path(tree, "hub"))  # this machine's downloads would add keys to the documents
        folder.mkdir(exist_ok=True)
        for part in parts:
            command = [sys.executable, "-m", f"tests.support.releases.{part}"]
            if part == "documents":
                command.append(str(_small_model(Path(tree, "tiny"))))
            written = subprocess.run(command, cwd=tree, env=env, check=True, stdout=subprocess.PIPE).stdout
            (folder / PARTS[part]).write_bytes(written)
            print(f"wrote {(folder / PARTS[part]).relative_to(ROOT)}")
    for name in LAST_ONLY & {PARTS[part] for part in parts}:
        for earlier in set(PINS.glob(f"*/{name}")) - {folder / name}:
            earlier.unlink()
            earlier.with_name("exceptions.txt").unlink(missing_ok=True)


def _small_model(folder: Path) -> Path:
    write_model = runpy.run_path(str(ROOT / "tests" / "support" / "e2e" / "small.py"))["write_model"]
    return Path(write_model(folder, TOKENIZER))


def main() -> None:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the release's commit or tag")
    parser.add_argument("parts", nargs="*", metavar="part", help=f"of {', '.join(PARTS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    try:
        pin(arguments.commit, arguments.parts or list(PARTS))
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {' '.join(error.cmd)} ended with {error.returncode}")


if __name__ == "__main__":
    main()
