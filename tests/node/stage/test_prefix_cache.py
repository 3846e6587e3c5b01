"""Which entry the prefix cache gives to a session, and the order in which it evicts entries to free memory."""

from dataclasses import dataclass

import numpy as np
import pytest

from dsd_core.network.identity import Identity
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.replay import ReplayingCache
from dsd_node.stage.prefix_cache import CachedPrefix, Caller, PrefixCache


@dataclass
class Memory:
    nbytes: int = 100
    capacity: int = 1
    closed: bool = False

    def close(self) -> None:
        self.closed = True


@dataclass
class Checkpointed(Memory, ReplayingCache):
    checkpoint: int = 0

    def to_replay(self, row):
        return range(self.checkpoint if self.checkpoint <= row else 0, row)


@pytest.mark.parametrize(
    ("checkpoint", "new_tokens", "length"),
    [(100, 0, 640), (100, 9, 640), (630, 9, 640), (630, 0, 650), (640, 9, 650)],
    ids=["expected", "not expected", "a few rows more", "a few rows for a round trip", "as cheap"],
)
def test_the_match_that_leaves_the_fewest_rows_to_compute_wins(checkpoint, new_tokens, length):
    caller, kept = Caller(Identity.ephemeral().peer_id, b""), PrefixCache(600.0)
    original, rewound = np.arange(1000), np.array([*range(640), 0, 0])
    kept.insert(CachedPrefix(caller, HashedTokens(original), Checkpointed(checkpoint=checkpoint), since=0.0))
    kept.insert(CachedPrefix(caller, HashedTokens(rewound), Checkpointed(checkpoint=640), since=1.0))
    context, found = kept.match(caller, PrefixHashes.of([*range(650), *[0] * new_tokens]))
    assert (found, len(context.text)) == (length, 1000 if length == 650 else 642)


def test_the_requesting_peers_own_prefixes_are_evicted_first() -> None:
    own, other = [Identity.ephemeral().peer_id for _ in range(2)]
    texts = [
        CachedPrefix(Caller(peer, b""), HashedTokens(np.array([token])), Memory(), since=0.0)
        for token, peer in enumerate((other, other, own))
    ]
    kept = PrefixCache(600.0)
    for text in texts:
        kept.insert(text)
    assert kept.evict(50, own) == [texts[2]], "though the other has more, and older ones"
    assert kept.evict(50, own) == [texts[0]]
