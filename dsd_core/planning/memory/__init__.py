"""Memory planning: which parts of a span lie on which device of one machine, and the context that this leaves.

Start at `objective.py`, which prices weights, KV cache, snapshots and drafts in time per token. `layout_search.py` finds the
layout with the best score, and `packing.py` does the sums, including the offloading of experts and layers to host memory.
`memory_plan.py` and `stage_plan.py` make a machine's plan of that. `expert_cache.py` then makes space for the GPU's
expert cache.

`dsd_engine/llama_cpp/planning/` measures the machine and the model, and applies the plan.
"""
