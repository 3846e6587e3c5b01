"""`--help` lists long option lists under headings."""

import re

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli as client
from dsd_core.cli.grouped_help import GROUPS
from dsd_launcher.__main__ import cli as launcher
from dsd_node.__main__ import cli as node

COMMANDS = [(program, name) for program in (node, client) for name in program.commands if name != "config"] + [(launcher, "up")]


def sections(program, name):
    """Return the first long flag of each option in a command's help, by heading."""
    parts = re.split(r"^(\w[^\n]*):\n", CliRunner().invoke(program, [name, "--help"]).output, flags=re.MULTILINE)
    flags = [re.findall(r"^  (?:-\w, )?(--[\w-]+)", text, re.MULTILINE) for text in parts[2::2]]
    return dict(zip(parts[1::2], flags, strict=True))


@pytest.mark.parametrize(("program", "name"), COMMANDS, ids=[name for _, name in COMMANDS])
def test_every_option_is_listed_once_and_no_list_is_long(program, name):
    listed = sections(program, name)
    options = [param for param in program.commands[name].params if param.param_type_name == "option" and not param.hidden]
    expected = ["--help", *(next(flag for flag in option.opts if flag.startswith("--")) for option in options)]
    assert sorted(flag for flags in listed.values() for flag in flags) == sorted(expected)
    assert max(map(len, listed.values())) < 12


def test_common_options_and_a_commands_own_come_first():
    listed = sections(launcher, "chat")
    common = ["--system", "--resume", "--model", "--reasoning", "--temperature", "--max-new-tokens", "--trust"]
    common += ["--no-history", "--help"]
    assert next(iter(listed.items())) == ("Common options", common)
    assert "--top-p" in listed["Sampling"]
    heading, flags = next(iter(sections(launcher, "up").items()))
    assert (heading, flags[:2]) == ("Common options", ["--join", "--memory"])


def test_dsd_lists_each_command_once_and_the_common_ones_first():
    text = CliRunner().invoke(launcher, ["--help"]).output.partition("Common commands:")[2]
    names = re.findall(r"^  (\w+)", text, re.MULTILINE)
    assert (names[:3], sorted(names)) == (["up", "chat", "status"], sorted(launcher.commands))


def test_groups_name_only_existing_flags():
    existing = {flag for program, name in COMMANDS for param in program.commands[name].params for flag in param.opts}
    assert set(" ".join(GROUPS.values()).split()) <= existing
