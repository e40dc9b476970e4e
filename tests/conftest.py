"""What holds for every test: default signals, a deadline, seeds, an empty hub cache, and hypothesis's settings."""

import gc
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.durations import Stopwatch
from tests.support.paths import SUPPORT
from tests.support.scheduling import FleetScheduling
from tests.support.tiers import mark_long_rows

#: Assertions in the modules that tests share are to say what differed, as those in tests do.
pytest.register_assert_rewrite(*(f"tests.support.{path.name}" for path in SUPPORT.iterdir() if path.is_dir()))
#: Tests run what XLA compiles a few times only, so it is to compile fast instead of well.
os.environ.setdefault("XLA_FLAGS", "--xla_backend_optimization_level=0")
#: Tests share the cores, where a thread that spins takes the time of the one that it waits for: small operations of
#: PyTorch then cost twenty times as much. OpenBLAS's threads spin at the start of every process that imports numpy.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
# The peers of tests must not ask this machine's logind for an inhibitor or for its logins.
os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = "unix:path=/dev/null/no-bus"
# Nor may they download and compile llama.cpp. Tests drop `MESH_*` variables, and sites would remember one.
os.environ["PIP_NO_INDEX"] = "1"
#: The same examples in every run, so that a test fails for what was changed.
#: `--hypothesis-profile=explore` draws others.
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("isthmus", settings.get_profile("explore"), derandomize=True)
settings.load_profile("isthmus")
#: Hypothesis also draws the literals of all modules that are imported, so the examples would depend on which tests a
#: worker has run before. It has no setting against that.
providers._get_local_constants = lambda: providers._local_constants

#: The deadline of a test that is marked `long`. pyproject.toml has that of the others.
LONG_TIMEOUT_S = 3 * 3600


class FailurePrinter:
    """A plugin that prints each failure and its output at once, because a run may be stopped before its summary."""

    def __init__(self, config):
        self._config = config

    def pytest_runtest_logreport(self, report):
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None:
            terminal.write_line(f"\nFAILED in {report.when}: {report.nodeid}\n{report.longreprtext}")
            for title, text in report.sections:
                terminal.write_line(f"--- {title}\n{text}")
            terminal.flush()


def pytest_terminal_summary(terminalreporter):
    """Print what tests have recorded as their "summary", such as a coverage."""
    for report in (*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")):
        if summary := dict(getattr(report, "user_properties", ())).get("summary"):
            terminalreporter.write_line(summary)


def pytest_addoption(parser):
    parser.addoption(
        "--budget", type=float, metavar="MINUTES", help="print the slowest files, and the time beside this"
    )


def pytest_configure(config):
    # A peer lists the models in the hub's cache, so those of the developer would show up in tests.
    cache = tempfile.TemporaryDirectory(prefix="isthmus-hub-")
    config.add_cleanup(cache.cleanup)
    os.environ["HF_HUB_CACHE"] = cache.name
    # Sites remember their settings, so those of the developer and of other workers' tests would be recalled.
    data = tempfile.TemporaryDirectory(prefix="isthmus-data-", ignore_cleanup_errors=True)
    config.add_cleanup(data.cleanup)
    os.environ["XDG_DATA_HOME"] = data.name
    if not hasattr(config, "workerinput"):  # xdist's workers send their reports to this process
        config.pluginmanager.register(FailurePrinter(config))
        if budget := config.getoption("budget"):
            config.pluginmanager.register(Stopwatch(budget))


def pytest_xdist_make_scheduler(config, log):
    return FleetScheduling(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.fixture(scope="session", autouse=True)
def default_signals():
    """Children get default signals, although `nohup` ignores SIGHUP, and a script's `&` SIGINT and SIGQUIT.

    An ignored signal is inherited and a handler is not. So with a handler that does nothing, pytest survives a hang-up.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)


@pytest.fixture(scope="session")
def sites_folder():
    return Path(os.environ["XDG_DATA_HOME"], "isthmus")


@pytest.fixture(autouse=True)
def no_remembered_sites(sites_folder):
    """A command that names no site does not take one that an earlier test has started."""
    for path in (*sites_folder.glob("*/options.json"), *sites_folder.glob(".elsewhere/*")):
        path.unlink(missing_ok=True)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Imports leave little garbage, and looking for it takes a quarter of their time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def frozen_heap():
    """The collector looks once through what earlier modules left, a million objects, and not again and again."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """The global generators give a test and its fixtures the same numbers, whichever tests ran before it."""
    random.seed(item.nodeid)
    if numpy := sys.modules.get("numpy.random"):
        numpy.seed(0)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    mark_long_rows(items)
    for item in items:
        if item.get_closest_marker("long"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


@pytest.fixture
def terminal(monkeypatch):
    """`terminal(columns)` lays commands' captured output out as for a terminal of that width."""

    def use(columns):
        monkeypatch.setenv("COLUMNS", str(columns))
        monkeypatch.setattr("mesh.cli.wrapping._is_terminal", lambda stderr: True)

    return use


@pytest.fixture
def present(request, monkeypatch):
    """Sets the module's NOW, where real clocks take part: modules are imported long before their tests run."""
    monkeypatch.setattr(request.module, "NOW", time.time())
