"""The settings of sleep and wake: commands, and an entry of `wake`, which says how this site starts another."""

from __future__ import annotations

import json
import re
import shlex
from typing import Annotated, Final

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, field_validator, model_validator
from pydantic_settings import NoDecode

#: The most sites that one site wakes: gossip publishes the state of each.
MAX_WOKEN: Final = 64
#: How long a site with a `sleep_command` is idle before it runs that, unless `sleep_after_s` says otherwise.
SLEEP_AFTER_S: Final = 600.0


def _arguments(value: object) -> object:
    """Parse a command: a list of arguments, also as JSON, or a line that is split as a shell would split it."""
    if isinstance(value, str):
        try:
            value = json.loads(value) if value.lstrip().startswith("[") else shlex.split(value)
        except ValueError:
            raise ValueError('write a list of arguments, such as ["systemctl", "suspend"]') from None
        if isinstance(value, list) and {"|", "&&", "||", ";", ">"}.intersection(map(str, value)):
            raise ValueError('no shell runs it: put it into a script, or write ["sh", "-c", "..."]')
    if isinstance(value, list | tuple) and any("\0" in str(each) for each in value):
        raise ValueError("an argument has a null character")
    return value


def _program(command: tuple[str, ...]) -> list[str]:
    """A command without its arguments, which may hold keys: the configuration is included in bug reports."""
    return [*command[:1], *("..." for _ in command[1:2])]


Command = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_arguments), PlainSerializer(_program, when_used="json")]


class WakeMethod(BaseModel):
    """How a site is started: by a magic packet to its `mac`, or by a `command`. `{site}` in a command is its name.

    The `stop_command` runs if the site's peer has not come after `timeout_s`, or does not stop when its lease ends.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    mac: str = ""
    command: Command = ()
    stop_command: Command = ()
    timeout_s: float = Field(default=300.0, ge=1.0, le=86400.0)

    @model_validator(mode="before")
    @classmethod
    def _table(cls, value: object) -> object:
        if not isinstance(value, dict):
            raise ValueError('write a table for each site, such as [wake.pc] with mac = "00:11:22:33:44:55"')
        for key in sorted(value.keys() - cls.model_fields.keys()):
            raise ValueError(f"a site has no key {key}; known are {', '.join(cls.model_fields)}")
        if value.get("mac") and value.get("command"):
            raise ValueError("give a site a mac or a command, not both")
        return value

    @field_validator("mac")
    @classmethod
    def _mac(cls, mac: str) -> str:
        digits = re.sub(r"[:.-]", "", mac.strip().lower())
        if mac and not re.fullmatch(r"[0-9a-f]{12}", digits):
            raise ValueError(f"{mac!r:.40} is no MAC address: write six bytes, such as 00:11:22:33:44:55")
        return ":".join(re.findall("..", digits))

    def start_for(self, site: str) -> tuple[str, ...]:
        """The arguments that start a site."""
        return tuple(each.replace("{site}", site) for each in self.command)

    def stop_for(self, site: str) -> tuple[str, ...]:
        """The arguments that stop a site."""
        return tuple(each.replace("{site}", site) for each in self.stop_command)
