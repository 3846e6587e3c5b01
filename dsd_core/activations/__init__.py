"""Activation compression, as pure code: the formats of hidden states, the rotated code, and the choice of a link's format."""
