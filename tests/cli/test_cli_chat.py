"""`run`, `chat` and `serve` against the fake peer: what is begun, said, kept and ended."""

import io
import os
import pty
import select
import signal
import subprocess
import sys
import termios
import time

import pytest

from mesh.cli import main
from mesh.cli.models.chat_output import ReplyPrinter
from mesh.client.blocking import Mesh
from mesh.errors import ModelError
from mesh.names.quantised import with_suggestion
from mesh.protocol.options import NO_MAX_TOKENS

MESH = [sys.executable, "-m", "mesh.cli"]
ANSWER = "The sea is wide and old."


@pytest.fixture(autouse=True)
def _nothing_piped(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO())


def test_run_loads_a_model_answers_and_lets_it_stay_for_a_while(peer, capsys):
    assert main(["run", "org/model", "Hello", "--system", "Be brief."]) == 0
    assert capsys.readouterr().out == f"{ANSWER}\n"
    assert [each.role for each in peer.generated[0].chat.messages] == ["system", "user"]
    assert [(each.unless_shared, each.keep_alive_s) for each in peer.cancels] == [(True, 300)]
    assert main(["run", "org/model", "Hello", "--keep"]) == 0 and len(peer.cancels) == 1
    assert peer.jobs["job-2"].state == "ready" and "job job-2 continues" in capsys.readouterr().err
    assert main(["run", "cut/after3", "Hello"]) == 8
    assert main(["run", "bad/worker", "Hello"]) == 14
    assert main(["run", "org/model", "Hello", "--keep-alive", "0"]) == 0
    assert [each.keep_alive_s for each in peer.cancels] == [300, 300, 0, 0]


def test_run_uses_another_sites_job_where_there_is_no_room_for_a_second(peer, capsys):
    assert main(["submit", "large/model"]) == 0
    assert main(["run", "large/model", "Hello"]) == 0
    said = capsys.readouterr()
    assert said.out.endswith(f"{ANSWER}\n") and "job job-1 of berlin answers" in said.err
    assert not peer.cancels, "it is not this command's to end"
    assert main(["run", "large/model", "Hello", "--constraint", "max_sites=1"]) == 6
    peer.jobs["job-1"].model = "model"  # of a path other sites tell the last part
    assert main(["run", "./large/model", "Hello"]) == 0


@pytest.mark.parametrize(("is_terminal", "typed", "code"), [(True, "y", 0), (True, "", 5), (False, "y", 5)])
def test_a_terminal_offers_the_quantised_file_that_an_error_names(peer, capsys, monkeypatch, is_terminal, typed, code):
    def gated(mesh, model, *more, submit=Mesh.submit, **options):
        if model == "llama3.2":
            raise with_suggestion(ModelError("set HF_TOKEN"), "meta-llama/Llama-3.2-3B-Instruct", 3 << 30)
        return submit(mesh, model, *more, **options)

    monkeypatch.setattr(Mesh, "submit", gated)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: is_terminal)
    assert main(["run", "llama3.2", "Hello"]) == code
    assert [job.model for job in peer.jobs.values()] == ["llama3.2:3b-q4_k_m"] * (not code)


def test_run_takes_the_name_that_a_job_was_given(peer, capsys):
    assert main(["submit", "org/model"]) == 0
    peer.jobs["job-1"].names.append("gpt-4o")
    assert main(["run", "gpt-4o", "Hello"]) == main(["run", "job-1", "Hello"]) == 0
    assert (len(peer.submitted), peer.generated[0].job, peer.cancels) == (1, "job-1", [])


def test_a_message_may_come_through_a_pipe(peer, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("from a pipe"))
    assert main(["run", "org/model"]) == 0
    assert peer.generated[0].chat.messages[0].content == "from a pipe"
    assert main(["run", "org/model"]) == 3  # the pipe is empty now
    assert len(peer.jobs) == 1 and "there is no message" in capsys.readouterr().err


def test_generate_takes_the_only_job_and_begins_none(peer, capsys):
    assert main(["generate", "", "Hello"]) == 7
    assert "start one with `mesh run MODEL`" in capsys.readouterr().err
    main(["submit", "org/model"])
    assert main(["generate", "", "Hello"]) == main(["generate", "model", "Hello"]) == 0
    assert len(peer.generated) == 2 and peer.jobs["job-1"].state == "ready"


def converse(spawn, peer, *lines):
    """Type a line at each prompt. Returns the messages of each request, and what the chat wrote to stderr."""
    main(["submit", "org/model"])
    ours, theirs = pty.openpty()
    process = spawn(
        [*MESH, "run", "job-1"], stdin=theirs, stdout=theirs, stderr=subprocess.PIPE, env={**os.environ, "TERM": "dumb"}
    )
    os.close(theirs)
    deadline = time.monotonic() + 60
    for line in lines:
        shown = b""
        while not shown.endswith((b">>> ", b"... ")) or termios.tcgetattr(ours)[3] & termios.ICANON:
            assert time.monotonic() < deadline, shown
            shown += os.read(ours, 4096) if select.select([ours], [], [], 0.01)[0] else b""
        os.write(ours, f"{line}\n".encode())
    _, err = process.communicate(timeout=30)
    os.close(ours)
    assert process.returncode == 0, err
    return [[message.content for message in request.chat.messages] for request in peer.generated], err.decode()


def test_a_conversation_remembers_until_it_is_told_to_forget(spawn, peer):
    said, _ = converse(spawn, peer, "One", "Two", "/clear", "Three", "/bye")
    assert said == [["One"], ["One", ANSWER, "Two"], ["Three"]]


def test_a_paste_and_a_quoted_block_are_one_message_each(spawn, peer):
    paste = "\x1b[200~  Summarise:\n/bye\nThe dog ran.\x1b[201~"
    said, _ = converse(spawn, peer, paste, '"""', "One", "", "/clear", '"""', '"""/help"""', "/bye")
    assert [messages[-1] for messages in said] == ["  Summarise:\n/bye\nThe dog ran.", "One\n\n/clear", "/help"]


def test_a_paste_that_the_terminal_does_not_mark_is_one_message(spawn, peer):
    lines = ["Summarise:", "", "\tThe cat sat.", "/tmp", *["The dog ran."] * 90]  # more than one read
    said, _ = converse(spawn, peer, *(end.join(lines) for end in ("\r", "\n", "\r\n")), "One\n/clear\nTwo\n/bye")
    assert [messages[-1] for messages in said] == [*["\n".join(lines)] * 3, "One", "Two"]


def test_commands_never_reach_the_model_and_paths_do(spawn, peer):
    said, err = converse(spawn, peer, "/?", "/help", "/load x", "/set system Be brief", "/clear", "/etc/hosts", "/exit")
    assert said == [["Be brief", "/etc/hosts"]]
    assert err.count("forget the conversation") == 2 and "unknown command '/load x'" in err


@pytest.mark.parametrize(
    "command",
    [
        ("run", "org/model"),
        ("generate", "--chat", "--model", "org/model"),
        ("generate", "--json", "--model", "org/model"),
    ],
)
def test_an_answer_that_is_cut_off_says_so(peer, capsys, command):
    assert main([*command, "Hello"]) == 0
    assert "cut off" not in capsys.readouterr().err
    assert peer.generated[0].max_tokens == (128 if "--json" in command else NO_MAX_TOKENS)
    assert main([*command, "Hello", "--max-tokens", "2"]) == 0
    assert "cut off after 2 tokens" in capsys.readouterr().err


def test_a_background_command_ends_without_the_interpreters_shutdown(spawn, peer):
    code = (
        "import atexit, signal; from mesh.cli import main; "
        "signal.signal(signal.SIGINT, signal.SIG_IGN); atexit.register(print, 'shutdown'); main()"
    )
    process = spawn([sys.executable, "-c", code, "serve", "slow/load"], stdout=subprocess.PIPE)
    assert peer.watched.wait(20)
    process.terminate()
    assert (process.communicate(timeout=20)[0], process.returncode) == (b"", 143)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_serve_says_where_tools_find_the_model_and_ends_it_when_it_is_stopped(spawn, peer, number):
    process = spawn([*MESH, "serve", "slow/watch", "--name", "gpt-4o"], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    lines = [process.stdout.readline().strip() for _ in range(3)]
    assert lines == [
        "gpt-4o is served by berlin -> oslo, as job job-1", "point tools at http://127.0.0.1:7780/v1", "ready"
    ]  # fmt: skip
    process.send_signal(number)
    process.communicate(timeout=20)
    assert process.returncode == 128 + number and peer.jobs["job-1"].state == "cancelled"
    assert peer.submitted[0].name == "gpt-4o"


@pytest.mark.parametrize(
    "command",
    [["serve", "slow/load"], ["run", "slow/load", "Hello"], ["generate", "--model", "slow/load", "Hello"]],
)
def test_sigterm_while_a_model_loads_takes_the_submission_back(spawn, peer, command):
    process = spawn([*MESH, *command], stderr=subprocess.PIPE)
    assert peer.watched.wait(20)
    process.terminate()
    _, err = process.communicate(timeout=20)
    assert (process.returncode, err) == (143, b"job job-1 was cancelled\n")


def test_run_starts_no_second_job_while_another_site_loads_the_model(peer, capsys, monkeypatch):
    monkeypatch.setattr("mesh.client.blocking.Job.tokenize", lambda job, prompt: [1])
    assert main(["submit", "tern"]) == 0
    peer.jobs["job-1"].state, peer.jobs["job-1"].owner = "loading", "oslo"
    assert main(["run", "tern", "Hello"]) == 0
    assert list(peer.jobs) == ["job-1"] and "tern is job job-1" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "template_json", "effort"),
    [
        ((), "", ""),
        (("--think",), '{"enable_thinking": true}', ""),
        (("--think=false",), '{"enable_thinking": false}', ""),
        (("--think=high",), "", "high"),
    ],
)
def test_think_reaches_the_template_and_takes_no_message_for_its_value(peer, words, template_json, effort):
    assert main(["run", "org/model", *words, "Hello"]) == 0
    (request,) = peer.generated
    assert request.chat.messages[0].content == "Hello" and request.HasField("text_options") == bool(words)
    assert (request.text_options.template_json, request.text_options.reasoning_effort) == (template_json, effort)


def test_thinking_is_switched_within_a_conversation(spawn, peer):
    converse(spawn, peer, "/set nothink", "One", "/set think", "Two", "/set think low", "Three", "/bye")
    asked = [each.text_options.template_json or each.text_options.reasoning_effort for each in peer.generated]
    assert asked == ['{"enable_thinking": false}', '{"enable_thinking": true}', "low"]


@pytest.mark.parametrize(
    ("reply", "opened", "reasoning"),
    [
        ("<think>\nTwo and two.\n</think>\n\n4", "", "Two and two."),
        ("Two and two.</think>4", "</think>", "Two and two."),
        ("Two and two.[/THINK]4", "[/THINK]", "Two and two."),
        ("Two and two.</think>\n\n4", "[/THINK]", "Two and two."),
        ("<think>\n\n</think>\n\n4", "", ""),
    ],
)
def test_reasoning_is_shown_apart_from_the_answer(capsys, reply, opened, reasoning):
    printer = ReplyPrinter(raw=False)
    for character in reply:
        printer.add(character, opened)
    printer.finish()
    assert capsys.readouterr() == ("4\n", reasoning and f"Thinking...\n{reasoning}\n...done thinking.\n\n")
    assert printer.answer == "4"
