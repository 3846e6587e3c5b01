"""The logging options shared by all commands."""

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar

import click

Command = TypeVar("Command", bound=Callable[..., Any])

_OPTIONS = [
    click.option("-v", "--verbose", is_flag=True, help="Log everything to stderr, frames and tokens included."),
    click.option("-q", "--quiet", is_flag=True, help="Log only warnings and errors."),
    click.option(
        "--log-format",
        type=click.Choice(["pretty", "json"]),
        default="pretty",
        show_default=True,
        help="Log human-readable lines, or one JSON object per line.",
    ),
]


def with_log_options(command: Command) -> Command:
    """Add -v, -q and --log-format to a command, and configure logging from them before it runs."""

    @wraps(command)
    def logged(*args: Any, verbose: bool, quiet: bool, log_format: str, **given: Any) -> Any:
        from dsd_core.cli import logs

        logs.configure(verbose=verbose, quiet=quiet, log_format=log_format)
        return command(*args, **given)

    wrapped: Any = logged
    for option in reversed(_OPTIONS):
        wrapped = option(wrapped)
    return wrapped  # type: ignore[no-any-return]
