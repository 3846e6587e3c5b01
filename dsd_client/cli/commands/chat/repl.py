"""Handles the input lines of the terminal's chat: messages and slash commands."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import click

from dsd_client.chat.reasoning_setting import parse_setting, with_default
from dsd_client.chat_store.search import SearchHit
from dsd_client.cli.commands.chat.attachments import Attachments, NextAttachments, dragged_file_command
from dsd_client.cli.commands.chat.conversation import Conversation
from dsd_client.cli.commands.chat.files import ChatList, export, short_title, show_last_turn
from dsd_client.cli.commands.chat.guests import run_guests
from dsd_client.cli.commands.chat.reasoning import DEFAULT, describe_reasoning
from dsd_client.cli.commands.chat.settings import apply_set
from dsd_client.cli.commands.chat.slash_commands import HELP, NAMES, split_command
from dsd_client.cli.commands.generate import summary
from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.cli.terminal.keyboard import NEW_LINE_KEY, QUOTES, Keyboard, unquoted
from dsd_client.cli.terminal.screen import Screen
from dsd_client.cli.terminal.typed_paths import typed_path
from dsd_core.errors import DsdError, UsageError
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.acceptance.acceptance import SAFE_MODES

KEYS = f"{NEW_LINE_KEY} inserts a line break, and so does Enter between {QUOTES} and {QUOTES}; Ctrl-C stops generation."

Turn = Callable[[Conversation], None]
"""A message or a retry, which may have to wait for the swarm's next model."""


class Repl:
    """Reads lines until the user exits, or the chat needs another model."""

    def __init__(self, chat: Conversation, screen: Screen, keyboard: Keyboard, attachments: NextAttachments) -> None:
        self._chat = chat
        self._current = chat.current
        self._screen = screen
        self._keyboard = keyboard
        self._attachments = attachments
        self._list = ChatList(chat.current.store)
        self._deleted: list[str] = []
        """The names of the deleted chats that the nodes have yet to hear of."""
        chat.current.store.keys.on_deleted = self._deleted.append
        self.follows_swarm = False
        """Whether the chat moves on when the swarm switches to another model."""
        self.unsent: Turn | None = None
        """The turn that the swarm's next model should answer."""
        self.wanted_model: str | SwarmModel | None = None
        """The model to switch to when this chat ends, or None to exit."""
        self.is_resuming = False
        """Whether `wanted_model` is that of a resumed conversation, and not one that the user has named."""

    def run(self, unsent: Turn | None) -> None:
        """Answer `unsent`, if any, and handle input lines until the user exits or the model changes."""
        if unsent:
            unsent(self._chat)
        while (line := self._keyboard.read()) is not None and self._handle_line(line.strip()):
            pass

    def _handle_line(self, line: str) -> bool:
        """Handle one user message or slash command. Return False if this chat should end."""
        try:
            return self._dispatch(line)
        except DsdError as error:
            self._fail(f"{error}.", error.exit_code)
            return True
        finally:
            self._forget_deleted()

    def _forget_deleted(self) -> None:
        """Have the nodes remove the prefixes of the chats that the last line has deleted."""
        if names := self._deleted.copy():
            self._deleted.clear()
            self._chat.forget_chats(names)

    def _dispatch(self, line: str) -> bool:
        match split_command(line):
            case "", _ if command := dragged_file_command(line, self._takes_images):
                return self._attach(command, line)
            case "", _:
                text = line if (quoted := unquoted(line)) is None else quoted
                return self._send(text) if text.strip() else True
            case "/exit" | "/bye", "":
                return False
            case "exit" | "quit", "":
                if self._keyboard.is_script:  # It may be a line of a document.
                    self._note(f"The line `{line}` ends the chat; no later line is read.")
                return False
            case "/help" | "/?", "":
                self._note(f"{HELP}\n{KEYS}")
            case "/clear", "":
                self._new_conversation(self._chat.history.system)
            case "/system", "":
                self._note(self._chat.history.system or "There is no system prompt.")
            case "/system", system:
                quoted = "" if system == '""' else unquoted(system)
                self._new_conversation(system if quoted is None else quoted)
                self._note("Started a new conversation.")
            case "/retry", "":
                return self._submit(Conversation.retry)
            case "/undo", "":
                self._undo()
            case "/edit", draft:
                return self._edit(draft)
            case "/set", setting:
                self._set(setting)
            case "/delete", number:
                self._delete(number)
            case "/guests", typed:
                self._note(run_guests(self._chat.options.data_dir, typed, self._is_confirmed, self._deleted.append))
            case "/accept", rule:
                self._set_acceptance(rule)
            case "/think", setting:
                self._set_reasoning(setting)
            case "/stats", "":
                self._note(summary(self._chat.last_stats) if self._chat.last_stats else "There is no completion yet.")
            case "/colors", "":
                self._screen.colors = not self._screen.colors
                self._note(f"Colours that show where tokens came from are {'on' if self._screen.colors else 'off'}.")
            case "/save", file:
                self._save(file)
            case "/history" | "/talks", number if number.isdecimal() and (listed := self._list.find(number)):
                return self._resume(listed)
            case "/history" | "/talks", query:
                self._note(self._list.show(query))
            case "/model", "":
                self._note(self._chat.client.target.name)
            case "/model", model:
                self.wanted_model = typed_path(model)
                return False
            case ("/file" | "/image") as command, rest:
                return self._attach(command, rest)
            case name, _:
                cause = f"{name} takes no argument" if name in (*NAMES, "/bye") else f"There is no {name}"
                self._fail(f"{cause}; /help lists the commands. To send such a message, put it between {QUOTES} and {QUOTES}.")
        return True

    def _set_acceptance(self, rule: str) -> None:
        if rule in SAFE_MODES:
            options = self._chat.options
            self._chat.options = replace(options, conversation={**options.conversation, "acceptance": rule})
        elif rule:
            return self._fail(f"There is no such rule; write {', '.join(SAFE_MODES[:-1])} or {SAFE_MODES[-1]}.")
        self._note(f"Acceptance is {self._chat.options.conversation['acceptance']}.")

    def _set_reasoning(self, typed: str) -> None:
        tokenizer, setting = self._chat.client.target.tokenizer, self._chat.options.reasoning
        try:
            if typed:
                setting = None if typed.lower() == DEFAULT else parse_setting(typed)
            self._chat.history.variables = with_default(tokenizer, {}, setting)
            self._chat.options = replace(self._chat.options, reasoning=setting)
            self._note(describe_reasoning(tokenizer, setting))
        except DsdError as error:
            self._fail(f"{error}.", error.exit_code)

    def _attach(self, command: str, line: str) -> bool:
        """Attach the files that `line` starts with, and send any text after them. Return False if this chat should end."""
        message = self._attachments.add(command, line, self._require_vision)
        return self._send(message) if message else True

    def _takes_images(self) -> bool:
        return self._chat.loop.run(self._chat.client.takes_images())

    def _require_vision(self) -> None:
        if not self._takes_images() and not (self.follows_swarm and self._chat.successor()):
            name = self._chat.client.target.name
            raise UsageError(f"{name} reads only text", "if it has a projector, name that with --mmproj")

    def _set(self, typed: str) -> None:
        self._chat.options, described = apply_set(self._chat.options, self._chat.client.target.sampling, typed)
        self._note(described)

    def _edit(self, draft: str) -> bool:
        """Send what the user writes in an editor, which is never taken for a command. Return False if this chat should end."""
        if not (text := self._keyboard.edit(draft)):
            self._note("Nothing was sent.")
            return True
        self._note(f"> {text}")
        return self._send(text)

    def _send(self, text: str) -> bool:
        return self._submit(partial(Conversation.send, text=text, attachments=self._attachments))

    def _submit(self, turn: Turn) -> bool:
        """Run a turn, or return False if the swarm has switched, so that its next model should."""
        if self.follows_swarm and (successor := self._chat.successor()):
            self._note(f"The swarm has switched to {successor.names[0][:MAX_NAME_CHARACTERS]}.")
            self.wanted_model, self.unsent = successor, turn
            return False
        turn(self._chat)
        return True

    def _new_conversation(self, system: str | None) -> None:
        self._chat.history.forget()
        self._chat.history.system = system or None
        self._attachments.waiting = Attachments()
        self._current.begin(system)

    def _undo(self) -> None:
        has_changed = self._chat.follow_store()
        if not (path := self._current.chat.path):
            return self._fail("There is no message to take back.")
        if has_changed:  # The user has meant another message.
            return self._fail("Nothing was taken back; another /undo takes back the message above.")
        has_versions = len(self._current.chat.versions(path[-1])) > 1
        try:
            self._current.undo()
        finally:
            self._chat.restore()
        self._note("The earlier version is back." if has_versions else "Took back the last message and its answer.")
        show_last_turn(self._current.chat, self._screen)

    def _delete(self, number: str) -> None:
        """Delete the conversation with this list number, or else the open one. A person is asked first."""
        if not (number or self._current.chat.turns):
            return self._fail("This conversation is empty; /delete N deletes number N of /history.")
        header = self._list.numbered(number) if number else self._current.chat.header
        is_open = header.id == self._current.chat.header.id
        updated = self._list.updated(header.id)
        if is_open and self._chat.follow_store():
            return self._fail("Nothing was deleted; another /delete deletes the conversation as it is now.")
        if not self._is_confirmed(f'Delete "{strip_controls(short_title(header))}"?'):
            return None
        if is_open:
            self._current.delete(updated)
            self._new_conversation(self._chat.history.system)
        else:
            self._current.store.delete(header.id, updated)
        self._note(f'Deleted "{short_title(header)}".')

    def _is_confirmed(self, question: str) -> bool:
        """Ask a person. A script's command is its own confirmation."""
        try:
            return not self._chat.may_ask or click.confirm(question)
        except click.Abort:
            click.echo()
            return False

    def _resume(self, listed: SearchHit) -> bool:
        """Resume a saved conversation where it was found. Return False if that requires switching to another model."""
        self._current.open(listed.header.id, listed.turn_id)
        show_last_turn(self._current.chat, self._screen, listed.turn_id)
        if (model := self._current.chat.header.model) not in ("", self._chat.model):
            self.wanted_model, self.is_resuming = model, True
            return False
        self._chat.close_session()
        self._chat.restore()
        return True

    def _save(self, name: str) -> None:
        """Export the conversation to a new file. An existing file is never overwritten."""
        if not name:
            return self._fail("Name a file: /save FILE")
        try:
            self._note(f"Saved the conversation to {export(self._current, self._chat.client.target.name, name)}.")
        except UsageError as error:
            self._fail(str(error))

    def _note(self, text: str) -> None:
        self._screen.note(text)

    def _fail(self, reason: str, exit_code: int = UsageError.exit_code) -> None:
        self._keyboard.report_failure(reason, exit_code)
