"""Saved chats: private files, written atomically, limited in number and readable by every later release."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.saved_chats import MAX_SAVED_CHATS, SavedChat, SavedChats
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.errors import StorageFull, UsageError
from dsd_core.model.shape import ModelShape
from dsd_core.network import private_file
from tests.conftest import build_tokenizer

FIRST_FORMAT = Path(__file__).parent / "talks" / "version-1.json"
"""As the first release that kept talks wrote it. It is never written anew."""


def talk(said: str = "hello") -> SavedChat:
    messages = [{"role": "user", "content": said}, {"role": "assistant", "content": " hi"}]
    return SavedChat("tiny", "ab12", "be kind", messages, [3, 1, 4], f"be kind\nUser: {said}\nAssistant: hi")


def write(data_dir: Path, said: str, age: int = 0) -> Path:
    """A talk of a chat of its own, so many seconds old."""
    SavedChats(data_dir).write(talk(said))
    path = SavedChats(data_dir).files()[0]
    os.utime(path, (path.stat().st_atime, path.stat().st_mtime - age))
    return path


def test_the_first_format_can_be_read(tmp_path: Path) -> None:
    folder = tmp_path / "talks"
    folder.mkdir(mode=0o700)
    shutil.copy(FIRST_FORMAT, folder / "1.json")
    (folder / "1.json").chmod(0o600)
    [path] = SavedChats(tmp_path).files()
    read = SavedChats(tmp_path).read(path)
    assert (read.model, read.system, read.title) == ("smollm2", "be kind", "hello there")
    assert [message["role"] for message in read.messages] == ["user", "assistant"]
    assert read.tokens == [504, 2365, 6354, 16438]
    assert "\ud800<|im_end|>\ud801" in read.text, "what was quoted stays so"


def test_a_saved_chat_round_trips_and_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    path = write(tmp_path, "naïve 🙂\x1b[2J")
    assert SavedChats(tmp_path).read(path) == talk("naïve 🙂\x1b[2J")
    assert path.stat().st_mode & 0o077 == 0
    assert path.parent.stat().st_mode & 0o077 == 0
    path.chmod(0o644)
    with pytest.raises(UsageError, match="chmod"):
        SavedChats(tmp_path).read(path)


def test_images_are_saved_until_the_file_would_be_too_large_to_read(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.chat.saved_chats.MAX_CHAT_BYTES", 2000)
    chats, small, large = SavedChats(tmp_path), talk(), talk()
    small.messages[0]["images"] = [{"at": 0, "url": "data:image/png;base64,AAAA"}]
    large.messages[0]["images"] = small.messages[0]["images"] * 100
    chats.write(small)
    with pytest.raises(UsageError, match="its files exceed"):
        chats.write(large)
    assert [chats.read(path) for path in chats.files()] == [small]


def test_only_the_newest_chats_are_kept(tmp_path: Path) -> None:
    for number in range(MAX_SAVED_CHATS + 2):
        write(tmp_path, str(number), age=100 - number)
    talks = SavedChats(tmp_path)
    assert [talks.read(path).title for path in talks.files()] == [str(n) for n in range(MAX_SAVED_CHATS + 1, 1, -1)]


def test_a_chat_is_saved_to_one_file_until_a_new_chat_begins(tmp_path: Path) -> None:
    talks = SavedChats(tmp_path)
    talks.write(talk("one"))
    talks.write(talk("one, and more"))
    assert len(talks.files()) == 1
    talks.begin()
    talks.write(talk("two"))
    assert len(talks.files()) == 2


def test_saving_a_resumed_chat_replaces_its_old_file(tmp_path: Path) -> None:
    path = write(tmp_path, "yesterday")
    talks = SavedChats(tmp_path)
    talks.begin(path)
    assert path.exists(), "until there is another"
    talks.write(talk("yesterday, and today"))
    assert [talks.read(each).title for each in talks.files()] == ["yesterday, and today"]


def test_two_processes_that_resume_one_chat_save_separate_files(tmp_path: Path) -> None:
    path = write(tmp_path, "yesterday")
    one, other = SavedChats(tmp_path), SavedChats(tmp_path)
    for talks in (one, other):
        talks.begin(path)
    one.write(talk("one"))
    other.write(talk("other"))
    one.write(talk("one, and more"))
    assert {one.read(each).title for each in one.files()} == {"one, and more", "other"}


def test_nothing_is_saved_when_writing_is_disabled(tmp_path: Path) -> None:
    path = write(tmp_path, "yesterday")
    talks = SavedChats(tmp_path, writes=False)
    talks.begin(path)
    talks.write(talk("today"))
    assert talks.files() == [path]


def spoilt(**changes: Any) -> bytes:
    return json.dumps(json.loads(FIRST_FORMAT.read_bytes()) | changes).encode()


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"\xff\xfe",
        b"[]",
        b"null",
        b"[" * 100_000,
        FIRST_FORMAT.read_bytes()[:-40],
        spoilt(version=2),
        spoilt(messages="hello"),
        spoilt(messages=[{"role": "root", "content": "x"}]),
        spoilt(messages=[{"role": "user", "content": None}]),
        spoilt(messages=[{"role": "user", "content": "\ud800"}]),
        spoilt(tokens=[1, -1]),
        spoilt(tokens=[True]),
        spoilt(tokens=None),
        spoilt(text=7),
        spoilt(model=None),
        spoilt(model="\x1b[2J"),
    ],
    ids=lambda content: repr(content[:20]),
)
def test_a_corrupt_chat_is_reported_in_one_line_and_the_previous_one_is_resumed(tmp_path: Path, content: bytes) -> None:
    before = write(tmp_path, "before", age=100)
    damaged = write(tmp_path, "damaged")
    damaged.write_bytes(content)
    told: list[str] = []
    assert SavedChats(tmp_path).latest(told.append) == (before, talk("before"))
    [line] = told
    assert str(damaged) in line
    assert "\n" not in line


def test_a_corrupted_token_id_is_detected(tmp_path: Path) -> None:
    path = write(tmp_path, "hello")
    [token, *_] = json.loads(path.read_bytes())["tokens"]
    path.write_text(path.read_text().replace(f'"tokens": [{token}', f'"tokens": [{token + 1}'))
    with pytest.raises(UsageError, match="is not a conversation"):
        SavedChats(tmp_path).read(path)


def test_there_is_no_latest_chat_in_an_empty_directory(tmp_path: Path) -> None:
    assert SavedChats(tmp_path).latest(pytest.fail) is None


def test_a_full_disk_leaves_the_saved_chat_intact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    talks = SavedChats(tmp_path)
    talks.write(talk("one"))

    def no_room(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(private_file.os, "fsync", no_room)
    with pytest.raises(StorageFull):
        talks.write(talk("one, and more"))
    assert [talks.read(path).title for path in talks.files()] == ["one"]
    assert len(list((tmp_path / "talks").iterdir())) == 1


def target(manifest: str = "ab12") -> TargetModel:
    tokenizer = build_tokenizer()
    shape = ModelShape(manifest, num_layers=4, hidden_size=32, vocab_size=len(tokenizer), max_positions=512)
    return TargetModel("tiny", shape, tokenizer, frozenset({0}), SamplingParams())


def test_a_restored_chat_keeps_its_tokens_and_another_model_gets_its_text(tmp_path: Path) -> None:
    history = ChatHistory(target(), "be kind")
    first = history.prompt("hello")
    answer = [token for character in " fine." for token in history.target.tokenizer(character)["input_ids"]]
    history.add_completion(" fine.", answer)
    talks = SavedChats(tmp_path)
    talks.write(history.as_saved_chat("tiny"))
    kept = talks.read(talks.files()[0])

    resumed, elsewhere = ChatHistory(target()), ChatHistory(target("another model"))
    resumed.restore(kept)
    assert resumed.prompt("and now?")[: len(first) + len(answer)] == first + answer
    elsewhere.restore(kept)
    text = elsewhere.target.tokenizer.decode(elsewhere.prompt("and now?"))
    assert all(part in text for part in ("be kind", "hello", " fine.", "and now?")), "another model reads the same text"
