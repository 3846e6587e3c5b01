"""Weights from peers: hash lists, what a node offers, and verified downloads from several sources.

Start at `hash_list.py`, whose own hash is a model's root. `peer_weights.py` decides whose root to trust, `fetcher.py` downloads
the chunks, and `pacing.py` keeps a download from filling the link. `dsd_node/sharing/` sends them. `folders.py`
lists a safetensors checkpoint or a LoRA adapter in the same way, and `peer_repository.py` opens it on another machine.

No byte from a peer is loaded before it matches the hash list. The root never comes from the sender, unless a client reads a
second model's header.
"""
