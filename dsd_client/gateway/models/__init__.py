"""The models that the gateway serves: their names, their loading, and following the swarm's switches.

Start at `model_router.py`, which maps a request's `model` to one of the swarm's. `model_pool.py` keeps a bounded number loaded,
and `model_picker.py` asks the founder to switch to a stored one. `infill_model.py` chooses the model for code completion, which
may be a second model that stays loaded (`dsd_node/second_node.py`).
"""
