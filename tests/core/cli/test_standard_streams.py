"""Standard streams that are closed, full, or not UTF-8."""

import subprocess
import sys
from pathlib import Path

import pytest

from dsd_core.errors import StorageFull

SAY = """
import os, socket, sys, click
from dsd_core.cli import command
@click.command()
def say():
    assert socket.socket().fileno() > 2
    print("naïve 日本 answer", flush=True)
    print("read", repr(sys.stdin.read()), file=sys.stderr)
    print("more")
command.main(say, "say")
"""


def run(tmp_path: Path, streams: str, settings: str = "PYTHONIOENCODING=utf-8") -> tuple[int, bytes]:
    """Run a command that prints twice and reads once, and return its exit code and its combined stdout and stderr."""
    (tmp_path / "say.py").write_text(SAY)
    line = f"{settings} PYTHONPATH={Path(__file__).parents[3]} exec {sys.executable} {tmp_path / 'say.py'} {streams}"
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(["sh", "-c", line], **pipes, check=False)
    assert b"Traceback" not in done.stdout, done.stdout.decode()
    return done.returncode, done.stdout


@pytest.mark.parametrize("streams", ["<&-", ">&-", "2>&-", "<&- >&-", "<&- >&- 2>&-"])
def test_a_closed_stream_behaves_like_dev_null(tmp_path: Path, streams: str) -> None:
    code, said = run(tmp_path, streams)
    assert code == 0
    assert ("answer\nmore" in said.decode().replace("read ''\n", "")) == (">&-" not in streams.replace("2>&-", ""))


def test_characters_that_the_terminal_cannot_encode_become_question_marks(tmp_path: Path) -> None:
    assert run(tmp_path, "", "PYTHONIOENCODING=iso-8859-1") == (0, "naïve ?? answer\nread ''\nmore\n".encode("latin-1"))


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no disk here that is always full")
def test_output_goes_to_stderr_if_stdout_is_on_a_full_disk(tmp_path: Path) -> None:
    code, said = run(tmp_path, ">/dev/full")
    assert code == StorageFull.exit_code
    first, *rest = said.decode().splitlines()
    assert "cannot write to stdout (No space left on device)" in first
    assert rest == ["naïve 日本 answer", "read ''", "more"]
    assert run(tmp_path, "2>/dev/full")[0] == 0


def test_invalid_utf8_on_stdin_is_read_with_surrogate_escapes(tmp_path: Path) -> None:
    (tmp_path / "latin").write_bytes(b"caf\xe9")
    assert run(tmp_path, f"<{tmp_path / 'latin'}")[1].decode().splitlines()[1] == r"read 'caf\udce9'"
