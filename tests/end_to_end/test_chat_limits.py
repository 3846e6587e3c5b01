"""`dsd chat` with a script on stdin, with pasted code, and with a full context."""

import re
import signal
import subprocess
from contextlib import closing

import pytest

from dsd_client.cli.terminal.keyboard import LINES_NOTICE
from tests.client.chat_store.sample_chats import saved_chats
from tests.conftest import POSITIONS
from tests.end_to_end.conftest import SECONDS, ended
from tests.end_to_end.test_chat import READY, Terminal

pytestmark = pytest.mark.faults("commands")

ENDLESS = ("--logit-bias", "0:-100", "--drafter", "none")
"""Forbids the end token."""
CUT = f"The answer was cut, because the context of {POSITIONS} tokens is full"
OFFER = r"Drop its oldest (\d+ turns|turn) from the context, and answer( again)?\? \[Y/n\]"


@pytest.fixture
def start(commands, join):
    arguments = "chat", *join, *ENDLESS
    return lambda *more, program="dsd-client": commands.start(program, *arguments, *more, stdin=subprocess.PIPE)


def piped(chat, content):
    chat.stdin.buffer.write(content)
    return ended(chat)


def saved(folder, role="user"):
    [file] = folder.rglob("chats.sqlite3")
    [chat] = saved_chats(file.parent)
    return [message["content"] for message in chat.messages if message["role"] == role]


def text_of(target, tokens):
    """Return a message of about that many tokens."""
    return " ".join(["the"] * (tokens // len(target.tokenizer(" the")["input_ids"])))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_each_line_of_a_file_from_windows_is_a_turn(start, commands, encoding):
    done = piped(start("--max-new-tokens=2"), 'Grüße aus Köln\r\n"""two\r\nlines"""\r\n'.encode(encoding))
    assert (done.code, done.err.count(LINES_NOTICE)) == (0, 1), done.err
    assert saved(commands.data_home) == ["Grüße aus Köln", "two\nlines"]


@pytest.mark.parametrize(
    ("line", "code", "cause"),
    [
        (b"x y " * POSITIONS, 10, "conversation is full"),
        (b"caf\xe9", 2, "not UTF-8"),
        (b"/clear the table", 2, "/clear takes no argument"),
        (b"/save /nowhere/chat.md", 2, "cannot write"),
        (b"/model /nowhere", 5, "/nowhere"),
    ],
    ids=["too long", "not UTF-8", "no command", "failed command", "no model"],
)
def test_a_line_that_fails_is_named_and_sets_the_exit_code(start, commands, line, code, cause):
    done = piped(start("--max-new-tokens=2"), b"one\n" + line + b"\nthree\n")
    assert (done.code, bool(re.search(f"line 2: .*{cause}", done.err))) == (code, True), done.err
    assert saved(commands.data_home) == ["one", "three"]


def test_the_launcher_passes_the_exit_code_on(start):
    assert piped(start(program="dsd-launcher"), b"x y " * POSITIONS).code == 10


def test_a_script_gets_each_answer_at_once_and_ctrl_c_ends_it(start):
    chat = start("--max-new-tokens=2")
    print("one\n/stats", file=chat.stdin, flush=True)
    next(line for line in chat.stderr if "2 tokens in" in line)
    chat.send_signal(signal.SIGINT)
    assert chat.wait(SECONDS) == 130


@pytest.mark.parametrize(("limit", "is_told"), [([], True), (["--max-new-tokens=400"], True), (["--max-new-tokens=2"], False)])
def test_an_answer_that_the_context_cuts_gets_a_notice(start, target, limit, is_told):
    done = piped(start(*limit, "-"), text_of(target, POSITIONS - 40).encode())
    assert (done.code, f"[{CUT}; shorten the message" in done.err, "[The " in done.err) == (0, is_told, is_told), done.err


@pytest.mark.parametrize(("limit", "is_told"), [([], True), (["--max-new-tokens=2"], False)])
def test_generate_says_when_its_default_limit_cuts_the_completion(generate, limit, is_told):
    done = generate(*ENDLESS, *limit, "hello")
    assert ("raise --max-new-tokens" in done.err, "tokens/s" in done.err.splitlines()[-1]) == (is_told, True), done.err


def open_terminal(join, folder, *options):
    terminal = Terminal(*join, *ENDLESS, f"--data-dir={folder}", *options, kind="xterm-256color")
    terminal.read_until(READY)
    return closing(terminal)


def paste(terminal, text, until=READY):
    """Paste a message, press Enter, and return what appears, as plain words."""
    terminal.press(f"\x1b[200~{text}\x1b[201~\r")
    return words(terminal.read_until(until))


def words(shown):
    return " ".join(re.sub(r"\x1b\[[\d;?]*\w", "", shown).split())


def test_pasted_code_that_begins_with_a_slash_is_sent(join, tmp_path):
    code = ["// sums\nint x = 1;\nWhat is x?", "/usr/bin/python3: No module named pip"]
    with open_terminal(join, tmp_path, "--max-new-tokens=2") as terminal:
        assert re.search('There is no /hlep; .* between """', paste(terminal, "/hlep"))
        for text in code:
            paste(terminal, text)
        terminal.press("\x04")
        assert terminal.wait() == 0
    assert saved(tmp_path) == code


def test_a_full_chat_offers_to_drop_its_oldest_turns_and_stays_saved_whole(join, target, tmp_path):
    turns = [f"{number} {text_of(target, POSITIONS // 5)}" for number in range(6)]
    with open_terminal(join, tmp_path, "--max-new-tokens=2") as terminal:
        for turn in turns[:4]:
            assert "is full" not in paste(terminal, turn)
        assert "Drop" not in paste(terminal, text_of(target, POSITIONS)), "dropping turns would not help"
        for refusal in ("n\r", "\x04"):
            paste(terminal, turns[4], until=OFFER)
            terminal.press(refusal)
            assert "use /clear" in words(terminal.read_until(READY))
        dropped = int(re.search(OFFER, paste(terminal, turns[4], until=OFFER))[1].split()[0])
        terminal.press("\r")
        assert "2 tokens" in words(terminal.read_until(READY))
        cached, total = map(int, re.search(r"(\d+) of (\d+) prompt tokens cached", paste(terminal, turns[5])).groups())
        assert round(total / (total - cached)) == len(turns) - dropped, "only the new turn is prefilled"
    assert saved(tmp_path) == turns

    with open_terminal(join, tmp_path, "--max-new-tokens=2", "--resume") as terminal:
        assert "2 tokens" in paste(terminal, "and now?"), "the turns that were dropped stay out of the context"
    assert saved(tmp_path) == [*turns, "and now?"]


def test_a_cut_answer_is_replaced_once_the_oldest_turns_are_dropped(join, target, tmp_path):
    turns = [text_of(target, POSITIONS - 130), text_of(target, 30)]
    [word] = target.tokenizer("a")["input_ids"]  # The random model's broken bytes would grow when they are tokenized again.
    with open_terminal(join, tmp_path, "--max-new-tokens=60", "--logit-bias", f"{word}:100") as terminal:
        assert CUT not in paste(terminal, turns[0])
        assert re.search(f"{CUT}.* oldest turn .* answer again", paste(terminal, turns[1], until=OFFER))
        terminal.press("\r")
        shown = words(terminal.read_until(READY))
        assert ("60 tokens" in shown, CUT in shown) == (True, False)
    assert (saved(tmp_path), len(saved(tmp_path, "assistant"))) == (turns, 2)
