"""Writes docs/FLAGS.md from the parsers of the three programs. `make flags` runs it."""

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

import click

from dsd_client.__main__ import cli as client_cli
from dsd_launcher.__main__ import PASS_ON, _passed_on_to
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.__main__ import cli as node_cli

PAGE = Path(__file__).parents[2] / "docs/FLAGS.md"
PROGRAMS = {"dsd": launcher_cli, "dsd-node": node_cli, "dsd-client": client_cli}
MIN_COMMON_COMMANDS = 4
"""A flag that fewer commands share is repeated in each one's section, which saves the reader a jump."""
SUMMARY_CHARACTERS = 200
"""More than the first sentence of any command's help, so that click does not shorten it."""
INTRODUCTION = """\
# Flags

Each command has a section here, which describes its own flags and names the [common flags](#common-flags) that it takes.
A flag that has an environment variable can also be set in [config.toml](COMMANDS.md#settings).
`make flags` generates this page from the programs' `--help`.
"""
COMMON_INTRODUCTION = """\
## Common flags

A command takes those of these flags that its section names. If its section describes a flag itself, that description holds.
"""


def commands_of(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield each command below a program, with its whole name, such as "dsd service install"."""
    if not isinstance(command, click.Group):
        yield name, command
        return
    for word, subcommand in sorted(command.commands.items()):
        yield from commands_of(f"{name} {word}", subcommand)


COMMANDS = {name: command for program, cli in PROGRAMS.items() for name, command in commands_of(program, cli)}


def options_of(command: click.Command) -> list[click.Option]:
    return [option for option in command.params if isinstance(option, click.Option)]


def entries_of(command: click.Command) -> dict[str, str]:
    """Return the list item of each option by its first long flag. Options without help are only for DSD's own calls."""
    return {long_flag(option): entry(option) for option in options_of(command) if option.help}


def long_flag(option: click.Option) -> str:
    return next(flag for flag in option.opts if flag.startswith("--"))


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


def common_entries() -> dict[str, str]:
    """Return the list items that many commands share, by flag. Of a flag with several meanings, only the commonest counts."""
    counts = Counter(pair for command in COMMANDS.values() for pair in entries_of(command).items())
    common: dict[str, str] = {}
    for (flag, item), count in counts.most_common():
        if count >= MIN_COMMON_COMMANDS:
            common.setdefault(flag, item)
    return dict(sorted(common.items()))


def link(name: str, text: str) -> str:
    return f"[`{text}`](#{name.replace(' ', '-')})"


def index_row(program: str) -> str:
    links = [link(name, name.removeprefix(f"{program} ")) for name, _ in commands_of(program, PROGRAMS[program])]
    return f"| `{program}` | {', '.join(links)} |"


def section(name: str, command: click.Command, common: Mapping[str, str]) -> str:
    entries = entries_of(command)
    shared = sorted(flag for flag, item in entries.items() if common.get(flag) == item)
    own = [item for flag, item in entries.items() if flag not in shared]

    paragraphs = [f"### {name}", command.get_short_help_str(SUMMARY_CHARACTERS)]
    if command.context_settings is PASS_ON:
        receiver = _passed_on_to(str(command.name))
        receiver_name = next(other for other, each in COMMANDS.items() if each is receiver)
        paragraphs.append(f"It takes the flags of {link(receiver_name, receiver_name)}.")
    if own:
        paragraphs.append("\n".join(own))
    if shared:
        paragraphs.append(f"[Common flags](#common-flags): {', '.join(f'`{flag}`' for flag in shared)}.")
    return "\n\n".join(paragraphs) + "\n"


def render() -> str:
    common = common_entries()
    index = ["| program | commands |", "|---|---|", *map(index_row, PROGRAMS), ""]
    parts = [INTRODUCTION, "\n".join(index)]
    for program, cli in PROGRAMS.items():
        parts.append(f"## {program}\n")
        parts += [section(name, command, common) for name, command in commands_of(program, cli)]
    parts += [COMMON_INTRODUCTION, "\n".join([*common.values(), ""])]
    return "\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(render(), "utf-8", newline="\n")
