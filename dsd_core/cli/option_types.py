"""Click parameter types for option values from the command line, the environment or config.toml."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

MODEL_NAME = "ID|DIR|FILE"
"""The placeholder for a model name in help texts."""
MODEL_NAMES = "A Hugging Face model id (optionally with a quantisation such as :Q8_0), a directory or a GGUF file."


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


STRIPPED_STRING = StrippedString()
