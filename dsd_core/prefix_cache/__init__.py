"""The pure rules of prefix caching, for stages and clients: what is evicted, and why a prompt missed.

Start at `eviction.py`, the Multi-Queue rule for prefix eviction in a stage's memory, on its disk and in the client's index.
`history.py` tells how a prompt extends its caller's earlier ones, and `misses.py` gives the reason for a miss.

`dsd_core/speculation/prefix_hashes.py` and `dsd_core/speculation/prefix_tree.py` match prefixes. The caches themselves are
`dsd_node/stage/prefix_cache.py` and `dsd_node/stage/disk/`.
"""
