"""The order in which the prefix cache evicts entries to free memory for a session."""

from dataclasses import dataclass

import numpy as np

from dsd_core.decoding.prefix_hashes import HashedTokens
from dsd_core.network.identity import Identity
from dsd_node.stage.prefix_cache import CachedPrefix, Caller, PrefixCache


@dataclass
class Memory:
    nbytes: int = 100
    capacity: int = 1
    closed: bool = False

    def close(self) -> None:
        self.closed = True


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
