"""Drafting with a draft model that has another tokenizer than the target.

Start at `guesser.py`, which explains the method. `translator.py` translates single tokens by their bytes, and `text.py` keeps
the conversation in the draft model's tokens. `dsd_engine/loader/draft_vocabulary.py` decides whether a draft model needs this,
and `dsd_engine/model/drafter_session.py` applies it.
"""
