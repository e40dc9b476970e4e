"""The command as a process: start-up time, signals, pipes, and the verbs that hand over to others."""

import functools
import os
import shlex
import signal
import subprocess
import sys
from importlib.metadata import EntryPoint, EntryPoints
from pathlib import Path

import pytest

from mesh.cli import main
from mesh.cli.constraints import parse
from mesh.cli.verbs import SECTIONS, VerbGroup
from mesh.errors import ConfigError

MESH = [sys.executable, "-c", "import sys; from mesh.cli import main; sys.exit(main())"]


def test_help_needs_no_network_library():
    code = (
        "import sys; from mesh.cli import main; main(['--help']); "
        "print(*{'grpc', 'trio', 'torch', 'networkx', 'pydantic'} & set(sys.modules), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert done.stderr.strip() == ""
    for verb in ("up", "status", "topology", "plan", "submit", "generate", "ps", "cancel", "demo"):
        assert f"\n  {verb} " in done.stdout


def test_help_begins_with_five_commands(capsys):
    assert main(["help"]) == 0
    text = capsys.readouterr().out
    first = text.partition("Start here:\n")[2].partition("\n\n")[0]
    assert [line.split()[0] for line in first.splitlines() if line[2] != " "] == ["run", "list", "ps", "stop", "up"]
    assert main(["help", "ps"]) == main(["version"]) == 0


@pytest.mark.parametrize(("verb", "hint"), [("show", "mesh plan MODEL"), ("start", "mesh up")])
def test_a_verb_of_another_tool_gets_a_hint(verb, hint, capsys):
    assert main([verb, "x"]) == 2
    assert hint in capsys.readouterr().err


def test_constraints_take_everyday_spellings():
    assert parse(["context=4k", "objective=fast"]) == {"context": 4096, "objective": "latency"}


@pytest.mark.parametrize("verb", ["status", "topology", "plan", "submit", "generate", "ps", "cancel"])
def test_every_verb_takes_json_and_peer(verb, capsys):
    assert main([verb, "--help"]) == 0
    text = capsys.readouterr().out
    assert "--json" in text and "--peer" in text and "--debug" in text


def test_every_verb_shows_an_example_that_it_would_take(monkeypatch, capsys):
    def nothing(function):
        return functools.wraps(function)(lambda *arguments, **options: None)

    monkeypatch.setattr("mesh.cli.verbs.guarded", nothing)
    verbs = [(verb, place) for section in SECTIONS.values() for verb, place in section.items() if verb != "demo"]
    for verb, place in verbs:
        for words in [[verb, within] for within in place] if isinstance(place, VerbGroup) else [[verb]]:
            assert main([*words, "--help"]) == 0
            text = " ".join(capsys.readouterr().out.partition("\n\n  Example: ")[2].partition("\n\n")[0].split())
            example = shlex.split(text.partition(" >")[0])
            assert example[: len(words) + 1] == ["mesh", *words] and main(example[1:]) == 0, (words, text)


SLEEPING = """
import signal, trio
from mesh.cli.frame import guarded
from mesh.cli.interrupt import INTERRUPT
from simulations.processes import ending_on_signals
async def sleep():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep, 60)
        print("ready", flush=True)
@guarded
def command():
    INTERRUPT.install()
    with ending_on_signals():
        trio.run(sleep)
command()
"""


def test_sigterm_ends_a_drill_without_a_trace(spawn):
    process = spawn([sys.executable, "-c", SLEEPING], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None and process.stdout.readline() == b"ready\n"
    process.terminate()
    assert process.communicate(timeout=20) == (b"", b"")
    assert process.returncode == 128 + signal.SIGTERM


def test_sigterm_within_the_scheduler_of_trio_ends_a_drill_likewise():
    hook = "trio.lowlevel.current_trio_token().run_sync_soon(signal.raise_signal, signal.SIGTERM)"
    script = SLEEPING.replace('print("ready", flush=True)', hook)
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (128 + signal.SIGTERM, b"")


def test_a_full_disk_behind_the_output_is_one_line():
    with Path("/dev/full").open("w") as full:
        command = [*MESH, "drill", "list"]
        done = subprocess.run(command, check=False, stdout=full, stderr=subprocess.PIPE, text=True, timeout=30)
    assert done.returncode == 74 and len(done.stderr.splitlines()) == 1
    assert "cannot write the output: No space left on device" in done.stderr


def test_ctrl_c_ends_a_stream_with_130_and_cancels_the_request(spawn, peer):
    assert main(["submit", "mute/after3", "--no-wait"]) == 0
    process = spawn([*MESH, "generate", "job-1", "x"], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stdout.read(len("The sea is")) == b"The sea is"
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=20)
    assert process.returncode == 130 and b"Traceback" not in err and b"error" not in err and out in (b"", b"\n")
    assert peer.cancelled.wait(5)


def test_ctrl_c_while_loading_says_that_the_job_goes_on_and_waits_for_no_connection(spawn, peer):
    stuck = "import time; from mesh.rpc import channel; channel.Connection.close = lambda _: time.sleep(60); "
    process = spawn(
        [sys.executable, "-c", stuck + MESH[-1], "submit", "slow/load"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert peer.watched.wait(20)  # so it knows the job's id
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=20)
    assert (process.returncode, out) == (130, b"")
    assert err == b"job job-1 goes on without this command; `mesh cancel job-1` ends it\n"


@pytest.mark.parametrize(("signals", "end_s", "code"), [(1, 0.2, 130), (2, 60.0, -signal.SIGINT)])
def test_ctrl_c_ends_what_does_not_heed_it_after_a_while_and_a_second_one_at_once(spawn, signals, end_s, code):
    # Short sleeps: Python handles a signal that comes just before a sleep only after that.
    deaf = (
        "import time; from mesh.cli import interrupt; interrupt.END_S = float(__import__('sys').argv[1])\n"
        "interrupt.INTERRUPT.install()\n"
        "while True:\n"
        "    try:\n"
        "        print(flush=True)\n"
        "        while True: time.sleep(0.05)\n"
        "    except KeyboardInterrupt: pass\n"
    )
    process = spawn([sys.executable, "-c", deaf, str(end_s)], stdout=subprocess.PIPE)
    assert process.stdout is not None
    for _ in range(signals):
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
    process.communicate(timeout=20)
    assert process.returncode == code


def test_a_closed_pipe_is_quiet(spawn, peer):
    read, write = os.pipe()
    os.close(read)
    process = spawn([*MESH, "status"], stdout=write, stderr=subprocess.PIPE)
    os.close(write)
    _, err = process.communicate(timeout=20)
    assert (process.returncode, err) == (141, b"")


def test_demo_hands_its_arguments_to_the_entry_point(monkeypatch, capsys):
    point = EntryPoint("demo", f"{__name__}:fake_demo", "isthmus.commands")
    monkeypatch.setattr("mesh.cli.site.simulated.entry_points", lambda **_: EntryPoints([point]))
    assert main(["demo", "--json", "out.json", "--seed", "3", "--help"]) == 3
    assert capsys.readouterr().out == "['--json', 'out.json', '--seed', '3', '--help']\n"


def fake_demo(arguments: list[str]) -> int:
    print(arguments)
    return 3


def test_demo_without_the_drill_says_how_to_get_it(monkeypatch, capsys):
    monkeypatch.setattr("mesh.cli.site.simulated.entry_points", lambda **_: EntryPoints())
    assert main(["demo"]) == 1
    assert capsys.readouterr().err.startswith("error: this installation brings no demo")


def test_up_passes_only_what_was_given(monkeypatch, tmp_path):
    seen = []
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("mesh.app.main.run", lambda config, on_ready, tell: seen.append(config))
    (file := tmp_path / "x.toml").write_text('region = "north"')
    assert main(["up"]) == 0
    device = "cpu,name=cpu0,threads=1,memory=209715200B"
    arguments = ["--site", "a", "--join", "h:1", "--join", "h:2", "--device", device, "--data-dir", str(tmp_path)]
    assert main(["up", *arguments, "--config", str(file)]) == 0
    given = {"site": "a", "join": ("h:1", "h:2"), "device": (device,), "data_dir": tmp_path, "region": "north"}
    assert not seen[0].model_fields_set & given.keys()
    assert {key: getattr(seen[1], key) for key in given} == given


def test_ups_errors_exit_with_their_code(capsys):
    assert main(["up", "--listen", "127.0.0.1:x"]) == ConfigError.exit_code
    assert capsys.readouterr().err.startswith("error: listen='127.0.0.1:x' from --listen")
