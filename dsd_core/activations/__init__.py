"""Activation compression as pure code: the formats of hidden states, and the choice of a link's format.

Start at `formats.py`. `rotated.py` quantises hidden states to a few bits per value, and `choice.py` picks the most precise
format that keeps up with the stages. `dsd_node/stage/bandwidth.py` measures the link bandwidth,
`dsd_client/swarm/peers/transfer.py` applies the choice, and `dsd_core/wire/activations.py` converts the bytes.
"""
