"""Show a terminal progress bar while layers are downloaded and loaded, which may take minutes."""

from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn

from dsd_engine.model.interface import Progress as OnProgress
from dsd_engine.model.interface import Runtime, Span


@contextmanager
def loading_bar(what: str) -> Iterator[OnProgress]:
    """Yield a callback for the bytes loaded and their total, which draws a progress bar if stderr is a terminal."""
    console = Console(stderr=True)
    columns = (TextColumn(f"loading {what}"), BarColumn(), DownloadColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task("loading", total=None)
        yield lambda loaded, total: progress.update(bar, completed=loaded, total=total)


def load_with_bar(runtime: Runtime, layers: range, what: str) -> Span:
    """Load `layers` and return the span, showing a progress bar if stderr is a terminal."""
    with loading_bar(what) as draw:
        return runtime.load(layers, draw)
