"""Draft sources and their confidence estimates: prompt lookup, the draft cache, grammars and draft model bookkeeping.

Start at `contexts.py`, the interface of a drafter, and then read `builder.py`, which adds the drafts of every source to one
tree. `belief.py` estimates the probability that a draft is accepted.

`ngram_index.py` and `text_index.py` do n-gram lookup (prompt lookup decoding). `successors.py` is the draft cache
(token recycling), and `draft_cache.py` drafts from both without a model. `guide.py` drafts the tokens that a grammar forces.
`vocabulary_ranges.py` chooses the vocabulary trimming for a head, and `translation/` serves a draft model with
another tokenizer.
"""
