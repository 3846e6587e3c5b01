"""A node's `totals.json`, as first written. It is never written anew."""

from pathlib import Path

import pytest

from dsd_core.local_state.totals import FILE, Totals, read_totals, write_totals
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick
FROZEN = Path(__file__).with_name("totals")


def test_the_totals_open_and_are_written_in_the_same_format(tmp_path):
    private_copy(FROZEN, tmp_path / "node")
    totals = read_totals(tmp_path / "node")
    assert totals == Totals(served_seconds=45000, served_requests=45, computed_tokens=1333, sent_bytes=20 << 20)
    assert totals.describe() == "45 requests and 1,333 tokens in 12.5 hours, with 20 MiB sent"
    write_totals(tmp_path / "new", totals)
    assert (tmp_path / "new" / FILE).read_text() == (FROZEN / FILE).read_text()
