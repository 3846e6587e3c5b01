"""The remains of a killed write are deleted by the next write or start, and a running write is not disturbed."""

import os
import signal
import sys

import pytest

from dsd_client.swarm.peers.swarm_choice import SwarmChoice
from dsd_core.network import private_file
from dsd_core.system import atomic_file
from dsd_node.directory_lock import DirectoryLock

DRAFT = ".new-0123456789abcdef"


def leave(path, content=b"private"):
    private_file.make_directory(path.parent)
    path.write_bytes(content)
    os.utime(path, (0, 0))
    return path


def start_node(directory):
    with DirectoryLock(directory) as lock:
        lock.take()


def start_client(directory):
    SwarmChoice(["127.0.0.1:4100"], None, directory, False, None)


@pytest.mark.skipif(sys.platform == "win32", reason="it forks")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("then", [start_node, start_client, lambda place: private_file.replace(place / "talks" / "other", b"")])
def test_a_killed_write_leaves_no_text_beyond_the_next_start_or_write(tmp_path, then):
    private_file.replace(path := tmp_path / "talks" / "chat", b"old")
    if (pid := os.fork()) == 0:
        os.fsync = lambda descriptor: os.kill(os.getpid(), signal.SIGKILL)
        private_file.replace(path, b"private")
    os.waitpid(pid, 0)
    assert [each.read_bytes() for each in path.parent.glob(".new-*")] == [b"private"]
    then(tmp_path)
    assert (list(tmp_path.rglob(".new-*")), path.read_bytes()) == ([], b"old")


def test_a_running_write_outlasts_a_start_and_another_write(tmp_path):
    with atomic_file.writing(tmp_path / "slow", is_private=True) as file:
        for text in (b"", b"text"):
            file.write(text)
            file.flush()
            start_node(tmp_path)
            private_file.replace(tmp_path / "quick", b"")
        os.utime(next(tmp_path.glob(".new-*")), (0, 0))
        start_node(tmp_path)
    assert (tmp_path / "slow").read_bytes() == b"text"


def test_a_start_deletes_the_drafts_of_every_release_but_no_other_file(tmp_path):
    drafts = [leave(tmp_path / DRAFT, b""), leave(tmp_path / "invitations" / ".new-k3_x9a0z")]
    others = [leave(tmp_path / ".new-notes.txt"), leave(tmp_path / f"{DRAFT}.json")]
    start_node(tmp_path)
    assert [path.exists() for path in drafts + others] == [False, False, True, True]


def test_a_start_finds_the_draft_of_a_killed_write_in_a_folder_of_the_user(tmp_path):
    private_file.make_directory(data := tmp_path / "data")
    draft, own = leave(tmp_path / "stick" / DRAFT), leave(tmp_path / "stick" / ".new-projects")
    with atomic_file.noting(draft.parent, data):
        start_node(data)
    assert (draft.exists(), own.exists(), os.listdir(data)) == (False, True, ["node.lock"])
