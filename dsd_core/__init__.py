"""The protocol and the policy that clients and nodes share. Nothing here runs a model.

Start at `speculation/`, which holds the core idea. `planning/` decides where layers go and which pipeline a request takes.
`activations/`, `prefix_cache/` and `membership/` have further rules. These five are pure: they use no clock, randomness,
sockets, tensors or logging, and the code around them performs what they decide.

`wire/` and `network/` carry messages between peers. `cli/`, `local_state/`, `reporting/` and `system/` support the programs.
`errors.py` has the errors that users see, and `release.py` the protocol's version.
"""
