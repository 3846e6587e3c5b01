"""Codes, names and lists are read as people paste and type them, and no error shows a code or a key."""

import os
import subprocess
import sys

import pytest

from dsd_client.__main__ import cli as client_cli
from dsd_client.swarm.peers.exclusions import parse_trusted
from dsd_core.address import Address
from dsd_core.cli import settings
from dsd_core.errors import UsageError
from dsd_core.network.access.invitation import Invitation, checked_name
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_launcher.saved_setup import updated

FOUNDER, CODE = Identity.from_private_bytes(b"f" * 32), JoinCode.from_digest(bytes(range(5, 25))).encode()
TOKEN = JoinToken((), b"swarm", b"s" * 32, Invitation.of_founder(FOUNDER, b"p" * 16)).encode()
WRAPPERS = [
    "“{}”", "„{}“", "«\u202f{}\u202f»", "「{}」。", "'{}'", "\xa0{}\xa0", "\u2066{}\u2069", "```\n{}\n```", "**{}**", "_{}_",
    "||{}||", "<{}>", "({}).", "{},", "> {}\r\n", "dsd up --join {}", "[12:03] Mia: {} see you 🙂",
]  # fmt: skip


def up(argument=None, join=(), **options):
    return updated(None, argument, join, options, new=False)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("secret", [CODE, f"{CODE}@127.0.0.1:9", TOKEN], ids=["code", "host", "token"])
def test_a_code_is_read_whatever_surrounds_it_and_is_never_a_model(secret, wrapper):
    pasted = wrapper.format(secret)
    assert Seeds.parse([pasted]) == Seeds.parse([secret])
    assert up(join=[pasted]) == up(join=[secret])
    with pytest.raises(UsageError, match="looks like a join code"):
        up(pasted)


def test_a_token_survives_quoted_lines_escapes_and_a_capital():
    for pasted in ([f"> {TOKEN[:70]}\n> {TOKEN[70:]}"], [TOKEN.replace("_", "\\_")], [f"“{TOKEN[:70]}", f"{TOKEN[70:]}”"]):
        assert Seeds.parse(pasted) == Seeds.parse([TOKEN]) == Seeds.parse([f"D{TOKEN[1:]}"])


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("damaged", [CODE[:-2] + "ZZ", TOKEN[:-9], TOKEN[3:]], ids=["code", "end", "start"])
def test_a_damaged_or_misplaced_code_is_not_quoted(damaged, wrapper):
    secret = damaged[:17] if len(damaged) < 30 else TOKEN[40:60]
    for parse in (lambda text: Seeds.parse([text]), Address.parse, lambda text: parse_trusted([text], has_names=False)):
        with pytest.raises(UsageError) as refusal:
            parse(wrapper.format(damaged))
        assert secret not in str(refusal.value)


@pytest.mark.faults("commands")
def test_the_parser_s_errors_show_no_code_or_key():
    command = [sys.executable, "-m", "dsd_launcher", "down", CODE, f"“{TOKEN}”", "key-of-mine"]
    ended = subprocess.run(command, env=os.environ | {"DSD_API_KEY": "key-of-mine"}, capture_output=True, text=True)
    assert "((a join code) “(a join code)” (a key))" in ended.stderr


def test_a_key_of_the_wrong_type_in_the_settings_is_not_quoted(tmp_path):
    (tmp_path / "config.toml").write_text('[client]\napi-key = ["open sesame"]')
    with pytest.raises(UsageError, match="must be a string") as refusal:
        settings.read(tmp_path / "config.toml", client_cli)
    assert "sesame" not in str(refusal.value)


@pytest.mark.parametrize(("flag", "value"), [("trust", "founder,"), ("device", "cuda:0,"), ("hours", "1-2,")])
def test_a_list_that_the_shell_has_split_is_refused(flag, value):
    with pytest.raises(UsageError, match=f"--{flag} ends with a comma"):
        up("east", **{flag: value})
    with pytest.raises(UsageError, match="comma"):
        up(",east", **{flag: value[:-1]})


def test_a_client_does_not_take_the_rest_of_a_trust_list_for_its_prompt():
    with pytest.raises(UsageError, match="--trust ends with a comma"):
        client_cli.commands["chat"].make_context("chat", ["--trust", "founder,", "east"])


@pytest.mark.parametrize("name", ["प्रिया", "लक्ष्मीनारायण", "สมศักดิ์", "مُحَمَّد", "İpek", "Zoe\u0308", "علی\u200cرضا"])
def test_a_name_with_combining_marks_can_be_invited_and_trusted(name):
    invitation = Invitation.issue(FOUNDER, b"p" * 16, name, may_serve=True)
    assert Invitation.decode(invitation.encode()) == invitation
    assert parse_trusted([name], has_names=True) == {invitation.grant.name}


def test_both_spellings_of_an_accent_are_one_name_and_a_mark_needs_a_letter():
    assert checked_name("Zoe\u0308") == checked_name("Zoë") == "zoë"
    with pytest.raises(UsageError):
        checked_name("\u0308a")
