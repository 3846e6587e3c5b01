"""Forwarded TCP connections: their bytes, their bandwidth cap, and where they came from."""
