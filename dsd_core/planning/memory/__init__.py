"""Memory planning: which parts of a span lie on which device of one machine, and the context that this leaves."""
