"""Arguments, pipes and printed commands."""

import json
import os
import subprocess
import sys

import pytest

from dsd_core.system.shell import Shell, command_line
from tests.faults.windows.smoke.programs import IS_WINDOWS, paste, run, windows_only

TEXT = "Zoë 测试 🙂"
ECHO_PROMPT = """
import click
from dsd_client.cli.commands.prompt_text import prompt_text
from dsd_core.cli import command

@click.command()
@click.argument("prompt")
def echo(prompt):
    print(prompt_text(prompt), end="")

command.main(echo, "echo")
"""
ENDLESS = """
import click
from dsd_core.cli import command

@click.command()
def endless():
    while True:
        print("token", flush=True)

command.main(endless, "endless")
"""
ECHO_ARGUMENTS = """
import json, sys
from dsd_core.system.shell import user_shell
print(json.dumps([user_shell(), *sys.argv[1:]]))
"""
WORDS = [r"C:\Users\Zoë 测试\a (1).gguf", "[::1]:4100", "dsd[gguf]>=1,<2", "a&b|c^d;e", "%OS% $HOME `it's`", "@a", "-c"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_piped_text_comes_before_the_prompt_and_is_printed_as_utf8(encoding):
    done = run("-c", ECHO_PROMPT, "Sum it up.", input=f"{TEXT}\r\n".encode(encoding))
    assert done.stdout.decode().splitlines() == [TEXT, "Sum it up."], done.stderr


@windows_only
def test_piped_text_in_the_code_page_of_cmd_is_refused_with_the_remedy():
    assert b"chcp 65001" in run("-c", ECHO_PROMPT, "-", input="café".encode("oem")).stderr


def test_a_pipe_that_stays_silent_is_not_waited_for_forever():
    reader, writer = os.pipe()
    impatient = "from dsd_client.cli.commands import prompt_text; prompt_text.PIPE_SECONDS = 0.2"
    with open(reader, "rb") as stdin, open(writer, "wb"):
        assert run("-c", impatient + ECHO_PROMPT, "Hello", stdin=stdin).stdout == b"Hello"


@windows_only
def test_the_keyboard_of_git_bash_is_not_taken_for_piped_input():
    from multiprocessing.connection import Listener

    from dsd_core.system.windows import kernel

    name = rf"\\.\pipe\msys-{os.getpid():016x}-pty0-from-master"
    reader, writer = os.pipe()
    with Listener(name), open(name, "rb") as keyboard, open(reader, "rb"), open(writer, "wb"):
        assert kernel.is_msys_terminal(keyboard.fileno())
        assert not kernel.is_msys_terminal(reader)


def test_wildcards_and_variables_in_a_prompt_stay_text():
    assert run("-c", ECHO_PROMPT, "~ costs %OS% $OS *", input=b"").stdout == b"~ costs %OS% $OS *"


def test_a_closed_pipe_ends_the_command_silently():
    with subprocess.Popen([sys.executable, "-c", ENDLESS], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.readline()
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 1)


@pytest.mark.parametrize("shell", [Shell.CMD, Shell.POWERSHELL] if IS_WINDOWS else [Shell.POSIX])
def test_a_printed_command_runs_in_the_shell_that_is_detected(shell, folder):
    if shell is Shell.POWERSHELL and "WINEPREFIX" in os.environ:
        pytest.skip("Wine has no PowerShell")
    (folder / "echo.py").write_text(ECHO_ARGUMENTS, "utf-8")
    done = paste(command_line([sys.executable, folder / "echo.py", *WORDS], shell), shell)
    assert json.loads(done.stdout or "null") == [shell, *WORDS], done.stderr
