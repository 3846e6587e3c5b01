"""Prefix caching on disk: the format of its entries, their directory, and their way from and to memory.

Start at `cache.py`, which writes prefixes in the background and loads them on a hit. `store.py` keeps the directory within its
budget, `directory.py` has its files, and `entry.py` describes one prefix. `dsd_engine/model/block_files.py` encrypts blocks.
"""
