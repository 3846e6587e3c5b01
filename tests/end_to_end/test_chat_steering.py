"""`dsd chat` with /retry, /undo, /set, /delete and an editor, and with chats from elsewhere."""

import re
import sys

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli
from dsd_client.chat_store.records import Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.cli.commands.chat.conversation import REPEAT_NOTICE
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import FILES, NOTES, chat, on_disk, saved_chats
from tests.client.chat_store.test_talks import changed
from tests.conftest import POSITIONS
from tests.end_to_end.test_chat import READY, Terminal

pytestmark = pytest.mark.faults("commands")


@pytest.fixture
def arguments(join, tmp_path):
    return [*join, "--logit-bias=0:-100", "--drafter=none", "--max-new-tokens=6", f"--data-dir={tmp_path / 'data'}"]


@pytest.fixture
def run(arguments):
    def run(script, *more, code=0):
        done = CliRunner().invoke(cli, ["chat", *arguments, *more], input=script, catch_exceptions=False)
        assert done.exit_code == code, done.stderr
        return done

    return run


@pytest.fixture
def store(tmp_path):
    return ChatStore(tmp_path / "data")


def latest(store):
    return store.read(store.headers()[0].id)


def test_retry_samples_anew_and_undo_leads_back_to_the_earlier_answer(run, store, tmp_path):
    done = run("hello\nand then\n/retry\n/retry\n/set temperature 5\n/retry\n/retry\n")
    first, original, *retried = (turn.answer.content.text for turn in latest(store).turns)
    assert (retried[0] == retried[1], len(set(retried)), done.stderr.count(REPEAT_NOTICE)) == (True, 3, 2)
    assert saved_chats(tmp_path / "data")[0].text.count("and then") == 1
    run(4 * "/undo\n" + "wrong\n/undo\nat last\n", "--resume")
    [saved] = saved_chats(tmp_path / "data")
    assert [message["content"] for message in saved.messages[:-1]] == ["hello", first, "and then", original, "at last"]
    assert ("wrong" in saved.text, len(latest(store).turns)) == (False, 3)


@pytest.mark.parametrize(("command", "refusal"), [("/undo", "Nothing was taken back"), ("/delete", "Nothing was deleted")])
def test_no_command_deletes_a_message_that_the_terminal_has_not_shown(run, store, monkeypatch, command, refusal):
    def lines():
        store.add_turn("c", Turn("page", "0", "from the page"))
        yield command

    store.add(chat("c", "one"))
    monkeypatch.setattr("dsd_client.cli.commands.chat.command.piped_lines", lines)
    assert refusal in run("", "--resume", code=2).stderr
    assert [turn.prompt for turn in store.read("c").path] == ["one", "from the page"]


def test_a_retry_that_fails_keeps_the_answer(run, store):
    store.add(chat("c", "x y " * POSITIONS))
    assert "line 1: " in run("/retry\n", "--resume", code=10).stderr
    assert store.read("c").turns == chat("c", "x y " * POSITIONS).turns


def test_set_changes_the_next_answer_and_system_alone_changes_nothing(run, store):
    script = (
        '/system\n/system Be brief\none\n/system\n/set parameter num_predict 2\n/set top-p 7\ntwo\n/set\n/system ""\nthree\n'
    )
    said = run(script, code=2).stderr
    assert all(
        line in said for line in ("There is no system prompt.\n", "\nBe brief\n", "line 6: top-p is 7.0", "top_p is 1.0")
    )
    bare, brief = (store.read(header.id) for header in store.headers())
    assert (brief.header.system, [turn.answer.stats["new_tokens"] for turn in brief.path]) == ("Be brief", [6, 2])
    assert (bare.header.system, len(bare.path)) == ("", 1)


def test_only_delete_removes_a_chat(run, store, tmp_path):
    for number in range(21):
        store.add(chat(f"c{number}", f"Question {number}?", updated=number))
    said = run("my secret\n/delete\nkept\n/history\n/delete 2\n/delete 3\n/delete 99\n", code=2).stderr
    assert len(re.findall(r"\d\d:\d\d  ", said)) == 22
    assert [header.title for header in store.headers()] == ["kept", *(f"Question {number}?" for number in range(18, -1, -1))]
    assert not any(text in on_disk(tmp_path) for text in (b"my secret", b"Question 20"))


@pytest.mark.parametrize("command", ["/retry", "/undo", "/delete", "/edit", "/guests delete"])
def test_a_command_without_its_object_fails_in_one_line(run, command):
    assert re.fullmatch(r"line 1: .*\.\n", run(f"{command}\n", code=2).stderr)


def test_a_chat_from_the_page_and_one_of_an_earlier_release_go_on(run, store, join, tmp_path):
    store.add(chat("c", "Read \x1b[2Jthis", attachments=(NOTES,)), FILES)
    private_file.replace(tmp_path / "data" / "talks" / "2026-01-31-174502-1f0c.json", changed(model=join[-1]))
    said = run("and then\n/history read\n/history 1\nand so\n", "--resume").stderr
    assert ("> hello there" in said, "> [notes.pdf] Read [2Jthis" in said) == (True, True)
    page, earlier = saved_chats(tmp_path / "data")
    assert re.search(r"(?s)The tide.*re: Read.*and so", page.text)
    assert re.search(r"(?s)be kind.*hello there.*and then", earlier.text)


@pytest.mark.parametrize("keys", ["/edit draft\r", "draft\x18\x05"], ids=["/edit", "Ctrl-X Ctrl-E"])
def test_a_message_is_written_in_an_editor_and_deleted_after_a_question(arguments, store, tmp_path, keys):
    editor = tmp_path / "editor"
    editor.write_text(f"#!{sys.executable}\nimport sys\nopen(sys.argv[1], 'a').write(' one\\n/exit')\n")
    editor.chmod(0o700)
    terminal = Terminal(*arguments, kind="xterm-256color", VISUAL=str(editor))
    try:
        terminal.read_until(READY)
        terminal.press(keys)
        terminal.read_until("6 tokens")
        for reply in ("\r", "y\r"):
            terminal.read_until(READY)
            assert [turn.prompt.split() for turn in latest(store).path] == [["draft", "one", "/exit"]]
            terminal.press("/delete\r")
            terminal.read_until(r'Delete "draft one /exit"\? \[y/N\]')
            terminal.press(reply)
        terminal.read_until("Deleted")
        assert (store.headers(), b"draft one" in on_disk(tmp_path / "data")) == ([], False)
    finally:
        terminal.close()


def test_save_and_model_read_quoted_names_and_any_case_of_json(run, target, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run(f'/model "{target}"\nhello\n/save "my trip.md"\n/save TRIP.JSON\n')
    assert [(tmp_path / name).read_text()[0] for name in ("my trip.md", "TRIP.JSON")] == ["#", "{"]
