"""Changing a swarm's model: the founder's orders, and how nodes follow them.

Start at `coordinator.py`, the founder's side, and then read `follower.py`. Both are shells around `dsd_core/planning/switch/`.
A public swarm's founder is its host, and `hosting.py` says who that is and who follows it. A switch has four steps:

    1. Propose. Asked by `dsd use` or a gateway, the founder signs an order that proposes the model. Gossip spreads it.
    2. Download. Each node claims a span of the new model, and downloads it while the old model serves.
    3. Order. When all are ready, the founder makes the model the current one, and the nodes reload as in a move
       (`dsd_node/placement/`). After a failure, it orders the old model again.
    4. Follow. Gateways hold new requests until the new model has a pipeline (`dsd_client/gateway/models/model_router.py`).
"""
