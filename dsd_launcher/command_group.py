"""The layout of `dsd --help`, shell completion, and the advice for a command or a flag that `dsd` lacks."""

import click

from dsd_core.errors import UsageError
from dsd_launcher.up_options import SAVED_OPTIONS

PASS_ON = {"ignore_unknown_options": True, "help_option_names": []}
OTHER_NAMES = {
    "run": "`dsd up MODEL` serves a model, and `dsd chat` talks to it",
    "serve": "`dsd up` serves the API",
    "pull": "`dsd up MODEL` and `dsd use MODEL` download what they need",
    "list": "`dsd models` lists the models",
    "ls": "`dsd models` lists the models",
    "ps": "`dsd status` shows what runs where",
    "update": "`dsd upgrade` installs the latest version",
    "stop": "`dsd pause` frees the memory, and `dsd down` stops everything",
}
"""The advice for a user who types one of Ollama's commands."""
SECTIONS = {
    "Common commands": "up chat status use models launch down",
    "People and devices": "invite invitations revoke pair relay",
    "This machine": "pause resume service upgrade setup backup restore rm",
    "Troubleshooting": "doctor logs bench plan rebalance config",
}
"""The commands under each heading of `--help`. Any others come last."""


def _passed_on_to(name: str) -> click.Command:
    from dsd_client.__main__ import cli as client_cli
    from dsd_node.__main__ import cli as node_cli

    return (node_cli if name in ("plan", "setup") else client_cli).commands[name]


def _place_of(flag: str, command: str | None) -> str | None:
    """Return where to set a flag that a message of the node or the gateway may have advised, and that `command` lacks."""
    from dsd_client.__main__ import cli as client_cli

    key = flag.removeprefix("--")
    if command == "use" and key in SAVED_OPTIONS:
        return f"pass it to `dsd up`, as in `dsd up {flag} ...`"
    if command == "up" and key in client_cli.options:
        return f"set {key} under [client] in the settings file, which `dsd config show` names"
    return None


class CommandGroup(click.Group):
    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            if place := _place_of(error.option_name, ctx.invoked_subcommand):
                raise UsageError(f"`dsd {ctx.invoked_subcommand}` has no {error.option_name}", place) from None
            raise

    def resolve_command(self, ctx: click.Context, args: list[str]) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in OTHER_NAMES and not ctx.resilient_parsing:
            raise UsageError(f"there is no `dsd {args[0]}`", OTHER_NAMES[args[0]])
        name, command, rest = super().resolve_command(ctx, args)
        if ctx.resilient_parsing and name and command and command.context_settings is PASS_ON:
            command = _passed_on_to(name)  # The shell is completing, and only that command knows the options.
        return name, command, rest

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by `SECTIONS`, each with its whole first sentence, and then the options."""
        rest, width = dict(self.commands), max(map(len, self.commands))
        for heading, names in {**SECTIONS, "Other commands": " ".join(rest)}.items():
            rows = [(name.ljust(width), rest.pop(name).get_short_help_str(200)) for name in names.split() if name in rest]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)
        click.Command.format_options(self, ctx, formatter)
