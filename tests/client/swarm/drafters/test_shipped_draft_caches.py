"""The draft caches that ship with the package."""

import json
from pathlib import Path

import pytest

from dsd_client.swarm.drafters.draft_cache import BUNDLED_CACHES
from dsd_core.speculation.drafting.cache_file import from_bytes

FILES = sorted(BUNDLED_CACHES.glob("*.memory"))


def test_at_least_one_draft_cache_is_shipped() -> None:
    assert FILES


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_shipped_draft_cache_loads_is_small_and_is_named_after_its_vocabulary(file: Path) -> None:
    content = file.read_bytes()
    said = json.loads(content.partition(b"\n")[0])
    assert said["vocabulary"].startswith(file.stem)
    assert len(content) <= 1 << 20
    assert len(from_bytes(content, said["vocabulary"], said["vocab_size"], str(file))) > 100
