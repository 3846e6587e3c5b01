"""How a command exits on an error or a signal."""

import os
import ssl
import subprocess
import sys

import click
import pytest

from dsd_core.cli import command
from dsd_core.errors import OutOfCapacity


def leave_with(error: Exception, monkeypatch: pytest.MonkeyPatch) -> object:
    """The exit code of a command that raises it."""

    @click.command()
    def failing() -> None:
        raise error

    monkeypatch.setattr(sys, "argv", ["dsd-node"])
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    with pytest.raises(SystemExit) as left:
        command.main(failing, "dsd-node")
    return left.value.code


def test_an_exception_group_is_reported_as_its_first_error_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    error = ExceptionGroup("unhandled", [ExceptionGroup("unhandled", [OutOfCapacity("too small")]), ValueError("later")])
    assert leave_with(error, monkeypatch) == OutOfCapacity.exit_code
    assert capsys.readouterr().err == "dsd-node: too small\n"


HANGS_UP = """
import asyncio, os, signal, sys
signal.signal(signal.SIGHUP, signal.Handlers[sys.argv[1]])
from dsd_core.cli import command
async def hang_up():
    os.kill(os.getpid(), signal.SIGHUP)
    await asyncio.sleep(0.1)
    print("still here")
command.run(hang_up())
"""


@pytest.mark.parametrize(("before", "said"), [("SIG_IGN", "still here\n"), ("SIG_DFL", "")])
def test_sighup_stops_a_command_unless_it_was_started_with_sighup_ignored(before: str, said: str) -> None:
    """nohup starts commands with SIGHUP ignored. The child sets that itself, since this test may run under nohup."""
    done = subprocess.run([sys.executable, "-c", HANGS_UP, before], capture_output=True, text=True, check=False)
    assert done.stdout == said


def test_a_bug_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="a bug"):
        leave_with(ExceptionGroup("unhandled", [ValueError("a bug")]), monkeypatch)


@pytest.mark.parametrize(("name", "is_kept"), [("keys.log", True), ("missing/keys.log", False), (".", False)])
def test_a_key_log_that_cannot_be_opened_breaks_no_tls_context(name, is_kept, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["dsd"])
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(os, "environ", {**os.environ, "SSLKEYLOGFILE": str(tmp_path / name)})
    contexts = []
    with pytest.raises(SystemExit, match="0"):
        command.main(click.Command("dsd", callback=lambda: contexts.append(ssl.create_default_context())), "dsd")
    assert contexts[0].keylog_filename == (str(tmp_path / name) if is_kept else None)
