"""Runs the terminal's chat, with a new client whenever the model changes."""

import sys
from contextlib import ExitStack
from dataclasses import replace

from rich.console import Console

from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.talks import migrate_talks
from dsd_client.cli.commands.chat.attachments import NextAttachments
from dsd_client.cli.commands.chat.conversation import Conversation
from dsd_client.cli.commands.chat.files import resume_latest
from dsd_client.cli.commands.chat.models import open_client, with_model
from dsd_client.cli.commands.chat.repl import Repl, Turn
from dsd_client.cli.commands.chat.slash_commands import NAMES
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.commands.prompt_text import is_typed, piped_lines
from dsd_client.cli.terminal.keyboard import EditorKeyboard, Keyboard, LineKeyboard, ScriptKeyboard
from dsd_client.cli.terminal.screen import PlainScreen, Screen, TerminalScreen
from dsd_client.cli.terminal.spinner import SPINNER
from dsd_client.sdk.event_loop_thread import EventLoopThread
from dsd_core.errors import DsdError
from dsd_core.planning.needs import SwarmModel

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
    for problem in migrate_talks(options.data_dir):
        screen.note(f"{problem}.")
    current = OpenChat(ChatStore(options.data_dir), screen.note, writes=keeps)
    if resume:
        resume_latest(current, screen, is_shown=question is None)
    if system is not None:
        current.use_system(system)
    is_unnamed = not options.client.model
    before = options
    if current.chat.header.model and any_model:
        options = with_model(options, current.chat.header.model)
        before = before if is_unnamed else options  # The swarm may have switched since that conversation.
    attachments = NextAttachments(screen.note, keyboard)
    unsent: Turn | None = None
    may_ask = question is None and sys.stdin.isatty() and sys.stdout.isatty()
    while True:
        try:
            with ExitStack() as cleanup:
                loop = EventLoopThread.acquire()
                cleanup.callback(loop.release)
                client = open_client(loop, options, cleanup, screen.note, may_ask=may_ask)
                conversation = Conversation(loop, client, options, current, screen, keyboard, may_ask=may_ask)
                cleanup.callback(conversation.close_session)
                if question is not None:
                    before = options  # Another model is tried only if this one cannot be opened.
                    conversation.answer_once(question)
                    return 0
                repl = Repl(conversation, screen, keyboard, attachments)
                repl.follows_swarm = is_unnamed and not (isinstance(options.client.model, str) and conversation.successor())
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
            screen.note(f"Continuing with {before.client.model or 'the model of the swarm'}.")
            options = before
        else:
            if repl.wanted_model is None:
                return keyboard.exit_code
            unsent = repl.unsent
            before = replace(conversation.options, client=replace(options.client, model=conversation.model))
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
    data_dir = options.data_dir if keeps else None
    return screen, EditorKeyboard(NAMES, data_dir, screen.note)
