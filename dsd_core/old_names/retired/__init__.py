"""Released code that DSD no longer uses. It is frozen, and loaded only through an old path or name."""
