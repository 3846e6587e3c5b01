"""Serves a LoRA adapter, as PEFT saves it, as a model: both backends merge it into the base's weights while they read them.

Start at `adapter.py`, which opens an adapter and its base. `config.py` refuses other kinds of adapter, `patches.py` matches
its tensors with those of the base, and `update.py` has the arithmetic. `text_files.py` chooses whose tokenizer counts.
"""
