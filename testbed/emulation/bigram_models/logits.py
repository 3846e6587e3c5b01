"""The scales of the weights, which set how the logits are distributed."""

LAYER_DEVIATION = 0.015
"""The standard deviation of a layer's weights, as in trained models."""
LIKELY_TOKENS = slice(256, 4352)
"""The only tokens that are ever sampled. They are words, so an answer neither ends early nor holds a partial character."""
LIKELY_DEVIATION = 4.3
"""The standard deviation of the likely tokens' logits. Those of the other tokens have a deviation of 1."""
