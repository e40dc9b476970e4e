"""Code shared by all commands: the common options, output helpers, and the mapping of errors to exit codes."""

from __future__ import annotations

import codecs
import errno
import functools
import inspect
import io
import json
import os
import re
import sys
import traceback
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from mesh.cli.advice import for_command
from mesh.cli.interrupt import INTERRUPT
from mesh.common.environment import unknown_variables
from mesh.common.user_text import read_secret
from mesh.errors import BY_ADDRESS, EXIT_INTERRUPTED, ConfigError, MeshError, one_line
from mesh.redaction import SECRET_PREFIX, redacted

#: A shell reports death by a signal as this offset plus the signal's number.
_OF_SIGNALS = 128
EXIT_BROKEN_PIPE = _OF_SIGNALS + 13

MAX_SECRET_CHARACTERS = 16 << 10

#: sysexits.h, EX_SOFTWARE: an internal error, as opposed to a user's mistake.
EXIT_INTERNAL = 70
#: sysexits.h, EX_IOERR, and the errno values of a full disk or quota, including the disk that stdout is redirected to.
EXIT_DISK_FULL, _DISK_FULL = 74, (errno.ENOSPC, errno.EDQUOT)

Peer = Annotated[
    str | None,
    typer.Option("--peer", metavar="HOST:PORT", help="The peer to ask [default: $MESH_PEER, else your peer here]."),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON; an error is JSON too, on stderr.")]
Debug = Annotated[bool, typer.Option("--debug", help="Show a stack trace with an error.")]


class Reporter:
    """The printer of a command's errors and warnings, as text or JSON."""

    def __init__(self) -> None:
        self.json = False
        self.debug = False
        #: The options of the command that runs; None until it is known.
        self.options: Collection[str] | None = None

    def configure(self, arguments: Sequence[str]) -> None:
        """Look for `--json` and `--debug` before parsing, so that they also apply to parsing errors."""
        options = arguments[: arguments.index("--")] if "--" in arguments else arguments
        # `mesh demo` takes a file after --json, and reports errors itself.
        self.json = "--json" in options and options[0] != "demo"
        self.debug = "--debug" in options
        self.options = None

    def error(self, code: str, message: str) -> None:
        """Print an error as one line on stderr."""
        message = redacted(one_line(message)).replace(BY_ADDRESS, "with --peer")
        if self.options is not None:
            message = for_command(message, self.options)
        line = json.dumps({"error": code, "message": message}) if self.json else f"error: {message}"
        print(line, file=sys.stderr, flush=True)

    def warn(self, messages: Sequence[str]) -> None:
        """Print each warning as one line on stderr."""
        for message in map(one_line, messages):
            note(json.dumps({"warning": message}) if self.json else f"warning: {message}")

    def trace(self) -> None:
        """Print the traceback of the current exception if `--debug` is given."""
        if self.debug:
            note(redacted(traceback.format_exc().rstrip()))


REPORTER = Reporter()


def guarded[**P](function: Callable[P, None]) -> Callable[P, None]:
    """Decorate a CLI command so that an exception becomes one line on stderr and an exit code, not a traceback."""

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        REPORTER.options = [f"--{name.replace('_', '-')}" for name in inspect.signature(function).parameters]
        try:
            if not REPORTER.json:
                REPORTER.warn(unknown_variables(os.environ))
            function(*args, **kwargs)
            if REPORTER.json:  # only now, so that the document of an error stands alone on stderr
                REPORTER.warn(unknown_variables(os.environ))
            sys.stdout.flush()
        except typer.Exit:
            raise
        except BaseException as error:
            raise typer.Exit(report(error)) from None

    return run


def report(error: BaseException) -> int:
    """Print `error` and return its exit code. SystemExit is re-raised."""
    while isinstance(error, BaseExceptionGroup):  # unwrap trio's exception groups, which mean nothing to a user
        error = (error.subgroup(MeshError) or error).exceptions[0]
    if isinstance(error, SystemExit):
        if isinstance(error.code, int) and error.code > _OF_SIGNALS:
            INTERRUPT.end(error.code)  # exit here, as for Ctrl-C below
        raise error
    if isinstance(error, KeyboardInterrupt):
        REPORTER.trace()
        INTERRUPT.end(EXIT_INTERRUPTED)  # exit here, before destructors of the interrupted code can run
        return EXIT_INTERRUPTED
    if isinstance(error, BrokenPipeError):
        # Nobody reads our output any more. Python would still flush stdout at exit, and fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_BROKEN_PIPE
    REPORTER.trace()
    if isinstance(error, MeshError):
        REPORTER.error(error.code, str(error))
        return error.exit_code
    if isinstance(error, OSError) and error.errno in _DISK_FULL:
        REPORTER.error(
            "disk-full",
            f"cannot write {error.filename or 'the output'}: {error.strerror}; free some space, and run it again",
        )
        return EXIT_DISK_FULL
    REPORTER.error("internal", f"internal: {type(error).__name__}: {error} (run again with --debug for the trace)")
    return EXIT_INTERNAL


def secret(option: str, given: str | None, variable: str) -> str | None:
    """Read a secret from the file `given` ("-": standard input), or else from the environment `variable`; None if
    neither is set.

    Every user of a machine can read all command lines, so a secret passed directly as the value of `option` is refused.
    The variable holds either the secret or a file name. Raises ConfigError.
    """
    from mesh.identity.packing import embedded

    if given is None:
        held = os.environ.pop(variable, "").strip()  # child processes must not inherit the secret
        held = embedded(held) or held
        if not held or SECRET_PREFIX.match(held):
            return held or None
        option, given = variable, held
    if SECRET_PREFIX.match(given) or embedded(given):
        raise ConfigError(
            f"{option} takes a file, or - for standard input: all users of this machine can read a command line, and "
            f"may have read this one. Ask for a new secret, and give it in a file or in {variable}"
        )
    try:
        if given == "-":
            stream = getattr(sys.stdin, "buffer", None) or io.BytesIO(sys.stdin.read(MAX_SECRET_CHARACTERS).encode())
            text = read_secret(stream, 2 * MAX_SECRET_CHARACTERS)
        else:
            with Path(given).expanduser().open("rb") as file:
                text = read_secret(file, 2 * MAX_SECRET_CHARACTERS)
        return embedded(text) or text
    except (OSError, ValueError) as error:
        raise ConfigError(f"{option}: {given} cannot be read ({getattr(error, 'strerror', None) or error})") from None


def print_json(document: Any) -> None:
    """Print a result on stdout: indented on a terminal, else one line. Escapes characters that it cannot write."""
    plain = codecs.lookup(getattr(sys.stdout, "encoding", None) or "utf-8").name != "utf-8"
    text = json.dumps(document, indent=2 if sys.stdout.isatty() else None, ensure_ascii=plain)
    # JSON does not escape these, and terminals interpret some of them as commands.
    print(re.sub("[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text), flush=True)


def write_anything() -> None:
    """Make stdout and stderr escape characters that their encoding cannot represent, instead of raising."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def note(text: str) -> None:
    """Print a remark on stderr. If that is on a full disk, the command goes on without it."""
    with suppress(OSError):
        print(printable(text), file=sys.stderr, flush=True)


def printable(text: str) -> str:
    """Strip control characters except newline and tab, so that untrusted text cannot control the terminal."""
    return "".join(char for char in text if char in "\n\t" or not (ord(char) < 32 or 127 <= ord(char) < 160))
