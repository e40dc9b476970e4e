"""Reads a chat's messages and /commands from a terminal. The commands are named as in ollama."""

from __future__ import annotations

import re
import select
from collections.abc import Iterator
from itertools import islice
from typing import Any

from prompt_toolkit import PromptSession
from prompt_toolkit.filters import is_searching
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys

from mesh.cli.frame import note
from mesh.protocol.options import THINK_LEVELS

_QUOTES = '"""'
#: A slash and one word. A path such as /etc/hosts begins a message.
_COMMAND = re.compile(r"/(\?|[A-Za-z]*)( |$)")
#: What may be typed ahead during an answer, and is no part of the line before: a command, Ctrl-C or Ctrl-D.
_TYPED_AHEAD = re.compile(r"/(bye|exit|quit|clear)\s|[\x03\x04]")
#: Text that follows Enter within this time was pasted.
_PASTE_GAP_S = 0.03
_HELP = f"""\
/clear            forget the conversation
/set system TEXT  set the system message
/set think        reason before answering; low, medium or high may follow
/set nothink      answer at once
/bye, /exit       end the chat, as Ctrl-D does
/help, /?         show this list
{_QUOTES}               begin or end a message of several lines; a paste is one message
Ctrl-C            stop an answer, or drop what you typed"""


def typed_messages(history: list[dict[str, Any]], options: dict[str, Any]) -> Iterator[str]:
    """Yield the user's messages until `/bye` or EOF. Other commands change the chat's `history` and `options`."""
    keys = KeyBindings()
    for key in ("enter", "c-j"):
        keys.add(key, filter=~is_searching, eager=True)(_on_enter)  # else a dumb terminal's own binding wins
    keys.add("tab")(lambda event: event.current_buffer.insert_text("\t"))  # pasted code keeps its tabs
    session = PromptSession[str](enable_suspend=True, key_bindings=keys)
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
            case ["/set", "think" | "nothink" as switch]:
                options["think"] = switch == "think"
                note(f"thinking is {'on' if options['think'] else 'off'}")
            case ["/set", "think", level] if level in THINK_LEVELS:
                options["think"] = level
                note(f"thinking is {level}")
            case _:
                note(f"unknown command {text.strip()!r}: /help lists the commands")


def _on_enter(event: KeyPressEvent) -> None:
    """Send the message, unless more text follows at once: not every terminal marks a paste."""
    buffer, queue = event.current_buffer, event.key_processor.input_queue
    if not queue and select.select([event.app.input.fileno()], [], [], _PASTE_GAP_S)[0]:
        queue.extend(event.app.input.read_keys())
    following = "".join(key.data for key in islice(queue, 16) if key.key != Keys.CPRResponse)
    if event.data == "\r" and following.startswith("\n"):
        return  # CRLF is one line break
    if not following or _TYPED_AHEAD.match(following) or _COMMAND.match(buffer.text):
        buffer.validate_and_handle()
    else:
        buffer.insert_text("\n")


def _read_block(session: PromptSession[str], text: str) -> str:
    """Append lines to `text` up to the closing quotes, and return it without them."""
    while not text.rstrip().endswith(_QUOTES):
        text += "\n" + session.prompt("... ")
    return text.rstrip().removesuffix(_QUOTES)
