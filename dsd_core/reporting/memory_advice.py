"""How to get more memory. `--memory` only limits it, so it is no remedy where it is not set."""


def more_memory(memory: int | None) -> str:
    """Return the remedy for a node whose --memory is `memory` bytes, or None if it is not set."""
    return "free some memory" if memory is None else "raise --memory"


def price_of_context(tokens: int) -> str:
    """Name the command that plans a longer context, for advice that is given where nothing can be planned."""
    return f"once `dsd plan --context-length {tokens}` has shown that it fits, and at what speed"
