"""Sources of draft tokens: a local model, a drafter peer, or the draft cache."""
