"""The node's part in sharing weights: what it offers, and the service that sends it.

Start at `weight_sharing.py`. `offers.py` hashes the models that the node offers, and `service.py` sends their chunks.
Downloading and verification are in `dsd_engine/weights/sharing/`.
"""
