"""How long each test file takes, which decides its tier and when it starts.

Every run adds its tests' seconds to build/durations.json. `make durations` runs this module, which sums them by file
into the committed record, tests/durations.json.
"""

import functools
import json
import os
import sys
from collections import Counter
from pathlib import Path

from filelock import FileLock

ROOT = Path(__file__).resolve().parent.parent
MEASURED, RECORD = ROOT / "build" / "durations.json", ROOT / "tests" / "durations.json"
#: `make quick` and `make test` leave out the files that take longer, with three pytest workers on two cores.
SLOW_S = 18


@functools.cache
def recorded():
    """The committed seconds of each test file, by its path in the repository."""
    return json.loads(RECORD.read_text())


def measured():
    """The seconds of each test in its latest run in this checkout, by node id."""
    return json.loads(MEASURED.read_text()) if MEASURED.exists() else {}


class Stopwatch:
    """A plugin that saves the seconds of each test, with its fixtures."""

    def __init__(self):
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report):
        if "long" not in report.keywords:
            self._seconds[report.nodeid] += report.duration

    def pytest_sessionfinish(self):
        if not os.access(ROOT, os.W_OK):
            return  # as in the guests of `make rdma`
        MEASURED.parent.mkdir(exist_ok=True)
        with FileLock(MEASURED.with_suffix(".lock")):
            part = MEASURED.with_suffix(".part")
            part.write_text(json.dumps({**measured(), **self._seconds}, indent=0))
            part.replace(MEASURED)


def main():
    """Update the record for the files that were measured, and print the size of the tiers."""
    by_file = Counter()
    for test, seconds in measured().items():
        by_file[test.partition("::")[0]] += seconds
    if not by_file:
        sys.exit("no test has run in this checkout: run `make test-all` first")
    merged = sorted({**recorded(), **by_file}.items())
    record = {file: max(1, round(seconds)) for file, seconds in merged if (ROOT / file).is_file()}
    RECORD.write_text(json.dumps(record, indent=0) + "\n")
    quick = [seconds for file, seconds in record.items() if seconds <= SLOW_S and "/e2e/" not in file]
    print(f"{len(record)} files take {sum(record.values())} s in sum; the {len(quick)} of `make quick`, {sum(quick)} s")


if __name__ == "__main__":
    main()
