"""No secret stays in the process list."""

import random
import subprocess
import sys

import psutil
import pytest

from dsd_client.__main__ import cli as client_cli
from dsd_core.cli.process_list import SECRET_FLAGS, masked
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.__main__ import cli as node_cli
from testbed.processes import spawn

CODE = "7K2M9-QX4TB-W8HDR-3NF6ZF"
WAITS = """
import click
from dsd_core.cli import command

@click.command()
@click.option("--join")
@click.option("--api-key")
@click.option("--name")
def wait(**given):
    print(given["join"], given["api_key"], flush=True)
    input()

command.main(wait, "dsd")
"""


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("up --join abc@pc --name pc", "up --join ****** --name pc"),
        ("serve --api-key=kéy --api-keys file", "serve --api-key=**** --api-keys file"),
        (f"up {CODE} dsd1Aabcdefgh", f"up {'*' * len(CODE)} *************"),
        ("upgrade https://me:p@ss@example.org/dsd.git@main", "upgrade https://*******@example.org/dsd.git@main"),
        (f"up smollm2 --data-dir={CODE} --join", f"up smollm2 --data-dir={CODE} --join"),
    ],
)
def test_only_secrets_are_masked(given, shown):
    assert b" ".join(masked(given.encode().split())).decode() == shown


def test_masking_keeps_the_length_of_every_argument():
    draw = random.Random(0)
    parts = [b"--join", b"--api-key", b"=", b"://", b"@", b"/", b"\xff", "é".encode(), CODE.encode()]
    for _ in range(500):
        words = [b"".join(draw.choices(parts, k=draw.randrange(4))) for _ in range(3)]
        assert list(map(len, masked(words))) == list(map(len, words))


def test_every_option_that_takes_a_secret_is_known():
    commands = [command for program in (launcher_cli, node_cli, client_cli) for command in program.commands.values()]
    options = [option for command in commands for option in command.params]
    secret = [
        each
        for each in options
        if any(word in (getattr(each, "metavar", "") or "").split("|") for word in ("KEY", "CODE", "TOKEN"))
    ]
    assert {flag for option in secret for flag in option.opts} == set(SECRET_FLAGS)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows shows no other account's command line")
@pytest.mark.faults("sessions")
def test_a_running_command_has_its_secrets_but_does_not_show_them():
    code, pipes = JoinCode.generate().encode(), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with spawn(
        [sys.executable, "-c", WAITS, "--join", code, "--api-key=sesame", "--name", "pc"], text=True, **pipes
    ) as process:
        assert process.stdout.readline().split() == [code, "sesame"]
        assert psutil.Process(process.pid).cmdline()[3:] == ["--join", "*" * len(code), "--api-key=******", "--name", "pc"]
