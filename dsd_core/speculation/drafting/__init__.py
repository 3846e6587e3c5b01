"""Draft sources and their confidence estimates: prompt lookup, the draft cache, grammars and draft model bookkeeping."""
