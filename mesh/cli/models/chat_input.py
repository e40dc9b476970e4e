"""Reads a chat's messages and /commands from a terminal. The commands are named as in ollama."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from prompt_toolkit import PromptSession

from mesh.cli.frame import note

_QUOTES = '"""'
#: A slash and one word. A path such as /etc/hosts begins a message.
_COMMAND = re.compile(r"/(\?|[A-Za-z]*)( |$)")
_HELP = f"""\
/clear            forget the conversation
/set system TEXT  set the system message
/bye, /exit       end the chat, as Ctrl-D does
/help, /?         show this list
{_QUOTES}               begin or end a message of several lines; a paste is one message
Ctrl-C            stop an answer, or drop what you typed"""


def typed_messages(history: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the user's messages until `/bye` or EOF. Other commands are applied to the chat's `history`."""
    session = PromptSession[str](enable_suspend=True)
    while True:
        try:
            text = session.prompt(">>> ").rstrip()
            is_command = "\n" not in text and _COMMAND.match(text.lstrip())
            if text.startswith(_QUOTES) and _QUOTES not in text.removeprefix(_QUOTES).removesuffix(_QUOTES):
                text = _read_block(session, text.removeprefix(_QUOTES))
        except EOFError:
            return
        except KeyboardInterrupt:
            continue
        if not is_command:
            if text.strip():
                yield text.strip("\n")  # pasted code keeps the indentation of its first line
            continue
        match text.split(maxsplit=2):
            case ["/bye" | "/exit" | "/quit"]:
                return
            case ["/help" | "/?" | "/", *_]:
                note(_HELP)
            case ["/clear"]:
                history[:] = [message for message in history if message["role"] == "system"]
            case ["/set", "system", system]:
                others = [message for message in history if message["role"] != "system"]
                history[:] = [{"role": "system", "content": system}, *others]
            case _:
                note(f"unknown command {text.strip()!r}: /help lists the commands")


def _read_block(session: PromptSession[str], text: str) -> str:
    """Append lines to `text` up to the closing quotes, and return it without them."""
    while not text.rstrip().endswith(_QUOTES):
        text += "\n" + session.prompt("... ")
    return text.rstrip().removesuffix(_QUOTES)
