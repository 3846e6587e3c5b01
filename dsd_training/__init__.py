"""Training and evaluation of the embedded target and drafter. Neither nodes nor clients import this package."""

import dsd_core  # noqa: F401 (keeps old names available)
