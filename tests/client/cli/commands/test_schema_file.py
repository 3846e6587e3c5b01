"""Reading the file of `generate --schema FILE`."""

from pathlib import Path

import pytest

from dsd_client.cli.commands.generate import read_schema
from dsd_core.errors import UsageError


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ('{"type": "object",\n "required": ["name",]}', "line 2, column"),
        ("", "line 1, column 1"),
        ("\xff", "line 1 is not UTF-8; save it as UTF-8"),
        ("[]", "must be a JSON object"),
    ],
)
def test_an_invalid_schema_file_is_refused_with_the_reason(content: str, why: str, tmp_path: Path) -> None:
    (file := tmp_path / "schema.json").write_text(content, "latin-1")
    with pytest.raises(UsageError, match=why):
        read_schema(file)


def test_a_utf_16_schema_file_is_read(tmp_path: Path) -> None:
    (file := tmp_path / "schema.json").write_text('{"type": "integer"}', "utf-16")
    assert read_schema(file) == {"type": "integer"}
