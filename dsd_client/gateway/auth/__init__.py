"""Authentication: who has sent a request, and from where a request may come.

Start at `keys.py`, which checks API keys. Without keys, `accounts.py` tells callers apart. `owner.py` recognises the machine's
owner, and `origins.py` checks hosts and origins.
"""
