"""The asyncio shell around a decoding session: it performs the session's actions and streams the output."""
