"""Sizes of memory as users type them."""

import click
import pytest

from dsd_core.cli.option_types import MEMORY


@pytest.mark.parametrize(
    ("typed", "gib"), [("8", 8), (0.5, 0.5), ("8GB", 8), ("8 GiB", 8), ("1.5g", 1.5), ("512MB", 0.5), ("1e-3", 0.001)]
)
def test_a_size_may_have_a_unit(typed, gib):
    assert MEMORY.convert(typed, None, None) == gib


@pytest.mark.parametrize("typed", ["", "GB", "0", "-1", "nan", "inf", "1e30", "8KB", "8,5", "eight"])
def test_any_other_text_is_refused_with_an_example(typed):
    with pytest.raises(click.BadParameter, match="8GB"):
        MEMORY.convert(typed, None, None)
