"""`dsd-client chat` in a terminal, and in a pipe."""

import fcntl
import json
import os
import re
import select
import shutil
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from transformers import PreTrainedTokenizerFast

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS
from testbed.processes import spawn
from tests.conftest import POSITIONS, TinyModel
from tests.end_to_end.conftest import SECONDS, Commands, ended

pty = pytest.importorskip("pty")

IN_A_TERMINAL = "import fcntl, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0)"


def client_after(setup: str, *arguments: str) -> list[str]:
    """Return a command that runs the code `setup` and then `dsd-client`. A zygote forks only a program without arguments."""
    lines = setup, "import sys", f"sys.argv[1:] = {list(arguments)!r}", "from dsd_client import __main__", "__main__.main()"
    return [sys.executable, "-c", "\n".join(lines)]


class Terminal:
    """A person at a terminal: types, and reads until something appears."""

    def __init__(self, *arguments: str, kind: str = "dumb", **environment: str) -> None:
        self._master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
        running = spawn(
            client_after(IN_A_TERMINAL, "chat", *arguments),
            stdin=slave, stdout=slave, stderr=slave, start_new_session=True,
            env=os.environ | {"TERM": kind, "PROMPT_TOOLKIT_NO_CPR": "1"} | environment,
        )  # fmt: skip
        self._cleanup = ExitStack()
        self.process = self._cleanup.enter_context(running)
        os.close(slave)
        self._unread = ""

    def read_until(self, pattern: str, seconds: float = SECONDS) -> str:
        """Return the output up to the end of the first match."""
        deadline = time.monotonic() + seconds
        while (found := re.search(pattern, self._unread)) is None:
            assert time.monotonic() < deadline, f"no {pattern!r} in {self._unread!r}"
            self._read(deadline - time.monotonic())
        seen, self._unread = self._unread[: found.end()], self._unread[found.end() :]
        return seen

    def type(self, line: str) -> None:
        os.write(self._master, line.encode() + b"\n")
        self.read_until(re.escape(line.strip()) + "\r?\n")

    def press(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def press_ctrl_c(self) -> None:
        self.press("\x03")

    def wait(self) -> int:
        deadline = time.monotonic() + SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            self._read(0.1)
        return self.process.wait(1)

    def close(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self._cleanup.close()
        os.close(self._master)

    def _read(self, seconds: float) -> None:
        if select.select([self._master], [], [], min(seconds, 1.0))[0]:
            try:
                self._unread += os.read(self._master, 65536).decode(errors="replace")
            except OSError:  # the other end is closed
                time.sleep(0.05)


@pytest.fixture
def terminal(join: list[str]) -> Iterator[Terminal]:
    terminal = Terminal(*join, "--max-new-tokens", "25", "--system", "be kind")
    yield terminal
    terminal.close()


@pytest.fixture
def slow_terminal(join: list[str]) -> Iterator[Terminal]:
    terminal = Terminal(*join, "--max-new-tokens", "400", "--speculation", "off")
    yield terminal
    terminal.close()


@pytest.mark.faults("commands")
def test_a_terminal_chat_answers_and_handles_slash_commands(terminal: Terminal) -> None:
    def answer() -> str:
        """A slow prefill shows its progress first, and erases it."""
        return re.sub(r"(\rprefill: [^\r]*)+\r +\r", "", terminal.read_until("\n> "))

    terminal.read_until("/help for help")
    terminal.read_until("> ")
    terminal.type("/stats")
    assert "no completion yet" in terminal.read_until("\n> ")

    terminal.type("hello there")
    first = answer()
    assert len(first.strip("\r\n> ")) > 3
    terminal.type("/stats")
    stats = terminal.read_until("\n> ")
    line = r"\[(\d+) tokens in (\S+) s, .* TTFT (\d+) ms(?:, then \S+ tokens/s)?, (\d+) frames"
    [tokens, seconds, ttft, frames] = re.search(line, stats).groups()
    assert 0 < int(ttft) <= 1000 * float(seconds) + 10  # Both are rounded.
    assert 0 < int(tokens) <= 25
    assert int(frames) > 0

    terminal.type("/help")
    listed = terminal.read_until("\n> ")
    for command in ("/help", "/clear", "/system", "/stats", "/exit", "Ctrl-C"):
        assert command in listed
    terminal.type("/nonsense")
    assert "There is no /nonsense" in terminal.read_until("\n> ")
    terminal.type("")
    terminal.read_until("> ")

    # The same question in the same place gets the same answer; after another system text it does not.
    terminal.type("/clear")
    terminal.read_until("> ")
    terminal.type("hello there")
    assert answer() == first
    terminal.type("/system be brief, or silent")
    terminal.read_until("> ")
    terminal.type("hello there")
    assert answer() != first

    terminal.type("/exit")
    assert terminal.wait() == 0


@pytest.mark.faults("commands")
@pytest.mark.parametrize("farewell", ["/bye", "exit"])
def test_the_habits_of_ollama_work(terminal: Terminal, farewell: str) -> None:
    terminal.read_until("> ")
    terminal.type("/?")
    assert "/history" in terminal.read_until("\n> ")
    terminal.press('"""\n/exit\n"""\n/stats\n')
    terminal.read_until("tokens in")
    terminal.press(f"{farewell}\n")
    assert terminal.wait() == 0


@pytest.mark.faults("commands")
def test_ctrl_c_stops_an_answer_and_not_the_program(slow_terminal: Terminal) -> None:
    terminal = slow_terminal
    terminal.read_until("> ")
    for _ in range(2):
        terminal.type("tell me all")
        assert "\n> " not in terminal.read_until("(?s).{20}")  # some of it comes before the rest
        terminal.press_ctrl_c()
        seen = terminal.read_until("\n> ", seconds=10)
        assert "[stopped]" in seen
        assert "Traceback" not in seen
    time.sleep(0.3)  # a signal just before Python's readline waits is noticed with the next key only
    terminal.press_ctrl_c()
    assert "/exit or Ctrl-D to leave" in terminal.read_until("\n> ")
    terminal.type("/stats")
    assert 0 < int(re.search(r"\[(\d+) tokens", terminal.read_until("\n> "))[1]) < 400  # type: ignore[index]
    terminal.press("\x04")
    assert terminal.wait() == 0


@pytest.fixture
def good_terminal(join: list[str], tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(*join, "--max-new-tokens", "25", "--data-dir", str(tmp_path / "data"), kind="xterm-256color")
    yield terminal
    terminal.close()


READY = r"\x1b\[\?2004h(?s:.*?)\x1b\[\?25h"
"""The editor takes pastes, and shows its cursor."""


@pytest.mark.faults("commands")
def test_a_full_featured_terminal_supports_paste_colours_saving_and_history(good_terminal: Terminal, tmp_path: Path) -> None:
    terminal = good_terminal
    assert "can read what you write" in terminal.read_until("/help for help")
    terminal.read_until(READY)
    terminal.press("\x1b[200~hello\r\nthere\x1b[201~")  # pasted: two lines, and not yet sent
    terminal.read_until("there")
    terminal.press("\r")
    running = r"25 tokens · .*2 peers"  # It has no speed if the answer ends within MIN_RATE_SECONDS.
    final = r"25 tokens · [\d.]+ tokens/s · .*2 peers"
    terminal.read_until(f"{running}(?s:.*){final}")
    terminal.read_until(READY)

    terminal.press("/colors\r")
    terminal.read_until(READY)
    terminal.press("once more\r")
    assert "\x1b[1;36m" in terminal.read_until("accepted drafts")
    terminal.read_until(READY)

    terminal.press(f"/save {tmp_path / 'said.json'}\r")
    terminal.read_until(READY)
    terminal.press(f"/save {tmp_path / 'said.json'}\r")
    terminal.read_until(r"File(\s|\x1b\[\d+m)+exists")  # A long path wraps the line.
    terminal.read_until(READY)
    said = json.loads((tmp_path / "said.json").read_text())["messages"]
    assert [message["content"] for message in said][::2] == ["hello\nthere", "once more"]

    terminal.press("/model /nowhere\r")
    terminal.read_until("(?s)/nowhere.*Continuing with")
    terminal.read_until(READY)
    terminal.press(f"/save {tmp_path / 'said.md'}\r")
    terminal.read_until(READY)
    assert "**assistant**" in (tmp_path / "said.md").read_text()

    terminal.press("\x04")
    assert terminal.wait() == 0
    history = tmp_path / "data" / "chat_history"
    assert history.stat().st_mode & 0o077 == 0
    assert "once more" in history.read_text()


@pytest.mark.faults("commands")
def test_no_color_disables_colours(join: list[str]) -> None:
    terminal = Terminal(*join, "--max-new-tokens", "5", kind="xterm-256color", NO_COLOR="1")
    try:
        terminal.read_until(READY)
        terminal.press("/colors\r")
        terminal.read_until(READY)
        terminal.press("hello\r")
        assert not re.search(r"\x1b\[[0-9;]*3[0-7]", terminal.read_until("the target's own>", seconds=20))
    finally:
        terminal.close()


@pytest.mark.faults("commands")
@pytest.mark.parametrize("options", [[], ["--frequency-penalty", "0.5"]], ids=["one session", "a session per turn"])
def test_a_piped_chat_writes_answers_to_stdout_and_stats_to_stderr(
    commands: Commands, join: list[str], options: list[str]
) -> None:
    chat = commands.start("dsd-client", "chat", *join, "--max-new-tokens", "12", *options, stdin=subprocess.PIPE)
    out, err = chat.communicate("hello\n/stats\n", timeout=SECONDS)
    assert chat.returncode == 0
    assert out.endswith("\n")
    assert "/help" not in out
    assert ">" not in out[:2]
    assert "tokens in" in err
    assert "Traceback" not in err


@pytest.mark.faults("commands")
def test_a_question_is_answered_once_and_a_failure_is_an_exit_code(commands: Commands, join: list[str]) -> None:
    def asked(*words: str, piped: str = "") -> tuple[int, str]:
        chat = commands.start("dsd-client", "chat", *join, "--max-new-tokens", "12", *words, stdin=subprocess.PIPE)
        out, _ = chat.communicate(piped, timeout=SECONDS)
        return chat.returncode, out

    assert asked("hello", "there") == asked(piped="hello there\n")
    assert asked("question", piped="x y " * 4 * POSITIONS) == (10, "")


@pytest.mark.faults("commands")
def test_reaching_the_token_limit_during_reasoning_prints_advice(
    commands: Commands, join: list[str], target: TinyModel, tmp_path: Path
) -> None:
    """Without an explicit limit, reasoning may exceed the default max_new_tokens."""
    thinking = Path(shutil.copytree(target.directory, tmp_path / "thinking"))
    tokenizer = PreTrainedTokenizerFast.from_pretrained(thinking)
    tokenizer.chat_template = "{{ messages[-1].content }}<think>"
    tokenizer.save_pretrained(thinking)
    endless = [*join[:-1], str(thinking), "--logit-bias", "0:-100"]
    for options, least, most, has_answer, advice in (
        ([], MAX_NEW_TOKENS + 1, POSITIONS, True, f"[The answer was cut, because the context of {POSITIONS} tokens is full"),
        (["--max-new-tokens", "2"], 2, 2, False, "[The token limit was reached before the answer began; raise --max-new"),
    ):
        chat = commands.start("dsd-client", "chat", *endless, *options, stdin=subprocess.PIPE)
        out, err = chat.communicate("hello\n/stats\n", timeout=SECONDS)
        assert bool(out.strip()) == has_answer
        assert (advice in err, err.count("[The ")) == (True, 1 + has_answer), err
        said = re.search(r"(\d+) tokens in", err)
        assert said
        assert least <= int(said[1]) <= most


@pytest.mark.faults("commands")
def test_resume_continues_the_saved_chat(commands: Commands, join: list[str]) -> None:
    def chat(said: str, *options: str) -> tuple[str, str]:
        started = commands.start("dsd-client", "chat", *join, "--max-new-tokens", "12", *options, stdin=subprocess.PIPE)
        out, err = started.communicate(said, timeout=SECONDS)
        assert started.returncode == 0, err
        return out, err

    together = chat("hello\nand then\n", "--no-history")[0]
    assert "no saved conversation to resume" in chat("", "--resume")[1]
    yesterday = chat("hello\n")[0]
    today, about = chat("and then\n/stats\n/talks\n/history\n", "--resume")
    assert yesterday + today == together
    assert "> hello" in about, "where it stood"
    assert re.search(r"\d\d of \d\d prompt tokens cached", about), "the nodes still know it"
    assert len(re.findall(r" 1  \d{4}-\d\d-\d\d \d\d:\d\d  hello  \(", about)) == 2, "/talks and /history both list it"
    assert "tokens cached" not in chat("and then\n/stats\n", "--resume", "--no-keep")[1]

    [store] = commands.data_home.glob("dsd/client/chats.sqlite3")
    store.write_bytes(store.read_bytes().replace(b"and then", b"and than"))
    assert "hello: this chat is damaged" in chat("", "--resume")[1]


IN_SMALL_SESSIONS = "from dsd_client.chat import kept_session; kept_session.INITIAL_CONTEXT_TOKENS = 40"


@pytest.mark.faults("commands")
def test_a_chat_outgrows_its_session_and_continues_until_the_context_is_full(join: list[str], tmp_path: Path) -> None:
    arguments = ["chat", *join, "--max-new-tokens", "12", "--data-dir", str(tmp_path)]
    said = "hello\n" * 3 + " ".join(["hello"] * 100) + "\n" + "hello " * 2000 + "\n/stats\n"

    def chat(command: list[str]) -> tuple[str, str]:
        done = subprocess.run(command, input=said, capture_output=True, text=True, timeout=SECONDS)
        assert done.returncode == 10, done.stderr
        return done.stdout, done.stderr

    grown, about = chat(client_after(IN_SMALL_SESSIONS, *arguments))
    assert grown == chat([sys.executable, "-m", "dsd_client", *arguments])[0]
    assert "line 5: The conversation is full" in about


@pytest.mark.faults("commands")
def test_adaptive_acceptance_is_exact_on_loopback_and_says_so(
    commands: Commands, join: list[str], drafter: TinyModel
) -> None:
    def said(*acceptance: str, between: str = "", code: int = 0) -> tuple[str, str]:
        given = [*join, "--drafter", str(drafter), "--max-new-tokens", "25", "--temperature", "0", *acceptance]
        chat = commands.start("dsd-client", "chat", *given, stdin=subprocess.PIPE)
        out, err = chat.communicate(f"hello\n{between}and then\n/stats\n", timeout=SECONDS)
        assert chat.returncode == code, err
        return out, err

    adaptive, about = said("--acceptance", "adaptive", "--tolerance", "20")
    assert adaptive == said()[0]
    assert "exact acceptance: there is no latency to hide" in about
    _, switched = said(between="/accept lax\n/accept late\n", code=2)
    assert all(note in switched for note in ("no such rule", "Acceptance is late", "there is no latency to hide"))


@pytest.mark.faults("commands")
def test_chat_exits_with_code_3_when_no_peer_is_reachable(join: list[str], nodes: LocalSwarm, commands: Commands) -> None:
    chat = commands.start("dsd-client", "chat", "--join", "127.0.0.1:1", "--model", join[-1])
    assert ended(chat).code == 3
