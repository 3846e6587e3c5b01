"""Prefill progress appears only on a terminal, and is erased before the answer."""

import sys

import pytest

from dsd_client.cli.terminal.screen import PlainScreen
from dsd_client.processing.results import Chunk


@pytest.mark.parametrize("is_terminal", [True, False])
def test_progress_is_transient_and_for_terminals_only(capsys, monkeypatch, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    screen, line = PlainScreen(), "prefill: 64 of 256 tokens (25%)"
    with screen.answering() as show:
        screen.prefilling(64, 256)
        show(Chunk((), ()), ["Hello"])
        assert capsys.readouterr() == ("Hello", f"\r{line}\r{' ' * len(line)}\r" if is_terminal else "")


def test_the_awaited_machine_is_named_below_the_text_on_one_line_that_is_erased(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "46")
    screen, line = PlainScreen(), "waiting: laptop (layers 2:4) stopped answerin"
    with screen.answering() as show:
        show(Chunk((), ()), ["Hello"])
        screen.waiting("lap\atop (layers 2:4) stopped answering at 21:07")
        assert capsys.readouterr() == ("Hello", f"\n\r{line}")
        screen.waiting(None)
        assert capsys.readouterr() == ("", f"\r{' ' * len(line)}\r")
