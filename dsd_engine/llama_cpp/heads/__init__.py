"""Trained draft heads (MTP, EAGLE-3, DFlash and DSpark) beside the last span, and the taps that feed them."""
