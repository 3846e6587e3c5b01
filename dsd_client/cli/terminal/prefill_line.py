"""The position in the queue, and the progress of prefill and image encoding, as one transient line on stderr."""

import shutil
import sys

from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.swarm.session.queueing import position_text


def prefill_text(done: int, total: int) -> str:
    return f"prefill: {done} of {total} tokens ({100 * done // total}%)"


def queue_text(position: int) -> str:
    return f"the swarm is busy: {position_text(position)}"


def wait_text(reason: str) -> str:
    return f"waiting: {strip_controls(reason)}"


class PrefillLine:
    """A prefill progress line, shown only if stderr is a terminal. It must be cleared before any other output."""

    def __init__(self) -> None:
        self._width = 0
        self.follows_text = False
        """Whether the cursor stands behind a part of an answer, which the line must not overwrite."""

    def show(self, done: int, total: int) -> None:
        if done:
            self._write(prefill_text(done, total))

    def show_encoding(self, done: int, total: int) -> None:
        """Show how many tiles of a prompt's images are encoded. The last one clears the line."""
        if done < total:
            self._write(f"encoding images: {done} of {total} tiles")
        else:
            self.clear()

    def show_position(self, position: int | None) -> None:
        if position is None:
            self.clear()
        else:
            self._write(queue_text(position))

    def show_wait(self, reason: str | None) -> None:
        if reason is None:
            self.clear()
        else:  # A line that wraps could not be erased.
            self._write(wait_text(reason)[: shutil.get_terminal_size().columns - 1])

    def show_log(self, line: str) -> None:
        """Print a log record on a line of its own."""
        self.clear()
        print(f"\n{line}" if self.follows_text else line, file=sys.stderr, flush=True)
        self.follows_text = False

    def _write(self, text: str) -> None:
        if sys.stderr.isatty():
            if self.follows_text:
                self.follows_text = False
                print(file=sys.stderr)
            text = text.ljust(self._width)
            self._width = len(text)
            print(f"\r{text}", end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._width:
            print(f"\r{' ' * self._width}\r", end="", file=sys.stderr, flush=True)
            self._width = 0
