"""Access control for a swarm: its secret, signed records, and the founder's invitations and revocations.

Start at `control.py`, which says what a peer of a private swarm shows to others, and whom it admits. The proofs are in
`swarm_secret.py` and `invitation.py`, and `revocations.py` has the founder's signed list, which a restored founder waits for
in `roll_call.py`. In a public swarm the host signs that list, and `control.py` pins its key. `owner_key.py` lets a gateway
recognise its machine's owner.
"""
