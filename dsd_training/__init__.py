"""How the embedded pair was trained, and its figures measured. Nothing that serves or asks imports it."""

import dsd_core  # noqa: F401 (keeps old names available)
