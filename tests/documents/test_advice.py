"""The flags that `--help` offers, and those that messages advise."""

import ast
import re
from pathlib import Path

import click
import pytest

from dsd_client.__main__ import cli as client_cli
from dsd_core.cli.settings import key_of, settable
from dsd_engine.llama_cpp.ipc.worker_warnings import WARNING_MARK, log_warning
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.__main__ import cli as node_cli

ROOT = Path(__file__).parents[2]
PACKAGES = "dsd_core", "dsd_engine", "dsd_node", "dsd_client", "dsd_launcher"
FLAG = re.compile(r"(?<= )--[a-z][a-z0-9-]+")
OF_OTHER_PROGRAMS = {"--force-reinstall", "--no-deps", "--git"}
"""Two of pip, and the beginning of a diff."""


def options_below(command):
    """Return the options of a command, or of all commands of a group."""
    if isinstance(command, click.Group):
        return [option for each in command.commands.values() for option in options_below(each)]
    return [option for option in command.params if isinstance(option, click.Option)]


OPTIONS = [option for cli in (launcher_cli, node_cli, client_cli) for option in options_below(cli)]


def test_every_offered_option_has_help():
    """Only an option that neither `--help` nor config.toml knows may lack it."""
    offered = [option for option in OPTIONS if option.envvar or not option.hidden]
    assert len(offered) > 100
    assert [option.opts for option in offered if not option.help] == []


def test_the_manual_lists_exactly_the_described_options_that_help_hides():
    hidden = {option.opts[0] for option in OPTIONS if option.hidden and option.help}
    page = (ROOT / "docs/COMMANDS.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(--[\w-]+)", page, re.MULTILINE)) == hidden


@pytest.mark.parametrize("cli", [node_cli, client_cli], ids=["dsd-node", "dsd-client"])
def test_every_option_that_config_toml_can_set_has_a_variable_too(cli):
    options = {(name, key): option for name, command in cli.commands.items() for key, option in settable(command).items()}
    assert len(options) > 50
    assert [place for place, option in options.items() if not option.envvar] == []
    assert [place for place, option in options.items() if option.type is click.STRING] == [], "a variable's text is stripped"


def test_every_variable_is_named_after_its_flag():
    named = {(key_of(option), option.envvar) for option in OPTIONS if option.envvar}
    assert ("max-new-tokens", "DSD_MAX_NEW_TOKENS") in named
    assert [key for key, variable in named if variable != "DSD_" + key.upper().replace("-", "_")] == []


def texts_of(file):
    """Return a module's string literals, without its docstrings."""
    nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return [value for value in constants if isinstance(value, str)]


def test_every_flag_in_a_message_exists():
    known = {flag for option in OPTIONS if option.help for flag in (*option.opts, *option.secondary_opts)} | OF_OTHER_PROGRAMS
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    texts = ((file.name, text) for file in files if b" --" in file.read_bytes() for text in texts_of(file))
    named = {(name, flag) for name, text in texts for flag in FLAG.findall(text)}
    assert len(named) > 100
    assert {(name, flag) for name, flag in named if flag not in known} == set()


@pytest.mark.parametrize(
    ("warning", "is_shown"),
    [("try adding --image-min-tokens 1024", False), ("use --some-later-flag", False), ("a test's tensor is odd -- slow", True)],
)
def test_a_warning_of_llama_cpp_is_not_shown_if_it_advises_a_flag(caplog, warning, is_shown):
    log_warning(WARNING_MARK + warning)
    assert any(record.levelname == "WARNING" for record in caplog.records) == is_shown
