"""Trained draft heads (MTP and EAGLE-3) beside the last span, and the taps that feed them."""
