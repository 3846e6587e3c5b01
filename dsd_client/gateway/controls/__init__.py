"""The owner's controls of this machine and its swarm: their routes, and the interface that `dsd up` implements.

Start at `machine.py`. `members.py` invites and revokes members. No control trusts where a request comes from: each needs a key
(`access.py`).
"""
