"""Runs an internal request: admission, prompt rendering, and generation through the SDK."""
