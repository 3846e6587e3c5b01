"""Quoting of printed commands. tests/faults/windows pastes them into cmd."""

import shlex

import pytest

from dsd_core.system.shell import Shell, command_line, quote

WINDOWS = (Shell.CMD, Shell.POWERSHELL)


@pytest.mark.parametrize("shell", WINDOWS)
def test_ordinary_windows_commands_are_the_same_for_cmd_and_powershell(shell):
    words = ["dsd-client", "--join", "[::1]:4100", "--model", r"C:\Users\Zoë M\a.gguf", r"C:\a.gguf", "dsd[torch]", "a,b", ""]
    expected = r'dsd-client --join "[::1]:4100" --model "C:\Users\Zoë M\a.gguf" C:\a.gguf "dsd[torch]" "a,b" ""'
    assert command_line(words, shell) == expected


@pytest.mark.parametrize(
    ("word", "cmd", "powershell"),
    [
        ("$it's", '"$it\'s"', "'$it''s'"),
        ("%PATH% b", '%"PATH"%" b"', '"%PATH% b"'),
        ('{"a": 1}', '"{""a"": 1}"', "'{\"a\": 1}'"),
        ("a b\\", '"a b\\\\"', '"a b\\"'),
    ],
)
def test_special_characters_are_quoted_for_each_windows_shell(word, cmd, powershell):
    assert [quote(word, shell) for shell in WINDOWS] == [cmd, powershell]


def test_powershell_gets_the_call_operator_before_a_quoted_program():
    words = [r"C:\Program Files\python.exe", "--version"]
    assert command_line(words, Shell.POWERSHELL) == "& " + command_line(words, Shell.CMD)


def test_posix_commands_split_into_the_same_words():
    words = ["dsd-client", "it's $HOME", ""]
    assert shlex.split(command_line(words, Shell.POSIX)) == words
