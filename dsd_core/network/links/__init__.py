"""This machine's addresses and adapters, and the paths from them to a peer."""
