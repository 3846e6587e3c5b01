"""Windows functions that Python's standard library lacks. Import these modules only on Windows."""
