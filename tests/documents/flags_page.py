"""Writes docs/FLAGS.md from the parsers of the three programs. `make flags` runs it."""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click

from dsd_client.__main__ import cli as client_cli
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.__main__ import cli as node_cli

PAGE = Path(__file__).parents[2] / "docs/FLAGS.md"
PROGRAMS = {"dsd": launcher_cli, "dsd-node": node_cli, "dsd-client": client_cli}
SHARED = "Several programs"
INTRODUCTION = """\
# Flags

`make flags` generates this page from the programs' `--help`. A flag that several commands share is listed once,
under all their names. If it has an environment variable, it can also be set in [config.toml](COMMANDS.md#settings).

`dsd chat`, `status`, `bench` and `remember` also take the flags of `dsd-client`,
and `dsd plan` and `setup` those of `dsd-node`.
"""

Command = tuple[str, str]
"""A program and one of its commands, such as ("dsd", "service install")."""


def options_of(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Option]]:
    """Yield each option of a group's commands, with the name of its command."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from options_of(command, f"{prefix}{name} ")
        yield from ((prefix + name, option) for option in command.params if isinstance(option, click.Option))


def entry(option: click.Option) -> str:
    """Return the list item with an option's flags, environment variable, help and default."""
    flags = ", ".join([*option.opts, *option.secondary_opts])
    if not option.is_flag:
        choices = "|".join(option.type.choices) if isinstance(option.type, click.Choice) else None
        flags += f" {option.metavar or choices or option.type.name.split()[0].upper()}"
    variable = f" (`{option.envvar}`)" if option.envvar else ""
    text = str(option.help)
    if not option.is_flag and isinstance(option.default, str | int | float) and "[default" not in text:
        text += f" [default: {option.default}]"
    return f"- `{flags}`{variable}: {text}"


def heading(commands: tuple[Command, ...]) -> str:
    """Return words such as "dsd-node start, relay; dsd-client serve"."""
    names = defaultdict[str, list[str]](list)
    for program, name in commands:
        names[program].append(name)
    return "; ".join(f"{program} {', '.join(each)}" for program, each in names.items())


def render() -> str:
    takers = defaultdict[str, list[Command]](list)
    for program, cli in PROGRAMS.items():
        for name, option in options_of(cli):
            if option.help:  # The others are only for DSD's own calls.
                takers[entry(option)].append((program, name))

    sections = defaultdict[tuple[Command, ...], list[str]](list)
    for item, commands in takers.items():
        sections[tuple(commands)].append(item)

    chapters: dict[str, list[str]] = {title: [] for title in (*PROGRAMS, SHARED)}
    for commands, items in sections.items():
        program, *others = {program for program, _ in commands}
        chapters[SHARED if others else program].append("\n".join([f"### {heading(commands)}", "", *items, ""]))
    return "\n".join([INTRODUCTION, *(f"## {title}\n\n" + "\n".join(parts) for title, parts in chapters.items())])


if __name__ == "__main__":
    PAGE.write_text(render(), "utf-8", newline="\n")
