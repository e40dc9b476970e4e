"""The polkit rule with which a service's account may run its `sleep_command` while nobody is logged in. Pure.

The actions are those of org.freedesktop.login1(5). The rule does not let the account ignore an inhibitor.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mesh.daemon.power.logind import words_of

#: logind's action for each verb of systemctl that stops a machine.
_ACTIONS: Final = {
    "poweroff": "power-off",
    "suspend": "suspend",
    "hibernate": "hibernate",
    "hybrid-sleep": "hibernate",
    "suspend-then-hibernate": "hibernate",
}
_HEAD: Final = "`mesh autostart` wrote this file, and `mesh autostart --off` removes it."


def actions_of(command: Sequence[str]) -> list[str]:
    """The polkit actions that a command needs; none unless it calls systemctl to stop the machine."""
    words = words_of(command)
    names = {_ACTIONS[word] for word in words if word in _ACTIONS and "systemctl" in words}
    return [f"org.freedesktop.login1.{name}{suffix}" for name in sorted(names) for suffix in ("", "-multiple-sessions")]


def rule(account: str, actions: Sequence[str]) -> str:
    """The text of a `.rules` file that allows `actions` to `account`: see polkit(8)."""
    return (
        f"// {_HEAD}\n"
        "polkit.addRule(function (action, subject) {\n"
        f"    if (subject.user === {json.dumps(account)} && {json.dumps(list(actions))}.indexOf(action.id) >= 0) {{\n"
        "        return polkit.Result.YES;\n"
        "    }\n"
        "});\n"
    )


def local_authority(account: str, actions: Sequence[str]) -> str:
    """The same as a `.pkla` file, which polkit 0.105 of Ubuntu 22.04 reads instead: see pklocalauthority(8)."""
    identity = account.replace("\\", "\\\\").replace(";", "\\;")
    results = "".join(f"Result{login}=yes\n" for login in ("Any", "Inactive", "Active"))
    return f"# {_HEAD}\n[Isthmus]\nIdentity=unix-user:{identity}\nAction={';'.join(actions)}\n{results}"
