"""A count of tokens may be typed as DSD prints it."""

import random

import click
import pytest

from dsd_client.__main__ import cli as client_cli
from dsd_client.cli.terminal.status_table import _count
from dsd_core.cli.option_types import TokenCount
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.system.token_counts import parse_tokens
from dsd_launcher.saved_setup import checked_options, chosen
from dsd_node.__main__ import cli as node_cli

FORMS = {"65536": 65_536, " 65,536 ": 65_536, "64K": 65_536, "64k": 64_000, "131k": 131_000, "1.5k": 1500, "1.0M": 10**6}


def test_each_form_has_its_count():
    assert {text: parse_tokens(text) for text in FORMS} == FORMS


@pytest.mark.parametrize("text", ["", "k", "65.536", "6,5536", "0,500", "64kb", "1e5", "-4k", "1,000k", "nan", "9" * 5000])
def test_other_texts_are_no_count(text):
    assert parse_tokens(text) is None


def test_every_printed_count_reads_back_as_it_is_printed():
    seeded = random.Random(1)
    for tokens in (seeded.randrange(10 ** seeded.randrange(1, 9)) for _ in range(500)):
        assert parse_tokens(f"{tokens:,}") == tokens
        assert _count(parse_tokens(_count(tokens))) == _count(tokens)


def test_every_option_that_counts_tokens_takes_these_forms():
    options = {**client_cli.options, **node_cli.options}
    counts = {key: option for key, option in options.items() if key.endswith("-tokens") or option.metavar == "TOKENS"}
    assert counts.keys() >= {"context-length", "max-new-tokens", "image-max-tokens"}
    for option in counts.values():
        assert {text: option.type.convert(text, option, None) for text in FORMS} == FORMS


@pytest.mark.parametrize(("value", "says"), [("lots", "such as 32768, 32,768 or 32K"), ("0k", "range"), (float("inf"), "such")])
def test_an_option_refuses_what_is_no_count_or_too_few(value, says):
    with pytest.raises(click.BadParameter, match=says):
        TokenCount(1).convert(value, None, None)


def test_dsd_up_saves_plain_digits_and_reads_its_variable_in_the_same_way(monkeypatch):
    assert checked_options({"context-length": "65,536"}) == {"context-length": "65536"}
    monkeypatch.setenv("DSD_CONTEXT_LENGTH", "64K")
    assert chosen(Setup(()), node_cli, "context-length") == "65536"
    with pytest.raises(UsageError, match="32K"):
        checked_options({"context-length": "lots"})
    with pytest.raises(UsageError, match="0 is not in the range"):
        checked_options({"context-length": "0k"})
