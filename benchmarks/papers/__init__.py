"""Reproductions of the DSI and DSD papers, on emulated stages."""
