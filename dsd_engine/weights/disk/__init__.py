"""What DSD stores in `HF_HOME/dsd`: its size for each model, its removal, and the limits of its caches.

Start at `stored_models.py`, which measures and removes a model's layers. `sweeping.py` applies the caches' ages and budgets
once a day. The deletions themselves go through `dsd_engine/weights/retention/`.
"""
