"""Finds a model by its name, and chooses its backend.

Start at `find.py`, the only place that chooses between llama.cpp and PyTorch. `siblings.py` names the draft model for each
family, and `draft_vocabulary.py` decides whether one with another tokenizer suits a target. `shared_models.py` opens a model
that peers share, and `model_list.py` lists those on this machine.
"""
