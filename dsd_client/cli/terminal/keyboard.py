"""User input for the chat command: line by line from a script or a simple terminal, or with a multi-line editor."""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import click
from prompt_toolkit import PromptSession
from prompt_toolkit.completion import WordCompleter
from prompt_toolkit.history import FileHistory, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.patch_stdout import StdoutProxy
from prompt_toolkit.shortcuts import CompleteStyle

from dsd_client.chat_store import typed_lines
from dsd_client.cli.terminal.log_lines import showing_logs
from dsd_core.errors import UsageError
from dsd_core.network import private_file

LEAVE = "/exit or Ctrl-D to leave."
NEW_LINE_KEY = "Ctrl-Enter" if sys.platform == "win32" else "Alt-Enter"
"""The key that inserts a line break. Windows consoles take Alt-Enter for full screen."""
QUOTES = '"""'
"""A message that starts with these quotes goes on until they are closed, as in Ollama."""
DRAFT_SUFFIX = ".md"
"""The suffix of the temporary file that an external editor gets."""
LINES_NOTICE = "Each line of stdin is a turn or a command. To send it as one message, pass a question or - as the argument."


def is_unfinished(message: str) -> bool:
    return message.lstrip().startswith(QUOTES) and message.count(QUOTES) % 2 == 1


def unquoted(message: str) -> str | None:
    """Return the text between `QUOTES` that enclose a whole message, or None if they do not."""
    is_quoted = len(message) >= 2 * len(QUOTES) and message.startswith(QUOTES) and message.endswith(QUOTES)
    return message[len(QUOTES) : -len(QUOTES)].strip("\n") if is_quoted else None


class Keyboard(ABC):
    """A source of user messages for the chat command."""

    is_script = False
    """Whether nobody is there to read an error and try again. Ctrl-C then ends the program."""
    exit_code = 0

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note

    @abstractmethod
    def read(self) -> str | None:
        """Return the next user message, or None at the end of input. In a terminal, Ctrl-C clears the line."""

    def edit(self, draft: str) -> str:
        """Return what the user saves in the editor of VISUAL or EDITOR, or "" if nothing. Raises UsageError."""
        if self.is_script:
            raise UsageError("/edit needs a terminal", f"put the message between {QUOTES} and {QUOTES}")
        try:
            return (click.edit(draft, extension=DRAFT_SUFFIX) or "").strip()
        except click.ClickException as error:
            raise UsageError(error.message, "name your editor in the variable EDITOR") from None
        except UnicodeDecodeError:
            raise UsageError("The message is not UTF-8", "set your editor to save it so") from None

    def report_failure(self, reason: str, exit_code: int = UsageError.exit_code) -> None:
        """Say why the last message or command has failed."""
        self._note(reason)


class ScriptKeyboard(Keyboard):
    """Reads one user message per line or between `QUOTES` from a file or pipe. The first failure sets `exit_code`."""

    is_script = True

    def __init__(self, lines: Iterable[str], note: Callable[[str], None]) -> None:
        super().__init__(note)
        self._lines = enumerate(lines, start=1)
        self._line_number = 0
        """The line at which the last message begins."""
        self._num_messages = 0

    def read(self) -> str | None:
        self._line_number, message = next(((number, line) for number, line in self._lines if line.strip()), (0, None))
        if message is None:
            return None
        while is_unfinished(message) and (following := next(self._lines, None)):
            message += "\n" + following[1]
        self._num_messages += 1
        if self._num_messages == 2:
            self._note(LINES_NOTICE)
        return message

    def report_failure(self, reason: str, exit_code: int = UsageError.exit_code) -> None:
        if self._line_number:
            reason, self.exit_code = f"line {self._line_number}: {reason}", self.exit_code or exit_code
        self._note(reason)


class LineKeyboard(Keyboard):
    """Reads one user message per line or between `QUOTES` from a simple terminal."""

    def __init__(self, prompt: str, note: Callable[[str], None]) -> None:
        super().__init__(note)
        self._prompt = prompt
        with suppress(ImportError):  # arrow keys at the prompt, where Python has them
            import readline  # noqa: F401

    def read(self) -> str | None:
        while True:
            message = None
            try:
                message = input(self._prompt)
                while is_unfinished(message):
                    message += "\n" + input(" " * len(self._prompt))
                return message
            except EOFError:
                return message
            except KeyboardInterrupt:
                self._note(f"\n{LEAVE}")


class EditorKeyboard(Keyboard):
    """Reads multi-line messages, which are pasted or typed with `NEW_LINE_KEY`.

    The input history is stored in an owner-only file in `data_dir`, or only in memory if that is None.
    """

    def __init__(self, commands: Sequence[str], data_dir: Path | None, note: Callable[[str], None]) -> None:
        super().__init__(note)
        self._session: PromptSession[str] = PromptSession(
            "> ",
            multiline=True,
            prompt_continuation="  ",
            history=InMemoryHistory() if data_dir is None else _file_history(data_dir),
            completer=WordCompleter(list(commands), sentence=True),
            complete_while_typing=False,
            complete_style=CompleteStyle.READLINE_LIKE,  # Other styles reserve blank lines below the prompt.
            key_bindings=_bindings(),
            enable_open_in_editor=True,
            tempfile_suffix=DRAFT_SUFFIX,
        )

    def read(self) -> str | None:
        while True:
            try:
                with StdoutProxy(raw=True) as above_prompt, showing_logs(lambda line: above_prompt.write(f"{line}\n")):
                    return self._session.prompt()
            except EOFError:
                return None
            except KeyboardInterrupt:
                self._note(LEAVE)


def _file_history(data_dir: Path) -> FileHistory:
    file = data_dir / typed_lines.FILE_NAME
    private_file.create(file, b"")
    return FileHistory(str(file))


def _bindings() -> KeyBindings:
    """Return key bindings in which Enter submits the message and `NEW_LINE_KEY` inserts a newline."""
    bindings = KeyBindings()

    @bindings.add("enter")
    def send(event: KeyPressEvent) -> None:
        if is_unfinished(event.current_buffer.text):
            event.current_buffer.insert_text("\n")
        else:
            event.current_buffer.validate_and_handle()

    @bindings.add("escape", "enter")
    def new_line(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    if sys.platform == "win32":  # Ctrl-Enter arrives in either form, depending on the console's input mode.
        bindings.add("c-j")(new_line)
        bindings.add("escape", "c-j")(new_line)
    return bindings
