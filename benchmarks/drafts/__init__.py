"""The draft cache and n-gram lookup as drafters."""
