"""Speculation modes on emulated stages and on the toy pair."""
