"""The parent's record of what is in llama.cpp's KV cache, and for which session.

Start at `session_kv.py`, one session's share. `branches.py` tracks its token tree, and `sequences.py` maps each branch to a
sequence of llama.cpp. `window_cache.py` handles sliding-window layers, and `archive.py` turns a cached prefix into blocks on
disk. The cells themselves are in `../worker/kv_cache.py`.
"""
