"""How to get more memory. `--memory` only limits it, so it is no remedy where it is not set."""


def more_memory(memory: int | None) -> str:
    """Return the remedy for a node whose --memory is `memory` bytes, or None if it is not set."""
    return "free some memory" if memory is None else "raise --memory"
