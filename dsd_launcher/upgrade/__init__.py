"""`dsd upgrade`: builds the new version beside the installed one, and switches to it once it starts."""
