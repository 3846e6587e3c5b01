"""DSD's store in `HF_HOME/dsd`: each model's size and removal, and the limits of the caches.

Start at `stored_models.py`, which measures and removes a model's layers. `sweeping.py` applies the caches' ages and budgets
once a day. The deletions themselves go through `dsd_engine/weights/retention/`.
"""
