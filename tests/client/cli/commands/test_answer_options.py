"""Parsing the sampling options that the commands share."""

from typing import Any

import click
import pytest
from click.testing import CliRunner

from dsd_client.cli.commands.options import GenerationOptions, with_generation_options
from dsd_core.cli.settings import Program


def parsed(*arguments: str, **environment: str) -> dict[str, Any] | str:
    """The sampling parameters, or what is wrong with them."""
    found: list[GenerationOptions] = []

    @click.command()
    @with_generation_options
    def generate(**given: Any) -> None:
        found.append(GenerationOptions.parse(given))

    program = Program(commands={})
    program.add_command(generate)
    result = CliRunner().invoke(program, ["generate", *arguments], env=environment)
    return dict(found[0].sampling) if found else result.output


def test_min_p_penalties_and_logit_biases_are_parsed() -> None:
    given = ["--min-p", "0.1", "--frequency-penalty", "0.5", "--presence-penalty", "0", "--logit-bias", "7:-2.5"]
    assert parsed(*given, "--logit-bias", "8:1") == {
        "min_p": 0.1,
        "frequency_penalty": 0.5,
        "presence_penalty": 0,
        "logit_bias": ((7, -2.5), (8, 1.0)),
    }
    assert parsed(DSD_LOGIT_BIAS="7:-2 8:1") == {"logit_bias": ((7, -2.0), (8, 1.0))}
    assert parsed() == {}


@pytest.mark.parametrize("bias", ["7", "x:1", "7:x"])
def test_a_malformed_logit_bias_is_refused(bias: str) -> None:
    assert "--logit-bias" in str(parsed("--logit-bias", bias))
