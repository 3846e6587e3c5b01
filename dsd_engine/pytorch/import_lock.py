"""Lets one thread at a time import from transformers."""

from threading import Lock

IMPORT_LOCK = Lock()
"""Held while a config or a tokenizer is built, which imports its classes.

transformers and its subpackages replace themselves in `sys.modules` at the end of their import. A thread that has waited for
that import gets the replaced module, which is empty.
"""
