"""Tells the user which options a failed or interrupted start has not saved, since the next start would run without them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import click

from dsd_core.errors import DsdError


@contextmanager
def naming_unsaved(unsaved: Callable[[], Sequence[str]]) -> Iterator[None]:
    """If the block raises, name the options that `unsaved` returns then. An error keeps to one line, so it gets a note."""
    try:
        yield
    except BaseException as ending:
        if flags := unsaved():
            note = f"not saved for the next start: {', '.join(flags)}"
            if isinstance(ending, DsdError | ExceptionGroup):
                ending.add_note(note)
            else:
                click.echo(f"note: {note}", err=True)
        raise
