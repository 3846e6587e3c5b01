"""The time and memory that DSD adds to a model's own."""
