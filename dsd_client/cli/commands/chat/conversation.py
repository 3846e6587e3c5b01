"""The turns of the terminal's chat. Each is run by `run_turn`, shown as it arrives, and saved."""

from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.kept_session import KeptSession
from dsd_client.chat.reasoning_setting import with_default
from dsd_client.chat.request import ChatRequest, PreparedPrompt
from dsd_client.chat.turn import ParsedOutput, TurnDelta, TurnEvent, TurnFinished, TurnStarted, run_turn
from dsd_client.chat_store.messages import answer_of
from dsd_client.chat_store.records import INTERRUPTED, STOPPED, Answer
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.cli.commands.chat.attachments import Attachments, NextAttachments
from dsd_client.cli.commands.chat.context import cut_answer_notice, offer_truncation, too_long_notice
from dsd_client.cli.commands.chat.files import show_last_turn
from dsd_client.cli.commands.chat.models import absolute_name
from dsd_client.cli.commands.chat.reasoning import CLOSED_NOTICE, DROPPED_NOTICE, missing_answer_notice
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.terminal.keyboard import Keyboard
from dsd_client.cli.terminal.prefill_line import PrefillLine
from dsd_client.cli.terminal.screen import Screen
from dsd_client.processing.output.output_parser import OutputPart, reasoning_in, text_in
from dsd_client.processing.results import Chunk, Result, Stats
from dsd_client.sdk.event_loop_thread import EventLoopThread
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ChatKey, ConversationOptions
from dsd_client.swarm.own_node import is_served_for, wake_own_node
from dsd_core.errors import DsdError, Fault, PromptTooLong, UsageError
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.events import FinishReason
from dsd_core.speculation.sampling.sampling import SamplingParams

REPEAT_NOTICE = "[At temperature 0, or with a seed, the answer repeats itself; /set changes both.]"
SAVED_STATS = (
    *("new_tokens", "prompt_tokens", "cached_tokens", "relaxed_note"),
    *("tokens_per_second", "decode_tokens_per_second", "seconds_to_first_token"),
)
"""The statistics that are stored with an answer, for the web page to show."""


@dataclass(slots=True)
class _ArrivingAnswer:
    """The latest news of a running turn, which outlives an interrupt."""

    started: TurnStarted
    route: tuple[str, ...] = ()
    output: ParsedOutput = field(default_factory=ParsedOutput)


class Conversation:
    """The chat that is `current` in the store, its tokens in `history`, and a session that stays open between turns."""

    def __init__(
        self, loop: EventLoopThread, client: SwarmClient, options: GenerationOptions, current: OpenChat, screen: Screen,
        keyboard: Keyboard, *, may_ask: bool,
    ) -> None:  # fmt: skip
        self.loop = loop
        self.client = client
        self.options = options
        self.current = current
        self.may_ask = may_ask
        """Whether a person is there to answer questions, such as the offer to drop old turns."""
        self.model = absolute_name(client.target.name)
        self.history = ChatHistory(client.target, images=client.images)
        self.history.variables = with_default(client.target.tokenizer, {}, options.reasoning)
        self.last_stats: Stats | None = None
        self._screen = screen
        self._keyboard = keyboard
        self._progress = PrefillLine()
        self._session = KeptSession(client)
        self._chat_key: ChatKey | None = None
        """The key of the chat whose prefix the open session leaves on the nodes."""
        current.use_model(self.model)
        self.restore()

    def successor(self) -> SwarmModel | None:
        """Return the model that has replaced this one as the swarm's default, or None."""
        self._wake_own_node()
        return self.loop.run(self.client.successor())

    def close_session(self) -> None:
        """Close the session. The next turn opens a new one and sends the whole conversation."""
        self.loop.run(self._session.close())

    def forget_chats(self, names: Sequence[str]) -> None:
        """Have the nodes remove the prefixes of the deleted chats with these `ChatKey.name`s."""
        if self._chat_key and self._chat_key.name in names:
            self.close_session()
        with suppress(KeyboardInterrupt):  # Ctrl-C ends the wait for a node that is off.
            self.loop.run(self.client.forget_chats(names))

    def restore(self) -> None:
        """Make the history that of the open chat."""
        self.history.restore(self.current.as_saved_chat())

    def follow_store(self) -> bool:
        """Take over and show what has happened to the chat elsewhere, and return whether anything has."""
        has_changed = self.current.follow_store()
        if has_changed:
            self.restore()
            show_last_turn(self.current.chat, self._screen)
        return has_changed

    def answer_once(self, question: str) -> None:
        """Answer one message, which is never taken for a command. Errors are raised, so that a script sees them."""
        try:
            self._ask(question, Attachments())
            self._answer()
        finally:
            self.current.abandon()

    def send(self, text: str, attachments: NextAttachments) -> None:
        """Answer a message, or report why that has failed."""
        self.follow_store()
        attached = attachments.take()
        error = self._try_answer(partial(self._ask, text, attached))
        if isinstance(error, PromptTooLong):
            self._fail(too_long_notice(self.history, text, attached.documents, error), error.exit_code)
        elif isinstance(error, UsageError):
            self._fail(str(error))
        elif error is not None:
            if error.fault is not Fault.USER:
                attachments.waiting = attached  # The resent message needs them.
            self._fail(f"{error}. Resend the message to try again.", error.exit_code)

    def retry(self) -> None:
        """Answer the last message again. If that gives nothing, the earlier answer stays."""
        self.follow_store()
        if not self.current.chat.path:
            return self._fail("There is no message to answer again.")
        self.close_session()  # A session draws its seed when it opens.
        if not self._sampling.temperature or self._sampling.seed is not None:
            self._note(REPEAT_NOTICE)
        if error := self._try_answer(self._ask_again):
            self._fail(f"{error}.", error.exit_code)

    def _ask(self, text: str, attached: Attachments) -> None:
        """Start a turn."""
        self.history.prompt(text, attached.images, attached.documents)
        self.current.ask(self.history.messages[-1])

    def _ask_again(self) -> None:
        """Start another version of the last turn."""
        self.current.ask_again()
        self.restore()
        self.history.forget_last_turn()
        self.history.shorter_prompt(self.history.dropped, self.history.reasoning_from)

    def _try_answer(self, ask: Callable[[], None]) -> DsdError | None:
        """Answer the turn that `ask` starts. If that fails before any output, drop the turn, and return the error."""
        try:
            ask()
            self._answer()
        except KeyboardInterrupt:
            self._forget_unanswered()
            if self._keyboard.is_script:
                raise
            self._note("[stopped]")
        except DsdError as error:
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
        self.current.abandon()
        self.restore()

    def _wake_own_node(self) -> None:
        """Wake this machine's node, which may have paused on battery since the last turn."""
        if self.client.is_public:
            self.loop.run(wake_own_node(lambda: is_served_for(nullcontext(self.client))))

    def _answer(self) -> None:
        """Answer the last message. If the context is too short for that, offer to answer without the oldest turns."""
        self._wake_own_node()
        while True:
            try:
                result, limit = self._complete()
            except PromptTooLong as error:
                if not (self.may_ask and error.limit and offer_truncation(self.history, error.limit)):
                    raise
                continue
            is_full = self._explain_ending(result, limit)
            if not (is_full and self.may_ask and offer_truncation(self.history, self._session.positions, limit)):
                return
            self.current.ask_again()

    def _explain_ending(self, result: Result, limit: int) -> bool:
        """Say why an answer of at most `limit` tokens has ended, unless that is expected. Return if the context is full."""
        if result.stats.reasoning_closed:
            self._note(CLOSED_NOTICE)
        is_cut = result.finish_reason is FinishReason.LENGTH
        if not is_cut or limit == self.options.limit:
            if notice := missing_answer_notice(self.history.messages[-1], is_cut=is_cut):
                self._note(notice)
            return False
        if self._session.positions < self.loop.run(self.client.context_length()):  # The next turn opens a larger session.
            self._note(f"[The answer was cut after {limit} tokens, because its KV cache is full; ask the model to go on.]")
            return False
        self._note(cut_answer_notice(self.history, self._session.positions))
        return True

    def _complete(self) -> tuple[Result, int]:
        """Show and save a completion, even one that Ctrl-C interrupts. Return it with its token limit."""
        with closing(self.loop.iterate(self._start_turn())) as turn:
            prepared = cast(PreparedPrompt, next(turn))
            self._adopt(cast(ChatHistory, prepared.history))
            answer = _ArrivingAnswer(cast(TurnStarted, next(turn)))
            try:
                self._show(turn, answer)
            except KeyboardInterrupt:
                turn.close()
                if answer.route:  # Before the first chunk, the session's result may still be that of the last turn.
                    result = answer.started.request.result
                    self._record(result, prepared.parser().read_whole(result.tokens), len(answer.route))
                raise
        result = answer.started.request.result
        self._record(result, answer.output.parts, len(answer.route))
        return result, answer.started.max_new_tokens

    def _show(self, turn: Generator[TurnEvent, None, None], answer: _ArrivingAnswer) -> None:
        """Show the rest of a turn's events, and note them in `answer`."""
        with self._screen.answering() as show:
            try:
                for event in turn:
                    match event:
                        case TurnStarted():
                            answer.started = event
                        case TurnDelta():
                            answer.route = event.chunk.route  # First, so that Ctrl-C saves whatever has been shown.
                            show(event.chunk, event.parts)
                            self.current.extend(text_in(event.parts), reasoning_in(event.parts))
                        case TurnFinished():
                            show(Chunk((), answer.route), event.output.last_parts)
                            answer.output = event.output
            except (KeyboardInterrupt, DsdError):
                turn.close()
                if held := answer.started.parser.flush():  # It is saved with the answer, so it is shown too.
                    show(Chunk((), answer.route), held)
                raise

    def _start_turn(self) -> AsyncGenerator[TurnEvent, None]:
        self._chat_key = self.current.key()
        options: ConversationOptions = {
            **cast(ConversationOptions, self.options.conversation),
            "sampling": self._sampling,
            "chat_key": self._chat_key,
            "on_prefill": self._screen.prefilling,
            "on_queue": self._screen.queued,
            "on_wait": self._screen.waiting,
            "on_encode": self._progress.show_encoding,
        }
        chat = ChatRequest(self.history, truncation="reasoning")
        limit, stop = self.options.limit, self.options.stop
        return run_turn(self.client, chat, options, max_new_tokens=limit, stop=stop, session=self._session)

    def _adopt(self, fitted: ChatHistory) -> None:
        if fitted.reasoning_from > self.history.reasoning_from:
            self._note(DROPPED_NOTICE)
        self.history = fitted

    def _record(self, result: Result, parts: Sequence[OutputPart], num_peers: int) -> None:
        self.last_stats = result.stats
        self._screen.answered(result.stats, num_peers)
        self.history.add_completion(result.text, result.token_ids, parts)
        finish = STOPPED if result.finish_reason is FinishReason.CANCELLED else result.finish_reason.value
        stats = {name: getattr(result.stats, name) for name in SAVED_STATS}
        stats["context_length"] = self._session.context_length
        answer = replace(answer_of(self.history.messages[-1], finish), stats=stats)
        if answer.has_output or finish != STOPPED:  # Otherwise the turn is dropped, and an earlier version returns.
            self._finish(answer)

    def _finish(self, answer: Answer) -> None:
        self.current.finish(answer, self.history.as_saved_chat())

    def _note(self, text: str) -> None:
        self._screen.note(text)

    def _fail(self, reason: str, exit_code: int = UsageError.exit_code) -> None:
        self._keyboard.report_failure(reason, exit_code)

    @property
    def _sampling(self) -> SamplingParams:
        return replace(self.client.target.sampling, **self.options.sampling)
