"""Terminal input and output of the chat and generate commands."""
