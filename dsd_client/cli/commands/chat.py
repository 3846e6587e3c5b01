"""`dsd-client chat`: a conversation in the terminal."""

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

import click
from rich.console import Console

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.reasoning_setting import parse_setting, with_default
from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.chat_store.messages import answer_of
from dsd_client.chat_store.records import INTERRUPTED, STOPPED, Answer
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.search import SearchHit
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.talks import migrate_talks
from dsd_client.cli.commands.chat_attachments import Attachments, NextAttachments, dragged_file_command
from dsd_client.cli.commands.chat_commands import HELP, NAMES, split_command
from dsd_client.cli.commands.chat_context import cut_answer_notice, drop_old_reasoning, offer_truncation, too_long_notice
from dsd_client.cli.commands.chat_files import ChatList, export, resume_latest, short_title, show_last_turn
from dsd_client.cli.commands.chat_guests import run_guests
from dsd_client.cli.commands.chat_models import absolute_name, open_client, with_model
from dsd_client.cli.commands.chat_reasoning import (
    CLOSED_NOTICE,
    DEFAULT,
    DROPPED_NOTICE,
    describe_reasoning,
    missing_answer_notice,
)
from dsd_client.cli.commands.chat_settings import apply_set
from dsd_client.cli.commands.generate import summary
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.commands.prompt_text import is_typed, piped_lines
from dsd_client.cli.sync_client import SyncAnswers, SyncClient
from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.cli.terminal.keyboard import (
    NEW_LINE_KEY,
    QUOTES,
    EditorKeyboard,
    Keyboard,
    LineKeyboard,
    ScriptKeyboard,
    unquoted,
)
from dsd_client.cli.terminal.prefill_line import PrefillLine
from dsd_client.cli.terminal.screen import PlainScreen, Screen, TerminalScreen
from dsd_client.cli.terminal.spinner import SPINNER
from dsd_client.cli.terminal.typed_paths import typed_path
from dsd_client.processing.images.prompt import Tile, tiles_of
from dsd_client.processing.output.output_format import OutputFormat, tag_ids
from dsd_client.processing.output.output_parser import OutputParser, reasoning_in, text_in
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Chunk, Result, Stats
from dsd_client.swarm.capacity import prompt_too_long, reduced_capacity
from dsd_client.swarm.conversation_options import ChatKey
from dsd_core.errors import DsdError, Fault, OutOfCapacity, PromptTooLong, UsageError
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.acceptance.acceptance import SAFE_MODES
from dsd_core.speculation.events import FinishReason
from dsd_core.speculation.sampling.sampling import SamplingParams

INITIAL_CONTEXT_TOKENS = 4096
"""Initial context length of a chat session, in tokens, when completions have a token limit.

A conversation that outgrows it moves to a larger session. It starts small because KV capacity reserved for one session is
unavailable to others.
"""
MIN_FREE_TOKENS = 2048
"""Free tokens that a session needs to be reused for a completion without a limit. Few completions are longer."""
KEYS = f"{NEW_LINE_KEY} inserts a line break, and so does Enter between {QUOTES} and {QUOTES}; Ctrl-C stops generation."
REPEAT_NOTICE = "[At temperature 0, or with a seed, the answer repeats itself; /set changes both.]"
SAVED_STATS = (
    *("new_tokens", "prompt_tokens", "cached_tokens", "relaxed_note"),
    *("tokens_per_second", "decode_tokens_per_second", "seconds_to_first_token"),
)
"""The statistics that are stored with an answer, for the web page to show."""
PRIVACY_NOTICE = "The operators of the nodes can read what you write."


def chat(
    options: GenerationOptions,
    system: str | None,
    *,
    resume: bool = False,
    keeps: bool = True,
    any_model: bool = False,
    question: str | None = None,
) -> int:
    """Run a chat until stdin ends, or answer only `question`. Return the exit code of a script's first failed line, or 0.

    A terminal gets rendered Markdown; otherwise output is plain text and notices go to stderr. `keeps` saves the conversation
    in the data directory. `resume` continues the latest saved one, and also switches to its model if `any_model` is set.
    """
    SPINNER.stop()
    screen, keyboard = _terminal(options, keeps)
    for problem in migrate_talks(options.client["data_dir"]):
        screen.note(f"{problem}.")
    current = OpenChat(ChatStore(options.client["data_dir"]), screen.note, writes=keeps)
    if resume:
        resume_latest(current, screen, is_shown=question is None)
    if system is not None:
        current.use_system(system)
    is_unnamed = not options.client["model"]
    before = options
    if current.chat.header.model and any_model:
        options = with_model(options, current.chat.header.model)
        before = before if is_unnamed else options  # The swarm may have switched since that conversation.
    attachments = NextAttachments(screen.note, keyboard)
    unsent: Callable[[_Chat], None] | None = None
    may_ask = question is None and sys.stdin.isatty() and sys.stdout.isatty()
    while True:
        try:
            with ExitStack() as cleanup:
                client = open_client(options, cleanup, screen.note, may_ask=may_ask)
                history = ChatHistory(client.target, images=client.images)
                history.variables = with_default(client.target.tokenizer, {}, options.reasoning)
                current.use_model(absolute_name(client.target.name))
                history.restore(current.as_saved_chat())
                repl = _Chat(client, options, history, screen, keyboard, current, attachments)
                if question is not None:
                    before = options  # Another model is tried only if this one cannot be opened.
                    repl.answer_once(question)
                    return 0
                repl.may_ask = may_ask
                repl.follows_swarm = is_unnamed and not (isinstance(options.client["model"], str) and client.successor())
                if sys.stdin.isatty():
                    screen.note(client.target.name)
                    screen.note(f"{PRIVACY_NOTICE} /help for help.")
                repl.run(unsent)
        except (DsdError, KeyboardInterrupt) as error:
            if options is before or (keyboard.is_script and isinstance(error, KeyboardInterrupt)):
                raise
            if isinstance(error, DsdError):
                keyboard.report_failure(f"{error}.", error.exit_code)
            else:
                screen.note("[stopped]")
            screen.note(f"Continuing with {before.client['model'] or 'the model of the swarm'}.")
            options = before
        else:
            if repl.wanted_model is None:
                return keyboard.exit_code
            unsent = repl.unsent
            before = replace(repl.options, client={**options.client, "model": repl.model})
            options = with_model(before, repl.wanted_model)
            if isinstance(repl.wanted_model, SwarmModel):
                before = options  # The old model is gone.
            elif not repl.is_resuming:
                is_unnamed = False


def _terminal(options: GenerationOptions, keeps: bool) -> tuple[Screen, Keyboard]:
    """Return the interactive screen and line editor if stdin and stdout are terminals, and plain ones otherwise."""
    console = Console()
    if not (sys.stdin.isatty() and console.is_terminal) or console.is_dumb_terminal:
        plain = PlainScreen()
        if not is_typed():
            return plain, ScriptKeyboard(piped_lines(), plain.note)
        return plain, LineKeyboard("> " if sys.stdin.isatty() else "", plain.note)
    screen = TerminalScreen(console)
    data_dir = options.client["data_dir"] if keeps else None
    return screen, EditorKeyboard(NAMES, data_dir, screen.note)


class _Chat:
    """The state of a chat: its message history, and a session that stays open between turns."""

    def __init__(
        self,
        client: SyncClient,
        options: GenerationOptions,
        history: ChatHistory,
        screen: Screen,
        keyboard: Keyboard,
        current: OpenChat,
        attachments: NextAttachments,
    ) -> None:
        self._client = client
        self.options = options
        self.history = history
        self._screen = screen
        self._keyboard = keyboard
        self._current = current
        self._list = ChatList(current.store)
        self._attachments = attachments
        self._progress = PrefillLine()
        self.model = absolute_name(client.target.name)
        self._session = ExitStack()
        self._last_stats: Stats | None = None
        self._answers: SyncAnswers | None = None
        self._positions = 0
        """Context length of the open session, in tokens."""
        self._context_length = 0
        """The swarm's context length when the session was opened, in tokens."""
        self._tiles: tuple[Tile, ...] = ()
        """The images of the open session."""
        self._grammar: str | None = None
        """The grammar that bounds the reasoning of the open session."""
        self._chat_key: ChatKey | None = None
        """The chat whose prefix the open session leaves."""
        self._deleted: list[str] = []
        """The names of the deleted chats that the nodes have yet to hear of."""
        current.store.keys.on_deleted = self._deleted.append
        self.may_ask = False
        """Whether a person is there to answer the offer to drop old turns."""
        self.follows_swarm = False
        """Whether the chat moves on when the swarm switches to another model."""
        self.unsent: Callable[[_Chat], None] | None = None
        """The turn that the swarm's next model should answer."""
        self.wanted_model: str | SwarmModel | None = None
        """The model to switch to when this chat ends, or None to exit."""
        self.is_resuming = False
        """Whether `wanted_model` is that of a resumed conversation, and not one that the user has named."""

    def run(self, unsent: Callable[["_Chat"], None] | None) -> None:
        """Answer `unsent`, if any, and handle input lines until the user exits or the model changes."""
        try:
            if unsent:
                unsent(self)
            while (line := self._keyboard.read()) is not None and self._handle_line(line.strip()):
                pass
        finally:
            self._close()

    def answer_once(self, question: str) -> None:
        """Answer one message, which is never taken for a command. Errors are raised, so that a script sees them."""
        try:
            self._answer(self._ask(question, Attachments()))
        finally:
            self._current.abandon()
            self._close()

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
        if not (names := self._deleted.copy()):
            return
        self._deleted.clear()
        if self._chat_key and self._chat_key.name in names:
            self._close()
        with suppress(KeyboardInterrupt):  # Ctrl-C ends the wait for a node that is off.
            self._client.forget_chats(names)

    def _dispatch(self, line: str) -> bool:
        match split_command(line):
            case "", _ if command := dragged_file_command(line, self._client.takes_images):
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
                self._new_conversation(self.history.system)
            case "/system", "":
                self._note(self.history.system or "There is no system prompt.")
            case "/system", system:
                quoted = "" if system == '""' else unquoted(system)
                self._new_conversation(system if quoted is None else quoted)
                self._note("Started a new conversation.")
            case "/retry", "":
                return self._submit(_Chat._retry)
            case "/undo", "":
                self._undo()
            case "/edit", draft:
                return self._edit(draft)
            case "/set", setting:
                self._set(setting)
            case "/delete", number:
                self._delete(number)
            case "/guests", typed:
                self._note(run_guests(self.options.client["data_dir"], typed, self._is_confirmed, self._deleted.append))
            case "/accept", rule:
                self._set_acceptance(rule)
            case "/think", setting:
                self._set_reasoning(setting)
            case "/stats", "":
                self._note(summary(self._last_stats) if self._last_stats else "There is no completion yet.")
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
                self._note(self._client.target.name)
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
            self.options = replace(self.options, conversation={**self.options.conversation, "acceptance": rule})
            self._close()  # A session's rule is fixed when it opens.
        elif rule:
            return self._fail(f"There is no such rule; write {', '.join(SAFE_MODES[:-1])} or {SAFE_MODES[-1]}.")
        self._note(f"Acceptance is {self.options.conversation['acceptance']}.")

    def _set_reasoning(self, typed: str) -> None:
        tokenizer, setting = self._client.target.tokenizer, self.options.reasoning
        try:
            if typed:
                setting = None if typed.lower() == DEFAULT else parse_setting(typed)
            self.history.variables = with_default(tokenizer, {}, setting)
            self.options = replace(self.options, reasoning=setting)
            self._note(describe_reasoning(tokenizer, setting))
        except DsdError as error:
            self._fail(f"{error}.", error.exit_code)

    def _attach(self, command: str, line: str) -> bool:
        """Attach the files that `line` starts with, and send any text after them. Return False if this chat should end."""
        message = self._attachments.add(command, line, self._require_vision)
        return self._send(message) if message else True

    def _require_vision(self) -> None:
        if not self._client.takes_images() and not (self.follows_swarm and self._client.successor()):
            raise UsageError(f"{self._client.target.name} reads only text", "if it has a projector, name that with --mmproj")

    def _set(self, typed: str) -> None:
        options, described = apply_set(self.options, self._client.target.sampling, typed)
        if options != self.options:
            self.options = options
            self._close()  # A session's sampling is fixed when it opens.
        self._note(described)

    def _edit(self, draft: str) -> bool:
        """Send what the user writes in an editor, which is never taken for a command. Return False if this chat should end."""
        if not (text := self._keyboard.edit(draft)):
            self._note("Nothing was sent.")
            return True
        self._note(f"> {text}")
        return self._send(text)

    def _send(self, text: str) -> bool:
        return self._submit(partial(_Chat._turn, text=text))

    def _submit(self, turn: Callable[["_Chat"], None]) -> bool:
        """Run a turn, or return False if the swarm has switched, so that its next model should."""
        if self.follows_swarm and (successor := self._client.successor()):
            self._note(f"The swarm has switched to {successor.names[0][:MAX_NAME_CHARACTERS]}.")
            self.wanted_model, self.unsent = successor, turn
            return False
        turn(self)
        return True

    def _close(self) -> None:
        """Close the session. The next turn opens a new one and sends the whole conversation."""
        self._answers = None
        self._session.close()

    def _turn(self, text: str) -> None:
        """Answer a message, or report why that has failed."""
        self._follow_store()
        attached = self._attachments.take()
        error = self._try_answer(partial(self._ask, text, attached))
        if isinstance(error, PromptTooLong):
            self._fail(too_long_notice(self.history, text, attached.documents, error), error.exit_code)
        elif isinstance(error, UsageError):
            self._fail(str(error))
        elif error is not None:
            if error.fault is not Fault.USER:
                self._attachments.waiting = attached  # The resent message needs them.
            self._fail(f"{error}. Resend the message to try again.", error.exit_code)

    def _retry(self) -> None:
        """Answer the last message again. If that gives nothing, the earlier answer stays."""
        self._follow_store()
        if not self._current.chat.path:
            return self._fail("There is no message to answer again.")
        self._close()  # A session draws its seed when it opens.
        if not self._sampling.temperature or self._sampling.seed is not None:
            self._note(REPEAT_NOTICE)
        if error := self._try_answer(self._ask_again):
            self._fail(f"{error}.", error.exit_code)

    def _ask(self, text: str, attached: Attachments) -> list[int]:
        """Start a turn, and return its prompt."""
        prompt = self.history.prompt(text, attached.images, attached.documents)
        self._current.ask(self.history.messages[-1])
        return prompt

    def _ask_again(self) -> list[int]:
        """Start another version of the last turn, and return its prompt."""
        self._current.ask_again()
        self._restore()
        self.history.forget_last_turn()
        return self.history.shorter_prompt(self.history.dropped, self.history.reasoning_from)

    def _try_answer(self, ask: Callable[[], list[int]]) -> DsdError | None:
        """Answer the turn that `ask` starts. If that fails before any output, drop the turn, and return the error."""
        try:
            self._answer(ask())
        except KeyboardInterrupt:
            self._forget_unanswered()
            if self._keyboard.is_script:
                raise
            self._note("[stopped]")
        except DsdError as error:
            if not isinstance(error, PromptTooLong | UsageError):
                self._close()
            if not error.token_ids:
                self._forget_unanswered()
                return error
            self.history.add_completion(error.text, list(error.token_ids))
            failure = {"message": str(error), "code": error.code}
            self._finish(replace(answer_of(self.history.messages[-1], INTERRUPTED), error=failure))
            self._fail(f"{error}. Send a message or /retry to try again; the conversation is kept.", error.exit_code)
        return None

    def _forget_unanswered(self) -> None:
        self._progress.clear()
        self._current.abandon()
        self._restore()

    def _restore(self) -> None:
        """Make the history that of the open chat."""
        self.history.restore(self._current.as_saved_chat())

    def _follow_store(self) -> bool:
        """Take over and show what has happened to the chat elsewhere, and return whether anything has."""
        has_changed = self._current.follow_store()
        if has_changed:
            self._restore()
            show_last_turn(self._current.chat, self._screen)
        return has_changed

    def _answer(self, prompt: Sequence[int]) -> None:
        """Answer the last message. If the context is too short for that, offer to answer without the oldest turns."""
        self._client.connect()  # It wakes this machine's node, which may have paused on battery since the last turn.
        if lean := drop_old_reasoning(self.history, self._client.context_length, self.options.limit):
            prompt = lean
            self._note(DROPPED_NOTICE)
        while True:
            try:
                result = self._complete(prompt)
            except PromptTooLong as error:
                shorter = offer_truncation(self.history, error.limit) if self.may_ask and error.limit else None
                if shorter is None:
                    raise
            else:
                limit = self._max_tokens(prompt)
                if result.stats.reasoning_closed:
                    self._note(CLOSED_NOTICE)
                is_cut = result.finish_reason is FinishReason.LENGTH
                notice = missing_answer_notice(self.history.messages[-1], is_cut=is_cut)
                if notice and (not is_cut or limit == self.options.limit):
                    self._note(notice)
                is_full = is_cut and self._explain_cut(limit)
                shorter = offer_truncation(self.history, self._positions, limit) if is_full and self.may_ask else None
                if shorter is None:
                    return
                self._current.ask_again()
            prompt = shorter

    def _explain_cut(self, limit: int) -> bool:
        """Say why the last answer ended at `limit` tokens, unless the user expects it. Return whether the context is full."""
        if limit == self.options.limit:
            return False
        if self._positions < self._client.context_length():  # The next turn opens a larger session.
            self._note(f"[The answer was cut after {limit} tokens, because its KV cache is full; ask the model to go on.]")
            return False
        self._note(cut_answer_notice(self.history, self._positions))
        return True

    def _complete(self, prompt: Sequence[int]) -> Result:
        """Show, save and return a completion. One that Ctrl-C interrupts is saved too."""
        target = self._client.target
        bounds = self.history.variables, target.tokenizer, target.end_tokens, target.shape.max_positions
        form = with_budget(self.history.output_format, *bounds)
        grammar = completion_grammar(form, tag_ids(target.tokenizer)) if form.budget else None
        structure = OutputStructure(form, grammar=grammar)
        answers = self._open(prompt, grammar)
        stop = (*self.options.stop, *self.history.stop)
        reader, marks = OutputParser(form), form.marks(target.tokenizer)
        peers: tuple[str, ...] = ()
        try:
            with self._screen.answering() as show:
                limit, settings = self._max_tokens(prompt), self.history.settings
                try:
                    for chunk in answers.ask(
                        prompt, max_new_tokens=limit, stop=stop, marks=marks, structure=structure, settings=settings
                    ):
                        parts = reader.read(chunk.tokens, chunk.rest)
                        show(chunk, parts)
                        self._current.extend(text_in(parts), reasoning_in(parts))
                        peers = chunk.route
                except (KeyboardInterrupt, DsdError):
                    if held := reader.flush():  # It is saved with the answer, so it is shown too.
                        show(Chunk((), peers), held)
                    raise
                show(Chunk((), peers), reader.flush())
        except KeyboardInterrupt:
            self._record(answers.result, form, len(peers))
            raise
        self._record(result := answers.result, form, len(peers))
        return result

    def _record(self, result: Result, form: OutputFormat, num_peers: int) -> None:
        self._last_stats = result.stats
        self._screen.answered(result.stats, num_peers)
        self.history.add_completion(result.text, result.token_ids, OutputParser(form).read_whole(result.tokens))
        finish = STOPPED if result.finish_reason is FinishReason.CANCELLED else result.finish_reason.value
        stats = {name: getattr(result.stats, name) for name in SAVED_STATS}
        stats["context_length"] = self._context_length
        answer = replace(answer_of(self.history.messages[-1], finish), stats=stats)
        if answer.has_output or finish != STOPPED:  # Otherwise the turn is dropped, and an earlier version returns.
            self._finish(answer)
        if self._needs_session_per_turn:
            self._close()

    def _finish(self, answer: Answer) -> None:
        self._current.finish(answer, self.history.as_saved_chat())

    def _new_conversation(self, system: str | None) -> None:
        self.history.forget()
        self.history.system = system or None
        self._attachments.waiting = Attachments()
        self._current.begin(system)

    def _undo(self) -> None:
        has_changed = self._follow_store()
        if not (path := self._current.chat.path):
            return self._fail("There is no message to take back.")
        if has_changed:  # The user has meant another message.
            return self._fail("Nothing was taken back; another /undo takes back the message above.")
        has_versions = len(self._current.chat.versions(path[-1])) > 1
        try:
            self._current.undo()
        finally:
            self._restore()
        self._note("The earlier version is back." if has_versions else "Took back the last message and its answer.")
        show_last_turn(self._current.chat, self._screen)

    def _delete(self, number: str) -> None:
        """Delete the conversation with this list number, or else the open one. A person is asked first."""
        if not (number or self._current.chat.turns):
            return self._fail("This conversation is empty; /delete N deletes number N of /history.")
        header = self._list.numbered(number) if number else self._current.chat.header
        is_open = header.id == self._current.chat.header.id
        updated = self._list.updated(header.id)
        if is_open and self._follow_store():
            return self._fail("Nothing was deleted; another /delete deletes the conversation as it is now.")
        if not self._is_confirmed(f'Delete "{strip_controls(short_title(header))}"?'):
            return None
        if is_open:
            self._current.delete(updated)
            self._new_conversation(self.history.system)
        else:
            self._current.store.delete(header.id, updated)
        self._note(f'Deleted "{short_title(header)}".')

    def _is_confirmed(self, question: str) -> bool:
        """Ask a person. A script's command is its own confirmation."""
        try:
            return not self.may_ask or click.confirm(question)
        except click.Abort:
            click.echo()
            return False

    def _resume(self, listed: SearchHit) -> bool:
        """Resume a saved conversation where it was found. Return False if that requires switching to another model."""
        self._current.open(listed.header.id, listed.turn_id)
        show_last_turn(self._current.chat, self._screen, listed.turn_id)
        if (model := self._current.chat.header.model) not in ("", self.model):
            self.wanted_model, self.is_resuming = model, True
            return False
        self._close()
        self._restore()
        return True

    def _save(self, name: str) -> None:
        """Export the conversation to a new file. An existing file is never overwritten."""
        if not name:
            return self._fail("Name a file: /save FILE")
        try:
            self._note(f"Saved the conversation to {export(self._current, self._client.target.name, name)}.")
        except UsageError as error:
            self._fail(str(error))

    def _note(self, text: str) -> None:
        self._screen.note(text)

    def _fail(self, reason: str, exit_code: int = UsageError.exit_code) -> None:
        self._keyboard.report_failure(reason, exit_code)

    def _open(self, prompt: Sequence[int], grammar: str | None) -> SyncAnswers:
        """Return the open session if the next completion fits in it, or else open a larger one.

        Its size is bounded by the swarm's context length. Earlier turns come from the prefix cache.
        """
        tiles, chat_key = tiles_of(prompt), self._current.key()
        if grammar or self._grammar or (tiles, chat_key) != (self._tiles, self._chat_key):  # A session cannot change these.
            self._close()
            self._tiles, self._grammar, self._chat_key = tiles, grammar, chat_key
        has_limit = self.options.limit is not None
        needed = len(prompt) + (self.options.max_new_tokens if has_limit else MIN_FREE_TOKENS)
        if self._answers is not None and needed <= self._positions:
            return self._answers  # Without asking for the context length, which may take a round trip.
        max_context = self._client.context_length()
        self._context_length = max_context
        if len(prompt) >= max_context:
            raise prompt_too_long(len(prompt), max_context, self._client.target.shape.max_positions)
        enough = min(len(prompt) + self.options.max_new_tokens, max_context)
        if self._answers is not None and max_context <= self._positions:
            return self._answers
        self._close()
        wanted = (
            max(INITIAL_CONTEXT_TOKENS, 2 * enough) if has_limit else len(prompt) + self._client.default_max_tokens(len(prompt))
        )
        self._positions = min(max(enough, wanted), max_context)
        while True:
            try:
                self._answers = self._session.enter_context(
                    self._client.conversation(
                        positions=self._positions,
                        answer_at=len(prompt) if self._needs_session_per_turn else None,
                        grammar=grammar,
                        chat_key=chat_key,
                        beginning=prompt,
                        boundaries=self.history.boundaries(prompt),
                        on_prefill=self._screen.prefilling,
                        on_queue=self._screen.queued,
                        on_wait=self._screen.waiting,
                        on_encode=self._progress.show_encoding,
                        sampling=self._sampling,
                        **self.options.conversation,
                    )
                )
                return self._answers
            except OutOfCapacity as full:
                self._positions = reduced_capacity(full, self._positions, enough)

    def _max_tokens(self, prompt: Sequence[int]) -> int:
        """Return the token limit of the next completion: the session's remaining context, or the user's limit if lower."""
        free = self._positions - len(prompt)
        return free if self.options.limit is None else min(self.options.max_new_tokens, free)

    @property
    def _sampling(self) -> SamplingParams:
        return replace(self._client.target.sampling, **self.options.sampling)

    @property
    def _needs_session_per_turn(self) -> bool:
        """Whether each completion needs a new session, because a grammar and two penalties cover only its tokens."""
        return bool(self._grammar or self._sampling.frequency_penalty or self._sampling.presence_penalty)
