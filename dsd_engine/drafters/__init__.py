"""Drafters that compute on this machine, for a client or for a node that decodes ahead.

Start at `local.py`, which loads a draft model and opens a drafter for each session. `batching.py` is their continuous batching.
"""
