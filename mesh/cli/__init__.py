"""The `mesh` command. `main` is its entry point; each module has a group of subcommands.

Results go to stdout, everything else to stderr. An error is one line, `error: ...`, and the exit code of its class in
`mesh.errors`. With `--json` that line is `{"error": CODE, "message": TEXT}`, also on stderr, so stdout holds a result
or nothing. `--debug` shows the trace. Ctrl-C ends a command with 130, a closed pipe with 141, an internal error with 70
(sysexits' EX_SOFTWARE).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from mesh.errors import EXIT_INTERRUPTED, FINAL_EXITS, UNDER_LAUNCHD, ConfigError

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code.

    If `arguments` is None, the process's own command line is used, and the process exits when the command ends.
    """
    if sys.platform == "win32":  # before the modules that need POSIX are imported
        print("error: Isthmus runs on Linux and macOS; on Windows, install it inside WSL2", file=sys.stderr)
        return ConfigError.exit_code
    from mesh.cli.interrupt import INTERRUPT

    is_under_launchd = os.environ.pop(UNDER_LAUNCHD, "")  # the peer's children must not inherit it
    if arguments is None:
        INTERRUPT.install()
    try:
        # Imported here, so that Ctrl-C while the command is loading leaves no trace either.
        from mesh.cli.app import main as run

        code = run(arguments)
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
    code = 0 if is_under_launchd and code in FINAL_EXITS else code
    INTERRUPT.end(code)
    return code
