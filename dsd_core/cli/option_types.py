"""Click parameter types for option values from the command line, the environment or config.toml."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from dsd_core.errors import UsageError
from dsd_core.sizes import parse_gib
from dsd_core.system.token_counts import HOW_TO_WRITE, parse_tokens

MODEL_NAME = "ID|DIR|FILE"
"""The placeholder for a model name in help texts."""
MODEL_NAMES = "A Hugging Face model id (optionally with a quantisation such as :Q8_0), a directory or a GGUF file."
OFF_SIZES = ("0", "0.0", "off")


class UserPath(click.ParamType[Path | None]):
    """A path parameter that expands `~`, which shells leave alone in `--option=~/x` and never see in config files."""

    name = "path"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path | None:
        """Return the expanded path, or None for an empty value so that the default applies."""
        if value in (None, ""):
            return None
        try:
            return Path(value).expanduser()
        except RuntimeError:
            self.fail(f"{str(value)!r} starts with the home directory of an unknown user", param, ctx)


class UnsplitString(click.ParamType[str]):
    """A string parameter whose environment variable is not split at whitespace, even for a repeatable option."""

    name = "text"

    def split_envvar_value(self, rv: str) -> Sequence[str]:
        return [rv]


class StrippedString(click.ParamType[str]):
    """A string parameter stripped of surrounding whitespace, such as the newline after a key read from a file."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return str(value).strip()


class Memory(click.ParamType[float]):
    """An amount of memory or disk space in GiB, written with or without a unit."""

    name = "size"

    def __init__(self, most: float = math.inf) -> None:
        self._most = most

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        gib = parse_gib(str(value))
        if gib is None:
            self.fail(f"{str(value)[:40]!r} is not a size above 0; write it like 8, 8GB or 512MB", param, ctx)
        if gib > self._most:
            self.fail(f"{str(value)[:40]!r} is more than {self._most:,} GiB", param, ctx)
        return gib


class MemoryOrOff(Memory):
    """A memory size for an option that 0 or `off` turns off."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return 0.0 if str(value).strip().lower() in OFF_SIZES else super().convert(value, param, ctx)


class Number(click.FloatRange):
    """A number in a range. click's own would take nan for one in any range."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail("nan is not a number", param, ctx)
        return number


class TokenCount(click.ParamType[int]):
    """A number of tokens, which may be written as DSD prints it."""

    name = "integer"

    def __init__(self, least: int | None = None) -> None:
        self._range = click.IntRange(least)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            tokens = int(value)
        except (ValueError, OverflowError):
            if (parsed := parse_tokens(str(value))) is None:
                self.fail(f"{str(value)[:40]!r} is not a count; {HOW_TO_WRITE}", param, ctx)
            tokens = parsed
        return self._range.convert(tokens, param, ctx)


MEMORY, MEMORY_OR_OFF = Memory(), MemoryOrOff()
STRIPPED_STRING = StrippedString()


def require_whole_list(flag: str, value: str) -> None:
    """Raise UsageError for a list that the shell has split after a comma. Its rest would be taken for a model or a prompt."""
    if value.rstrip().endswith(","):
        raise UsageError(f"--{flag} ends with a comma", f"write its list without spaces, as in --{flag} A,B")


def whole_lists(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """The callback of a repeatable option whose values are lists with commas."""
    if context.get_parameter_source(option.name or "") is click.core.ParameterSource.COMMANDLINE:
        for value in values:
            require_whole_list(option.opts[0].removeprefix("--"), value)
    return values


class PerCallOption(click.Option):
    """An option that neither config.toml nor the environment may set, for example because it changes who is admitted."""
