"""How large a span's KV cache should be. `../kv_manager/resizer.py` acts on the answers.

They are pure functions of a snapshot of the cache, and of the free memory that the caller's `MemoryLimits` reports.

Start at `full_attention.py`. `sliding_window.py` and `recurrent.py` add the windows and the states of those kinds of layers.
"""
