"""Combines all subcommands in one typer application, and runs it."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Annotated, cast

import typer

from mesh.cli.frame import REPORTER, Debug, report, write_anything
from mesh.cli.site.completion import prepare
from mesh.cli.verbs import ALIASES, Sections, add_verbs
from mesh.errors import EXIT_INTERRUPTED, ConfigError
from mesh.version import VERSION

#: The base of all errors in parsing a command line. typer brings its own copy of click, or uses the installed one,
#: depending on its version; this class is in both.
_ClickError = cast("type[Exception]", typer.BadParameter.__mro__[2])


def application(verb: str = "") -> typer.Typer:
    """Build the typer application: with only the subcommand `verb` if that exists, otherwise with all subcommands."""
    app = typer.Typer(
        name="mesh",
        cls=Sections,
        help="Run one language model on devices at several sites that are far apart.\n\nTry: mesh run smollm2:135m",
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_root)
    add_verbs(app, verb)
    return app


def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version", is_eager=True, callback=lambda given: _version(asked=given), help="Print the version."
        ),
    ] = False,
    debug: Debug = False,
) -> None:
    """Declare the global options, `--version` and `--debug`, which come before the subcommand."""


def _version(*, asked: bool) -> None:
    if asked:
        print(f"isthmus {VERSION}")
        raise typer.Exit


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `arguments` defaults to the process's command line."""
    argv = list(sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if argv[0] == "help":
        argv = [*argv[1:], "--help"]
    argv[0] = ALIASES.get(argv[0], argv[0])
    # As in ollama, `--think` takes a value only after "=". typer has no such options.
    options_end = argv.index("--") if "--" in argv else len(argv)
    if argv[0] == "run":
        argv[:options_end] = ["--think=true" if word == "--think" else word for word in argv[:options_end]]
    REPORTER.configure(argv)
    write_anything()
    prepare()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # otherwise gRPC's core writes its own lines to stderr
    # gRPC's own resolver waits for the name servers even if the hosts file has the name.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
    try:
        result = application(argv[0])(argv, prog_name="mesh", standalone_mode=False)
    except typer.Exit as stop:
        return stop.exit_code
    except typer.Abort:
        return EXIT_INTERRUPTED
    except _ClickError as error:
        return _usage(error)
    except Exception as error:
        return report(error)
    return result if isinstance(result, int) else 0


def _usage(error: BaseException) -> int:
    """Report a command-line parsing error as a ConfigError that points to the help, and return its exit code."""
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "mesh"
    message = error.format_message() if hasattr(error, "format_message") else str(error)
    REPORTER.trace()
    REPORTER.error(ConfigError.code, f"{message.rstrip('.')} (see `{path} --help`)")
    return ConfigError.exit_code
