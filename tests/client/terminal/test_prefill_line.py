"""Prefill progress appears only on a terminal, and is erased before the answer."""

import sys

import pytest

from dsd_client.results import Chunk
from dsd_client.terminal.screen import PlainScreen


@pytest.mark.parametrize("is_terminal", [True, False])
def test_progress_is_transient_and_for_terminals_only(capsys, monkeypatch, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    screen, line = PlainScreen(), "prefill: 64 of 256 tokens (25%)"
    with screen.answering() as show:
        screen.prefilling(64, 256)
        show(Chunk((), ()), ["Hello"])
        assert capsys.readouterr() == ("Hello", f"\r{line}\r{' ' * len(line)}\r" if is_terminal else "")
