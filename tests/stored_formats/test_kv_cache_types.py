"""A node's `kv-cache-types.json`, as first written. It is never written anew."""

from pathlib import Path

import pytest

from dsd_node.placement.last_kv_type import FILE, KvTypeChoice, read_choices
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick


def test_the_choices_open_and_a_damaged_file_counts_as_empty(tmp_path):
    private_copy(Path(__file__).with_name("kv_cache_types"), tmp_path / "node")
    assert read_choices(tmp_path / "node") == [KvTypeChoice("5f0c6e1a9b7d4c32", (37, 64), 4096, "q8_0")]
    path = tmp_path / "node" / FILE
    path.write_text(path.read_text().replace("q8_0", "q1"))
    assert read_choices(tmp_path / "node") == []
