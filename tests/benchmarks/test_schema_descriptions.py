"""A smoke test of the benchmark of a schema's descriptions, on the toy model."""

import re

import pytest

from benchmarks.real_models import schema_descriptions


@pytest.mark.faults("benchmarks")
async def test_only_the_run_with_descriptions_has_them_in_its_prompts(capsys):
    await schema_descriptions.main(["--models", "dsd-embedded:F32", "--records", "2"])
    without, described = map(int, re.findall(r"of 8 fields .* (\d+) prompt tokens", capsys.readouterr().out))
    assert described > without + 20
