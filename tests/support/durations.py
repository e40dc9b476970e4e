"""Prints a run's slowest files, and its time beside its budget. No time fails a run."""

import time
from collections import Counter

SHOWN_FILES = 10


class Stopwatch:
    """A plugin that sums the seconds of each file's tests, with their fixtures."""

    def __init__(self, budget_minutes):
        self._budget_minutes = budget_minutes
        self._began_s = time.monotonic()
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section("slowest files")
        for file, seconds in self._seconds.most_common(SHOWN_FILES):
            terminalreporter.write_line(f"{seconds:6.0f} s  {file}")
        minutes = (time.monotonic() - self._began_s) / 60
        terminalreporter.write_line(f"The tests took {minutes:.1f} minutes; their budget is {self._budget_minutes:g}.")
