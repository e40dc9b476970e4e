"""A task behaves as its function would in the user's program, in a real process that cannot read that program."""

import importlib
import json
import os
import subprocess
import sys
import textwrap
import urllib.error
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from mesh.errors import RequestError
from mesh.processes import sandbox
from mesh.tasks.client import pickling
from mesh.tasks.client.failures import error_of
from mesh.tasks.client.own_modules import is_own
from mesh.tasks.client.work import Ref, Work
from mesh.tasks.messages import TaskEnd
from mesh.tasks.shipped import ShippedProgram
from tests.support.app.task_site import site

pytestmark = pytest.mark.skipif(bool(sandbox.lacking(Path("/nowhere"))), reason="tasks cannot be confined here")

MIB = 1 << 20
SETTINGS = """
    FACTOR = 2

    def configure(factor):
        global FACTOR
        FACTOR = factor

    class Box:
        def size(self):
            return FACTOR
"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Writes modules, and imports the last one. In a name, `__` stands for a slash."""
    folder = tmp_path / "program"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(**modules):
        for name, text in modules.items():
            file = folder / f"{name.replace('__', '/').replace('INIT', '__init__')}.py"
            file.parent.mkdir(exist_ok=True)
            file.write_text(textwrap.dedent(text))
        importlib.invalidate_caches()
        return importlib.import_module(name.replace("__", "."))

    before = set(sys.modules)
    yield write
    for name in set(sys.modules) - before:
        if is_own(sys.modules[name]):
            del sys.modules[name]


@asynccontextmanager
async def tasks(tmp_path):
    """`await call(function, *arguments)` returns or raises what a future would."""
    async with site(tmp_path / "site") as run:

        async def call(function, *values, **options):
            outcome = await run("alice", function, *values, dumps=lambda f: pickling.pickled(f).pickled, **options)
            if outcome.end == TaskEnd.KEPT:
                return Ref("ams", outcome.data.hex())
            if outcome.end != TaskEnd.VALUE:
                raise error_of(Work("f", b"", b"", b""), outcome)
            return pickling.loads(outcome.data)

        yield call


async def test_own_modules_arrive_as_they_are_at_each_submission(tmp_path, program):
    main = program(
        settings=SETTINGS,
        app="""
        import settings

        def scale(number): return settings.FACTOR * number
        def configured(factor):
            settings.configure(factor)
            return settings.FACTOR, settings.Box().size()
        def size(box): return box.size()
        def large(): return settings.Box(), bytes(100_000)
        def both(pair): return pair[0].size(), settings.FACTOR
        """,
    )
    async with tasks(tmp_path) as call:
        assert await call(main.scale, 10) == 20
        older, box = await call(main.large), await call(main.settings.Box)
        assert type(box) is main.settings.Box
        main.settings.FACTOR = 5
        assert box.size() == 5  # the result has not brought its old globals home
        assert [await call(main.scale, 10), await call(main.size, box)] == [50, 5]
        assert await call(main.both, older) == (5, 5)
        assert await call(main.configured, 7) == (7, 7)
        assert await call(main.scale, 10) == 50
        importlib.reload(program(settings="FACTOR = 30"))
        assert await call(main.scale, 10) == 300


async def test_a_function_imports_own_modules_in_any_way(tmp_path, program):
    main = program(
        settings=SETTINGS,
        late="import lab.units\nVALUE = lab.units.METRE + 1",
        plugins__one="NAME = 'one'",
        lab__INIT="",
        lab__units="METRE = 100",
        lab__work="""
        import importlib

        def plain():
            import settings
            return settings.FACTOR
        def relative():
            from .units import METRE
            from . import units
            return METRE + units.METRE
        def not_loaded():
            import late
            return late.VALUE
        def by_name(name):
            return importlib.import_module("settings").FACTOR, importlib.import_module(f"plugins.{name}").NAME
        def apply(function): return function()
        """,
    )
    importlib.import_module("settings").FACTOR = 3
    async with tasks(tmp_path) as call:
        assert [await call(each) for each in (main.plain, main.relative, main.not_loaded)] == [3, 200, 101]
        assert await call(main.by_name, "one") == (3, "one")
        assert await call(main.apply, main.plain) == 3
        assert "late" not in sys.modules
        with pytest.raises(ModuleNotFoundError):  # none is left for another program
            await call(importlib.import_module, "settings")


async def test_what_cannot_be_pickled_in_a_module_matters_only_if_it_is_used(tmp_path, program):
    main = program(
        helpers="""
        import functools, sqlite3, threading

        LOCK, DATABASE, TABLE = threading.Lock(), sqlite3.connect(":memory:"), bytes(5 << 20)

        @functools.cache
        def fibonacci(n): return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
        @functools.singledispatch
        def kind(value): return "other"
        @kind.register
        def _(value: int): return "int"
        class Square:
            @functools.cached_property
            def area(self): return 4
        def double(n):
            with LOCK:
                return 2 * n
        def query(): return DATABASE.execute("select 1")
        """,
        app="""
        import helpers

        def run(n): return helpers.double(n), helpers.fibonacci(10), helpers.kind(1), helpers.Square().area
        def remembered(): return helpers.fibonacci.cache_info().currsize, helpers.fibonacci(10)
        def query(): return helpers.query()
        """,
    )
    async with tasks(tmp_path) as call:
        assert await call(main.run, 3) == (6, 55, "int", 4)
        assert await call(main.helpers.fibonacci, 10) == 55
        assert [await call(main.remembered) for _ in range(2)] == [(0, 55), (11, 55)]
        with pytest.raises(RuntimeError, match=r"helpers\.query was not sent with the task: .*sqlite3"):
            await call(main.query)
    with pytest.raises(RequestError, match=r"\(helpers\.DATABASE: make it inside the function\)"):
        pickling.pickled(main.helpers.query)
    main.helpers.DATABASE.close()


HELPERS = """
    import os

    DB_PASSWORD = os.environ.get("TASK_PASSWORD", "hunter2")
    token, FACTOR = "hunter2" if "PATH" not in os.environ else DB_PASSWORD, 2

    def connect(): return DB_PASSWORD
    def double(x): return FACTOR * x
    def on_half(x): return x // 2

    class Base:
        dsn = "postgres://kim:" + DB_PASSWORD + "@db"
    class Tool(Base):
        def open(self): return connect()
        def double(self, x): return double(x)
"""
LATE = """
    from helpers import DB_PASSWORD, FACTOR
    # The password was hunter2.
    LOGIN = {"kim": "hunter2"}

    def connect(): return LOGIN, DB_PASSWORD
    def double(x): return FACTOR * x

    if __name__ == "__main__":
        print("hunter2")
"""


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        ("lambda x: helpers.double(x) if x else x.token", "2"),
        ("lambda x: lab.inner.helpers.double(x)", "2"),
        ("lambda x: helpers.Tool().double(x)", "2"),
        ("lambda tool: tool.double(2)", "helpers.Tool()"),
        ("lambda module: module.double(2)", "helpers"),
        ("lambda name: getattr(helpers, name)(2)", "'double'"),
        ("lambda name: getattr(helpers, f'on_{name}')(8)", "'half'"),
        ("lambda callback: callback(helpers)", "lambda module: module.double(2)"),
        ("(lambda module: lambda x: module.double(x))(helpers)", "2"),
        ("lambda x: importlib.import_module('helpers').double(x)", "2"),
        ("lambda name: getattr(importlib.import_module('late'), name)(2)", "'double'"),
        ("lambda batch: [f(x) for f, x in batch][0]", "[(lambda x: helpers.double(x), 2)]"),
        *((name, "2") for name in ("imports", "imports_from", "imports_late", "imports_all")),
    ],
)
def test_a_task_takes_along_only_what_it_uses(program, function, argument):
    main = program(
        helpers=HELPERS,
        late=LATE,
        starred="from helpers import *\ndef twice(x): return double(x)",
        lab__INIT="API_KEY = 'hunter2'",
        lab__inner="import helpers\nSECRET = 'hunter2'",
        app="""
        import importlib, helpers, lab.inner

        def imports(x):
            import lab.inner as inner
            return inner.helpers.double(x)
        def imports_from(x):
            from lab import inner
            from helpers import double as twice
            return twice(x)
        def imports_late(x):
            import late
            return late.double(x)
        def imports_all(x):
            from starred import twice
            return twice(x)
        """,
    )
    made = pickling.pickled(eval(function, vars(main)))
    payload, _ = pickling.arguments([eval(argument, vars(main))], {}, lambda value: None, made)
    assert b"hunter2" not in made.pickled + payload
    shipped = ShippedProgram()
    assert shipped.call(shipped.load(made.pickled), *shipped.load(payload)) == 4


def test_a_secret_that_a_task_names_travels_and_one_that_it_computes_is_refused(program):
    helpers = program(helpers=HELPERS)

    def run(function):
        shipped = ShippedProgram()
        return shipped.call(shipped.load(pickling.pickled(function).pickled), (), {})

    assert run(lambda: helpers.Tool().open()) == run(lambda: helpers.DB_PASSWORD) == "hunter2"
    assert run(eval("lambda: vars(helpers)['FACTOR']", {"helpers": helpers})) == 2
    with pytest.raises(RuntimeError, match=r"helpers\.FACTOR was not sent with the task, whose code does not name it"):
        run(lambda: getattr(helpers, "factor".upper(), 1))


def test_a_package_that_the_site_has_installed_finds_its_data_files_there(tmp_path, program, monkeypatch):
    main = program(
        shop__INIT="from importlib.resources import files\ndef price(): return (files('shop') / 'price').read_text()",
        app="def price():\n    import shop\n    return shop.price()",
    )
    payload = pickling.pickled(main.price).pickled
    (tmp_path / "installed/shop").mkdir(parents=True)
    (tmp_path / "installed/shop/__init__.py").touch()
    (tmp_path / "installed/shop/price").write_text("3")
    monkeypatch.syspath_prepend(tmp_path / "installed")
    shipped = ShippedProgram()
    assert shipped.call(shipped.load(payload), (), {}) == "3"


def test_data_takes_its_class_along_before_any_task(tmp_path, program):
    data = pickling.dumps(program(settings=SETTINGS).Box())
    load = "import pickle, sys; print(pickle.load(sys.stdin.buffer).size(), 'mesh' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-I", "-c", load], input=data) == b"2 False\n"


@pytest.mark.parametrize("folder", ["site-packages", "target"])
def test_a_package_that_is_installed_elsewhere_is_not_an_own_module(tmp_path, folder):
    root = tmp_path / folder
    (root / "fast-1.dist-info").mkdir(parents=True)
    if folder == "target":
        (root / "fast-1.dist-info/RECORD").write_text("fast/__init__.py,,\n")

    def module(name, file):
        found = type(sys)(name)
        found.__file__ = str(root / file)
        return found

    assert not is_own(module("fast", "fast/__init__.py")) and not is_own(module("fast.core", "fast/core.py"))
    assert is_own(module("mine", "mine.py")) == (folder == "target")


async def test_an_exception_keeps_its_class_fields_and_message(tmp_path, program):
    main = program(
        app="""
        import dataclasses, io, json, subprocess, threading, urllib.error

        class Missing(Exception):
            def __init__(self, table, row):
                super().__init__(f"no row {row} in {table}")
                self.row, self.lock = row, threading.Lock()
        class Formats(KeyError):
            def __init__(self, row): super().__init__(f"no row {row}")
        @dataclasses.dataclass(frozen=True)
        class Frozen(Exception):
            code: int

        def missing(): raise Missing("scans", 7) from OSError(2, "gone", "a.txt")
        def formats(): raise Formats("x")
        def frozen(): raise Frozen(3)
        def http(): raise urllib.error.HTTPError("u", 404, "Not Found", {"a": "b"}, io.BytesIO())
        def parse(size): json.loads(" " * size + "x")
        def process(size): raise subprocess.CalledProcessError(3, ["x"], b"a" * size + b"end")
        def decode(): (b"a" * 50_000 + b"\\xff").decode()
        def group(): raise ExceptionGroup("two", [Missing("a", 1), ValueError("\\udcff")])
        def returned(): return [Missing("a", 1)]
        """
    )
    async with tasks(tmp_path) as call:

        async def raised(kind, function, *values):
            with pytest.raises(kind) as caught:
                await call(function, *values)
            return caught.value

        error = await raised(main.Missing, main.missing)
        assert (str(error), error.row, error.__cause__.filename) == ("no row 7 in scans", 7, "a.txt")
        assert str(error.__cause__) == "[Errno 2] gone: 'a.txt'"
        assert (await raised(main.Formats, main.formats)).args == ("no row x",)
        assert (await raised(main.Frozen, main.frozen)).code == 3
        with await raised(urllib.error.HTTPError, main.http) as error:  # it is a response too, and wants closing
            assert (str(error), error.code, error.headers) == ("HTTP Error 404: Not Found", 404, {"a": "b"})
        error = await raised(json.JSONDecodeError, main.parse, 50_000)
        assert error.pos == len(error.doc) - 1 == 50_000
        error = await raised(subprocess.CalledProcessError, main.process, 5 * MIB)
        assert error.returncode == 3 and error.output.endswith(b"aend") and "too large" in error.__notes__[0]
        assert (await raised(UnicodeDecodeError, main.decode)).start == 50_000
        assert (await raised(ExceptionGroup, main.group)).exceptions[0].row == 1
        assert (await call(main.returned))[0].row == 1


async def test_a_task_finds_nothing_of_the_one_before(tmp_path, program):
    main = program(
        app="""
        import decimal, logging, os, random, signal, sys, warnings

        SEEN = []

        def state():
            SEEN.append(1)
            print("printed")
            files = [name for name in os.listdir() if not name.startswith(".")]
            return (
                os.getpid(), os.getcwd(), files, dict(os.environ), sys.path, len(SEEN), len(logging.root.handlers),
                decimal.getcontext().prec, len(warnings.filters), signal.getitimer(0), signal.getsignal(14),
            )
        def draw(): return random.random()
        def disturb():
            os.mkdir("output")
            os.chdir("output")
            logging.basicConfig(filename="log")
            os.environ["MODE"] = "x"
            sys.path.append("x")
            random.seed(0)
            decimal.getcontext().prec = 3
            warnings.simplefilter("error")
            signal.signal(14, print)
            signal.alarm(50)
            sys.stdout.close()
            with open("printed", "w") as sys.stdout:
                sys.stderr = None
            os.close(1)
            return "done"
        """
    )
    async with tasks(tmp_path) as call:
        first, drawn = await call(main.state), set()
        for _ in range(2):
            assert await call(main.disturb) == "done"
            drawn.add(await call(main.draw))
        assert await call(main.state) == first and len(drawn) == 2


async def test_a_limit_is_named_with_the_option_that_raises_it(tmp_path, program):
    main = program(
        app="""
        import multiprocessing.pool, socket, threading, time

        def pool(): multiprocessing.pool.ThreadPool(2)
        def open_socket(): socket.socket()
        def threads():
            over = threading.Event()
            try:
                for _ in range(200):
                    threading.Thread(target=over.wait, daemon=True).start()
            finally:
                over.set()
        """
    )
    small = {"memory_bytes": 64 * MIB}
    async with tasks(tmp_path) as call:
        with pytest.raises(MemoryError, match=r'may use 64 MiB of memory: .* needs={"memory": "128MiB"}'):
            await call(bytearray, 100 * MIB, **small)
        for _ in range(2):  # it is not copied, and leaves nothing behind
            assert isinstance(await call(os.urandom, 40 * MIB, **small), Ref)
        with pytest.raises(RuntimeError, match=r"can't start new thread: .* needs="):
            await call(main.threads, **small)
        with pytest.raises(PermissionError, match=r"use concurrent\.futures\.ThreadPoolExecutor"):
            await call(main.pool)
        with pytest.raises(PermissionError, match=r'needs={"network": True}'):
            await call(main.open_socket)
        with pytest.raises(PermissionError, match="only in its working directory"):
            await call((tmp_path / "file").write_text, "x")
