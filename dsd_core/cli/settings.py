"""Resolve options in order of precedence: flags, DSD_* environment variables, the user's config.toml, defaults."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property, wraps
from pathlib import Path
from typing import Any

import click

from dsd_core.cli.option_types import STRIPPED_STRING, PerCallOption
from dsd_core.errors import DsdError, UsageError, flags_in, without_codes
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text

TABLES = ("client", "node")
"""Tables of the settings file, one for each program."""
_PER_CALL = {
    "json", "json-lines", "summary", "help", "version", "pause-dir", "beside", "new-option", "fresh", "chat-template", "yarn",
}  # fmt: skip
"""Options that config.toml and the environment may not set: they concern one call or one model, or belong to `dsd up`."""
_SECRET = {"api-key"}
_PASSED_BY_DSD = {"join", "trust", "api-key", "data-dir", "model", "drafter", "acceptance"}
"""Options that `dsd` puts into the environment of its programs, so their variables need not be the user's."""
UNDER_DSD_VARIABLE = "_DSD_UP"
"""The variable that is set for the children of `dsd up`."""


def config_file() -> Path:
    """Return the path of the user's config.toml, which need not exist."""
    if sys.platform == "win32":
        home = Path(os.environ.get("APPDATA") or Path.home() / "AppData" / "Roaming")
    else:
        home = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    return home / "dsd" / "config.toml"


class Program(click.Group):
    """A click group whose options can also be set in the environment and in config.toml.

    For example, `--max-new-tokens` is also $DSD_MAX_NEW_TOKENS, and `max-new-tokens` in the file.
    """

    table = "client"
    """The name of this program's table in config.toml."""

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        for option in settable(cmd).values():
            option.envvar = option.envvar or variable(option)
            option.type = STRIPPED_STRING if option.type is click.STRING else option.type
        cmd.callback = cmd.callback and _noting_sources(cmd.callback, self.table)
        super().add_command(cmd, name)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand with defaults from config.toml. Raise UsageError if the file is invalid."""
        given = read(config_file(), self)
        ctx.default_map = {
            name: {option.name: given[key] for key, option in settable(command).items() if key in given}
            for name, command in self.commands.items()
        }
        try:
            return super().invoke(ctx)
        except click.BadParameter as error:
            if error.ctx and isinstance(error.param, click.Option):
                error.param_hint = _source_of(error.param, error.ctx, self.table) or error.param_hint
            raise

    @cached_property
    def options(self) -> dict[str, click.Option]:
        """The configurable options of all subcommands, by their key in config.toml. A gateway asks many times a second."""
        return {key: option for command in reversed(list(self.commands.values())) for key, option in settable(command).items()}


class NodeProgram(Program):
    table = "node"


def _source_of(option: click.Option, context: click.Context, table: str) -> str | None:
    """Name the environment variable or config.toml key that an option's value came from, if any."""
    match context.get_parameter_source(option.name or ""):
        case click.core.ParameterSource.ENVIRONMENT:
            return f"${option.envvar}"
        case click.core.ParameterSource.DEFAULT_MAP:
            return _place_in_file(key_of(option), table)
    return None


def _place_in_file(key: str, table: str) -> str:
    return f"{key} in [{table}] of {config_file()}"


def _noting_sources(callback: Callable[..., Any], table: str) -> Callable[..., Any]:
    """Make a command's error that speaks of a flag or a value which nobody typed say where that came from."""

    @wraps(callback)
    def run(*args: Any, **kwargs: Any) -> Any:
        context = click.get_current_context()
        is_under_dsd = context.find_root().info_name == "dsd" or UNDER_DSD_VARIABLE in os.environ
        options = {key: each for key, each in settable(context.command).items() if not (is_under_dsd and key in _PASSED_BY_DSD)}
        sources = {key: source for key, option in options.items() if (source := _source_of(option, context, table))}
        try:
            return callback(*args, **kwargs)
        except DsdError as error:
            for key, source in sources.items():
                if _speaks_of(error.cause, source, key, context.params[str(options[key].name)]):
                    error.add_note(f"--{key} is set by {source}")
            raise

    return run


def _speaks_of(cause: str, source: str, key: str, value: Any) -> bool:
    """Return whether an error has an option's flag or value, but not its source. A short value counts only in quotes."""
    texts = [str(each) for each in (value if isinstance(value, tuple) else (value,)) if not isinstance(each, bool)]
    patterns = [rf"(?<!\w){re.escape(text if len(text) > 3 else repr(text))}(?!\w)" for text in texts]
    is_meant = f"--{key}" in flags_in(cause) or (key == "join" and "join " in cause)
    return source not in cause and (is_meant or any(re.search(pattern, cause) for pattern in patterns))


def configured(program: Program, key: str) -> tuple[str, str] | None:
    """Return an option's value in the environment or else in config.toml, and the name of that place. Raises UsageError."""
    if value := os.environ.get(name := variable(program.options[key])):
        return value.strip(), f"${name}"
    value = read(config_file(), program).get(key)
    return None if value is None else (str(value).strip(), _place_in_file(key, program.table))


def settable(command: click.Command) -> dict[str, click.Option]:
    """Return the options of `command` that config.toml and the environment may set, by key."""
    options = {key_of(option): option for option in command.params if isinstance(option, click.Option)}
    return {key: option for key, option in options.items() if key not in _PER_CALL and not isinstance(option, PerCallOption)}


def key_of(option: click.Option) -> str:
    """Return an option's key in the settings file: its first long flag. Further flags are command-line aliases."""
    return next(flag for flag in option.opts if flag.startswith("--")).removeprefix("--")


def variable(option: click.Option) -> str:
    return "DSD_" + key_of(option).upper().replace("-", "_")


# -- the file ----------------------------------------------------------------------------------------------------------


def read(path: Path, program: Program) -> dict[str, Any]:
    """Read the program's table of a config file as click defaults, by key. Raise UsageError if it is invalid."""
    table, options = read_table(path, program.table), program.options
    for key in table:
        _require_known(key, options, f"{path}: [{program.table}] has no option {key!r}")
    return {key: _value(value, options[key], f"{path}: {key} in [{program.table}]") for key, value in table.items()}


def read_table(path: Path, wanted: str) -> dict[str, Any]:
    """Read one table of a config file, without checking its keys. Raise UsageError if the file is invalid."""
    import tomllib

    try:
        content = tomllib.loads(read_text(path))
    except FileNotFoundError:
        return {}
    except NotText as error:
        raise UsageError(f"{path} cannot be read: {error}", SAVE_AS_UTF_8) from None
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise UsageError(f"{path} cannot be read: {error}", "repair it, or move it away") from None
    for name in content:
        _require_known(name, TABLES, f"{path} has an unknown table {name!r}")
    table = content.get(wanted, {})
    if not isinstance(table, dict):
        raise UsageError(f"{path}: {wanted} is a table", f"write [{wanted}] on a line of its own")
    return table


def _require_known(name: str, known: Mapping[str, Any] | tuple[str, ...], problem: str) -> None:
    if name not in known:
        near = get_close_matches(name, known, n=1, cutoff=0.5)
        raise UsageError(problem, f"{f'did you mean {near[0]}?' if near else 'valid names are ' + ', '.join(sorted(known))}")


def _value(value: Any, option: click.Option, where: str) -> Any:
    if key_of(option) in _SECRET and isinstance(value, list | dict):
        raise UsageError(f"{where} must be a string", "write one key in quotes, or name a file of several in api-keys")
    if option.is_flag:
        return _require(value, bool, where, "true or false")
    if option.multiple:
        return as_list(value, where)
    return _require(value, str | int | float, where, "a string or a number")


def as_list(value: Any, where: str) -> list[str | int | float]:
    """Return the values of a repeatable option, for which the file has one value or an array."""
    values = value if isinstance(value, list) else [value]
    return [_require(each, str | int | float, where, "a string or an array of strings") for each in values]


def _require(value: Any, kind: Any, where: str, wanted: str) -> Any:
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise UsageError(f"{where} is {value!r}", f"it must be {wanted}")
    return value


# -- config show -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Setting:
    """The effective value of an option, and its source."""

    key: str
    value: Any
    """The option's value, or None if it is unset."""
    origin: str
    problem: str = ""
    """The reason why the value is invalid, or "" if it is valid."""

    def as_json(self) -> dict[str, Any]:
        return {"value": self.value, "origin": self.origin} | ({"problem": self.problem} if self.problem else {})


@click.group("config", no_args_is_help=True)
def config() -> None:
    """Inspect the settings from config.toml, environment variables and defaults."""


@config.command()
@click.option("--origin", is_flag=True, help="Show the source of each setting.")
@click.option("--json", "as_json", is_flag=True, help="Print the settings as one JSON object.")
@click.pass_context
def show(ctx: click.Context, origin: bool, as_json: bool) -> None:
    """Print all settings, in the form of config.toml. Secrets are not shown."""
    top = ctx.find_root()
    assert isinstance(top.command, Program)
    settings = list(_settings(top, top.command))
    if as_json:
        click.echo(json.dumps({each.key: each.as_json() for each in settings}))
        return
    click.echo(f"# {config_file()}\n[{top.command.table}]")
    for setting in settings:
        line = f"# {setting.key} =" if setting.value in (None, []) else f"{setting.key} = {_as_toml(setting.value)}"
        remarks = [setting.origin] if origin or setting.problem else []
        if setting.problem:
            remarks.append(setting.problem)
        click.echo(f"{line:<48}# {': '.join(remarks)}" if remarks else line)


def _settings(top: click.Context, program: Program) -> Iterator[Setting]:
    contexts = {
        name: command.make_context(name, [], parent=top, resilient_parsing=True) for name, command in program.commands.items()
    }
    for key in sorted(program.options):
        name = next(name for name, command in program.commands.items() if key in settable(command))
        option = settable(program.commands[name])[key]
        assert option.name is not None
        source = contexts[name].get_parameter_source(option.name)
        value, problem = contexts[name].params[option.name], ""
        if value is None:
            value, problem = _refused(option, contexts[name])
        yield Setting(key, _shown(option, value), _origin(source, option), problem)


def _refused(option: click.Option, context: click.Context) -> tuple[Any, str]:
    """Return the option's configured value and its validation error, or `(None, "")` if it is not configured."""
    value, source = option.consume_value(context, {})
    if source not in (click.core.ParameterSource.ENVIRONMENT, click.core.ParameterSource.DEFAULT_MAP):
        return None, ""
    try:
        return option.type_cast_value(context, value), ""
    except click.BadParameter as error:
        return value, " ".join(error.message.split())


def _origin(source: click.core.ParameterSource | None, option: click.Option) -> str:
    match source:
        case click.core.ParameterSource.ENVIRONMENT:
            return f"${option.envvar}"
        case click.core.ParameterSource.DEFAULT_MAP:
            return str(config_file())
        case _:
            return "default"


def _shown(option: click.Option, value: Any) -> Any:
    """Convert a value for JSON or TOML output. Redact API keys, and join codes and tokens, which hold secrets."""
    if value is not None and key_of(option) in _SECRET:
        return "(set)"
    if isinstance(value, tuple):
        shown = [_shown(option, each) for each in value]
        return shown if option.multiple else ",".join(map(str, shown))
    if isinstance(value, Path):
        return str(value)
    if key_of(option) == "join" and isinstance(value, str):
        from dsd_core.network.joining.join_code import JoinCode
        from dsd_core.network.joining.join_token import JoinToken
        from dsd_core.network.joining.pasted_codes import unwrapped

        value = unwrapped(value)
        if JoinCode.looks_like_one(value):
            return "(a join code)"
        return f"{value[:12]}..." if JoinToken.looks_like_one(value) else without_codes(value)
    return value


def _as_toml(value: Any) -> str:
    """Format a string, number, boolean or list as TOML, whose syntax for these matches JSON's."""
    return json.dumps(value, ensure_ascii=False)
