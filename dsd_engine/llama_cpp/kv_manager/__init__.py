"""The parts of a span that manage its one KV cache: who holds which cells, what is swapped out, and when it is resized.

Start at `pool.py`, which holds the sessions and cached prefixes, and does their swapping to host memory. `resizer.py` evicts
prefixes and resizes the cache. Both leave what depends on the kind of layers to a manager: `full_attention.py`,
`sliding_window.py` or `recurrent.py`. `replayer.py` rebuilds recurrent states, and `archive.py` serves the cache on disk.
"""
