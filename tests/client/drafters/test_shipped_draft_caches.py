"""The memories that come with the project."""

import json
from pathlib import Path

import pytest

from dsd_client.drafters.recall import BUNDLED_CACHES
from dsd_core.decoding.drafting.cache_file import from_bytes

FILES = sorted(BUNDLED_CACHES.glob("*.memory"))


def test_there_are_some() -> None:
    assert FILES


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_it_is_whole_small_and_found_by_its_vocabulary(file: Path) -> None:
    content = file.read_bytes()
    said = json.loads(content.partition(b"\n")[0])
    assert said["vocabulary"].startswith(file.stem)
    assert len(content) <= 1 << 20
    assert len(from_bytes(content, said["vocabulary"], said["vocab_size"], str(file))) > 100
