"""How large a span's KV cache should be. These are pure functions of a snapshot, which `../kv_manager/resizer.py` acts on.

Start at `full_attention.py`. `sliding_window.py` and `recurrent.py` add the windows and the states of those kinds of layers.
"""
