"""`dsd-client chat`: a conversation in the terminal."""

import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from dsd_client.chat.answer_reader import AnswerReader
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.keyboard import EditorKeyboard, Keyboard, LineKeyboard
from dsd_client.chat.output_structure import OutputStructure
from dsd_client.chat.screen import PlainScreen, Screen, TerminalScreen
from dsd_client.chat.talks import Talk, Talks
from dsd_client.commands.generate import summary
from dsd_client.commands.options import AnswerOptions
from dsd_client.less_room import less_room
from dsd_client.results import Chunk
from dsd_client.sync_client import SyncAnswers, SyncClient
from dsd_core import embedded
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.events import FinishReason
from dsd_core.errors import DsdError, OutOfCapacity, PromptTooLong, UsageError

POSITIONS = 4096
"""Positions of a talk's session, to begin with, where answers have a limit. A talk that outgrows it goes on in a larger one:
what a node has promised to one it cannot promise to others."""
LONG_ANSWER = 2048
"""Positions that a session must have left to be used for another answer without a limit. Few answers are longer."""
TITLE = 60
"""Characters of how a talk began that a list of talks shows."""
COMMANDS = {
    "/help": "this",
    "/clear": "begin another talk",
    "/system TEXT": "begin another talk, and what the model is told before it",
    "/talks [N]": "your latest talks; with a number, go on with that one",
    "/model [NAME]": "which model answers; with a name, go on with that one",
    "/stats": "figures of the last answer",
    "/colors": "show where tokens came from, or Markdown again",
    "/save FILE": "write down what was said, as Markdown, or as JSON where FILE ends in .json",
    "/exit": "leave, as Ctrl-D does",
}
HELP = "\n".join(f"{name:<16}{what}" for name, what in COMMANDS.items())
KEYS = "Alt-Enter begins another line; Ctrl-C stops an answer."
WHO_CAN_READ = "Whoever runs the peers that answer can read what you write."


def chat(
    options: AnswerOptions, system: str | None, *, resume: bool = False, keeps: bool = True, any_model: bool = False
) -> None:
    """Read turns from stdin until it ends. In a terminal answers are Markdown; else they are plain, and notes go to stderr.

    The talk is written to the data directory if it `keeps` talks. To `resume` is to go on with the latest one there, with the
    model of that talk if `any_model` will do.
    """
    screen, keyboard = _terminal(options, keeps)
    talks = Talks(options.client["data_dir"], writes=keeps)
    resumed = _latest(talks, screen) if resume else None
    if resumed and system is not None:
        resumed = replace(resumed, system=system)
    if resumed and any_model:
        options = _with_model(options, resumed.model)
    messages: list[dict[str, str]] = []
    before = options
    while True:
        try:
            with SyncClient(**options.client) as client:
                history = ChatHistory(client.target, system, messages)
                if resumed:
                    history.go_on_with(resumed)
                    resumed = None
                talk = _Chat(client, options, history, screen, talks)
                if sys.stdin.isatty():
                    screen.note(client.target.name)
                    screen.note(f"{WHO_CAN_READ} /help for help.")
                talk.go_on(keyboard)
        except (DsdError, KeyboardInterrupt) as error:
            if options is before:
                raise
            screen.note(f"{error}." if isinstance(error, DsdError) else "[stopped]")
            screen.note(f"{before.client['model']} goes on.")
            options = before
        else:
            if talk.wanted_model is None:
                return
            system, resumed = talk.history.system, talk.wanted_talk
            before = replace(options, client={**options.client, "model": talk.model})
            options = _with_model(before, talk.wanted_model)


def _with_model(options: AnswerOptions, model: str) -> AnswerOptions:
    """The drafter that was named shares the other model's vocabulary, and perhaps not this one's."""
    before = _lasting_name(options.client["model"] or embedded.TARGET_NAME)
    drafter = options.client["drafter"] if model == before else None
    return replace(options, client={**options.client, "model": model, "drafter": drafter})


def _lasting_name(model: str) -> str:
    """What leads to a model from any directory."""
    name = embedded.name_of(model)
    return str(Path(name).resolve()) if Path(name).exists() else name


def _latest(talks: Talks, screen: Screen) -> Talk | None:
    found = talks.latest(screen.note)
    if found is None:
        screen.note("There is no talk to go on with. This is the first.")
        return None
    path, talk = found
    talks.begin(path)
    _recall(talk, screen)
    return talk


def _recall(talk: Talk, screen: Screen) -> None:
    """Show where a talk stood."""
    for message in talk.messages[-2:]:
        said = message["content"].strip()
        screen.note(f"> {said}" if message["role"] == "user" else f"{said}\n")


def _terminal(options: AnswerOptions, keeps: bool) -> tuple[Screen, Keyboard]:
    """Plain, unless there is somebody at both ends."""
    console = Console()
    if not (sys.stdin.isatty() and console.is_terminal) or console.is_dumb_terminal:
        plain = PlainScreen()
        return plain, LineKeyboard("> " if sys.stdin.isatty() else "", plain.note)
    screen = TerminalScreen(console)
    data_dir = options.client["data_dir"] if keeps else None
    return screen, EditorKeyboard([name.split()[0] for name in COMMANDS], data_dir, screen.note)


class _Chat:
    """The chat's state: what was said, and the session, which stays open between turns."""

    def __init__(
        self, client: SyncClient, options: AnswerOptions, history: ChatHistory, screen: Screen, talks: Talks
    ) -> None:
        self._client = client
        self._options = options
        self.history = history
        self._screen = screen
        self._talks = talks
        self.model = _lasting_name(client.target.name)
        self._session = ExitStack()
        self._answers: SyncAnswers | None = None
        self._positions = 0
        """That the open session has room for."""
        self.wanted_model: str | None = None
        """To go on with, when this ends ..."""
        self.wanted_talk: Talk | None = None
        """... and the talk that was held with it, if another."""

    def go_on(self, keyboard: Keyboard) -> None:
        """Until whoever talks leaves, or wants another model."""
        try:
            while (line := keyboard.read()) is not None and self._take(line.strip()):
                pass
        finally:
            self._close()

    def _take(self, line: str) -> bool:
        """A turn, or a command. False to leave."""
        name, _, rest = line.partition(" ")
        match name:
            case "":
                pass
            case "/exit":
                return False
            case "/help":
                self._note(f"{HELP}\n{KEYS}")
            case "/clear":
                self._begin_anew()
            case "/system":
                self._begin_anew()
                self.history.system = rest.strip() or None
                self._note("The conversation begins anew.")
            case "/stats":
                self._note(summary(self._answers.result.stats) if self._answers else "There is no answer yet.")
            case "/colors":
                self._screen.colors = not self._screen.colors
                self._note(f"Colours that show where tokens came from are {'on' if self._screen.colors else 'off'}.")
            case "/save":
                self._save(rest.strip())
            case "/talks" if rest.strip():
                return self._go_on_with(rest.strip())
            case "/talks":
                self._list_talks()
            case "/model" if rest.strip():
                self.wanted_model = rest.strip()
                return False
            case "/model":
                self._note(self._client.target.name)
            case _ if name.startswith("/"):
                self._note(f"There is no {name}; /help lists what there is.")
            case _:
                self._turn(line)
        return True

    def _close(self) -> None:
        """Close the session; the next turn opens another, and sends it all that was said."""
        self._answers = None
        self._session.close()

    def _turn(self, said: str) -> None:
        try:
            prompt = self.history.prompt(said)
            answers = self._open(prompt)
        except (DsdError, KeyboardInterrupt) as error:
            self.history.forget_last_turn()
            if isinstance(error, KeyboardInterrupt):
                return self._note("[stopped]")
            return self._note(str(error) if isinstance(error, UsageError) else f"{error}. Say it again to try again.")
        try:
            self._answer(answers, prompt)
        except UsageError as error:
            self.history.forget_last_turn()
            self._note(str(error))
        except PromptTooLong as error:
            self.history.forget_last_turn()
            is_full = bool(self.history.messages)
            self._note("The conversation is full: /clear what was said, or write less." if is_full else str(error))
        except DsdError as error:
            self.history.answered(error.text, list(error.token_ids))
            self._keep()
            self._close()
            self._note(f"\n{error}. Say something to try again; what was said is kept.")

    def _answer(self, answers: SyncAnswers, prompt: Sequence[int]) -> None:
        stop = (*self._options.stop, *self.history.stop)
        form = self.history.answer_format
        reader, marks = AnswerReader(form), form.marks(self._client.target.tokenizer)
        peers: tuple[str, ...] = ()
        try:
            with self._screen.answering() as show:
                limit = self._most_tokens(prompt)
                for chunk in answers.ask(prompt, max_new_tokens=limit, stop=stop, marks=marks, structure=OutputStructure(form)):
                    show(chunk, reader.push(chunk.text))
                    peers = chunk.route
                show(Chunk((), peers), reader.flush())
        except KeyboardInterrupt:
            self._note("[stopped]")
        self._screen.answered(answers.result.stats, len(peers))
        self.history.answered(answers.result.text, answers.result.token_ids)
        said = self.history.messages[-1]
        if answers.result.finish_reason is FinishReason.LENGTH and "reasoning_content" in said and not said["content"]:
            self._note("[These were thoughts alone: --max-new-tokens N lets it think longer, and answer.]")
        self._keep()
        if self._is_of_one_answer:
            self._session.close()
            self._answers = None

    def _keep(self) -> None:
        try:
            self._talks.write(self.history.as_talk(self.model))
        except DsdError as error:
            self._note(f"{error}. This talk is not kept.")

    def _begin_anew(self) -> None:
        self.history.forget()
        self._talks.begin()

    def _list_talks(self) -> None:
        lines: list[str] = []
        for number, path in enumerate(self._talks.files(), start=1):
            try:
                talk, said_at = self._talks.read(path), time.localtime(path.stat().st_mtime)
            except (OSError, UsageError) as error:
                lines.append(f"{number:>2}  {error}")
                continue
            title = f"{talk.title[:TITLE]}  ({Path(talk.model).name})"
            lines.append(f"{number:>2}  {time.strftime('%Y-%m-%d %H:%M', said_at)}  {title}")
        self._note("\n".join(lines) or "There are none yet.")

    def _go_on_with(self, number: str) -> bool:
        """False to leave, where the talk was held with another model."""
        files = self._talks.files()
        if not (number.isdecimal() and 0 < int(number) <= len(files)):
            self._note("There is no such talk; /talks lists them.")
            return True
        path = files[int(number) - 1]
        try:
            talk = self._talks.read(path)
        except UsageError as error:
            self._note(f"{error}.")
            return True
        self._talks.begin(path)
        _recall(talk, self._screen)
        if talk.model != self.model:
            self.wanted_model, self.wanted_talk = talk.model, talk
            return False
        self._close()
        self.history.go_on_with(talk)
        return True

    def _save(self, name: str) -> None:
        """Never over a file that is there."""
        if not name:
            return self._note("Write where to: /save FILE")
        try:
            path = Path(name).expanduser()
            with path.open("x", encoding="utf-8") as file:
                file.write(self.history.as_json() if path.suffix == ".json" else self.history.as_markdown())
        except (OSError, RuntimeError) as error:  # there may be no such user's home
            why = error.strerror if isinstance(error, OSError) else error
            return self._note(f"cannot write {name}: {why}; write /save FILE, with another name")
        self._note(f"What was said is in {path}.")

    def _note(self, text: str) -> None:
        self._screen.note(text)

    def _open(self, prompt: Sequence[int]) -> SyncAnswers:
        """The session that is open, if the next answer fits; else a larger one, as far as the model and the stages have room.
        Those know the text."""
        most = self._client.target.shape.max_positions
        enough = min(len(prompt) + self._options.max_new_tokens, most)
        has_limit = self._options.limit is not None
        needed = enough if has_limit else min(len(prompt) + LONG_ANSWER, most)
        if self._answers is not None and needed <= self._positions:
            return self._answers
        self._close()
        wanted = max(POSITIONS, 2 * enough) if has_limit else len(prompt) + self._client.answer_room(len(prompt))
        self._positions = min(max(enough, wanted), most)
        while True:
            try:
                self._answers = self._session.enter_context(
                    self._client.conversation(
                        positions=self._positions,
                        answer_at=len(prompt) if self._is_of_one_answer else None,
                        beginning=prompt,
                        on_prefill=self._screen.prefilling,
                        sampling=self._sampling,
                        **self._options.conversation,
                    )
                )
                return self._answers
            except OutOfCapacity as full:
                self._positions = less_room(full, self._positions, enough)

    def _most_tokens(self, prompt: Sequence[int]) -> int:
        """An answer without a limit takes what the session has room for."""
        usual = self._options.max_new_tokens
        return max(usual, self._positions - len(prompt)) if self._options.limit is None else usual

    @property
    def _sampling(self) -> SamplingParams:
        return replace(self._client.target.sampling, **self._options.sampling)

    @property
    def _is_of_one_answer(self) -> bool:
        """Whether a session has to know where its answer begins: penalties count that alone."""
        return bool(self._sampling.frequency_penalty or self._sampling.presence_penalty)
