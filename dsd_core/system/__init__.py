"""The interface to the operating system: files, locks, processes and asyncio tasks.

The modules are mostly independent. Start at `tasks.py` and `atomic_file.py`, which much of the other code uses.
`written_text.py` decodes every file that a person has saved, `data_dirs.py` locates the data directory, and `windows/` has what
only Windows needs.
"""
