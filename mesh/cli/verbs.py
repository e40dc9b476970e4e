"""The registry of subcommands ("verbs"), by section of `mesh --help`. A command imports only its own module."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final, cast

import typer
from typer.core import TyperGroup

from mesh.cli.frame import guarded

#: The location of a subcommand's function: `MODULE:FUNCTION` within this package.
Place = str


class VerbGroup(dict[str, Place]):
    """A subcommand with its own subcommands."""

    def __init__(self, about: str, /, **places: Place) -> None:
        super().__init__(places)
        self.about = about


SECTIONS: Final[dict[str, dict[str, Place | VerbGroup]]] = {
    "Start here": {
        "run": "models.chat:run",
        "list": "models.library:list_",
        "ps": "models.jobs:ps",
        "stop": "models.library:stop",
        "up": "site.up:up",
    },
    "Models": {
        "serve": "models.chat:serve",
        "submit": "models.jobs:submit",
        "apply": "models.updates:apply",
        "rollback": "models.updates:rollback",
        "generate": "models.jobs:generate",
        "explain": "models.explain:explain",
        "verify": "models.verify:verify",
        "cancel": "models.jobs:cancel",
        "pull": "models.pull:pull",
        "rm": "models.library:remove",
        "grant": "models.jobs:grant",
        "models": "view.status:models",
        "plan": "models.plan:plan",
        "whatif": "models.whatif:whatif",
    },
    "Training": {
        "train": "models.training:train",
        "publish": "models.training:publish",
    },
    "Tasks": {
        "task": VerbGroup(
            "Functions that run at sites: `mesh.task` in Python starts them.",
            list="models.tasks:list_",
            logs="models.tasks:logs",
            cancel="models.tasks:cancel",
        ),
    },
    "The mesh": {
        "status": "view.status:status",
        "top": "view.top:top",
        "topology": "view.status:topology",
        "events": "site.logs:events",
        "usage": "view.usage:usage",
        "rtt": "view.links:rtt",
        "reach": "view.links:reach",
    },
    "This site": {
        "join": "site.up:join",
        "down": "site.down:down",
        "autostart": "site.autostart:autostart",
        "lend": "site.pause:lend",
        "pause": "site.pause:pause",
        "resume": "site.pause:resume",
        "doctor": "site.doctor:doctor",
        "kernels": "site.kernels:kernels",
        "logs": "site.logs:logs",
        "debug": "site.bundle:debug",
        "config": VerbGroup("Look at a peer's configuration.", check="site.config:check"),
        "deploy": "site.deploy:deploy",
        "completion": "site.completion:completion",
        "demo": "site.demo:demo",
        "drill": VerbGroup(
            "Break sites on purpose, and see what it costs.", list="site.drill:list_", run="site.drill:run"
        ),
    },
    "Who may take part": {
        "cluster": VerbGroup(
            "Create a cluster, and back up its authority.",
            create="members.cluster:create",
            open="members.cluster:open_",
            close="members.cluster:close",
            backup="members.cluster:backup",
            restore="members.cluster:restore",
            audit="members.cluster:audit",
        ),
        "members": "members.sites:members",
        "forget": "members.forget:forget",
        "drain": "members.drain:drain",
        "undrain": "members.drain:undrain",
        "invite": "members.sites:invite",
        "revoke": "members.sites:revoke",
        "trust": "members.trust:trust",
        "untrust": "members.trust:untrust",
        "rotate": "members.sites:rotate",
        "guest": VerbGroup(
            "Let a friend without a site use the models.", add="members.guests:add", close="members.guests:close"
        ),
        "token": VerbGroup(
            "Access tokens for users of the API.",
            create="members.tokens:create",
            key="members.tokens:key",
            list="members.tokens:show",
        ),
    },
}

#: Other spellings of verbs, as in ollama and docker.
ALIASES: Final = {"ls": "list", "remove": "rm", "version": "--version"}
#: What to type in place of the verbs of other tools.
HINTS: Final = {
    "show": "`mesh plan MODEL` shows where a model would run, and `mesh explain JOB` how one is served",
    "start": "`mesh up` starts this site's peer, and `mesh run MODEL` a model",
}


class Sections(TyperGroup):
    """A typer group that lists its commands by section in `--help`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the subcommand, or fail with a hint if it is another tool's verb. Called by click."""
        if args[0] in HINTS and self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}: {HINTS[args[0]]}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the command list of `mesh --help`, grouped into titled sections. Called by click."""
        for title, verbs in SECTIONS.items():
            commands = ((verb, self.get_command(ctx, verb)) for verb in verbs)
            lines = [(verb, command.get_short_help_str(90)) for verb, command in commands if command is not None]
            with formatter.section(title):
                formatter.write_dl(lines)


def add_verbs(app: typer.Typer, wanted: str) -> None:
    """Register only the subcommand `wanted`, or all if there is none of that name. Registering all is slow."""
    every = {verb: place for verbs in SECTIONS.values() for verb, place in verbs.items()}
    for verb, place in {wanted: every[wanted]}.items() if wanted in every else every.items():
        if isinstance(place, VerbGroup):
            group = typer.Typer(name=verb, help=place.about, no_args_is_help=True, rich_markup_mode=None)
            for name, within in place.items():
                _add(group, name, within)
            app.add_typer(group)
        else:
            _add(app, verb, place)


def _add(app: typer.Typer, verb: str, place: Place) -> None:
    module, _, function = place.partition(":")
    found = import_module(f"mesh.cli.{module}")
    settings = cast("dict[str, Any]", getattr(found, "SETTINGS", {}))
    app.command(verb, **settings)(guarded(getattr(found, function)))
