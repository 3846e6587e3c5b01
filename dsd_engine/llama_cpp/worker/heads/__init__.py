"""The worker's side of a draft head: its context, its sessions and their drafts.

Start at `drafter.py`, which drafts right after a frame's verdicts. `context.py` is the head's own llama.cpp context.
`catch_up.py` ends a pass that only fills the head's KV cache early, and `trimmed_logits.py` does the vocabulary trimming. The
parent's side is `dsd_engine/llama_cpp/heads/`.
"""
