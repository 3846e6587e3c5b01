"""Runs a program's plug-ins: its own acceptance rule, importance signal and drafter. They are objects, never names.

Start at `runner.py`, which keeps them off the event loop, and fails the request of one that stalls. `checks.py` turns their
exceptions and invalid results into PluginFailed, and `drafter.py` makes a session's drafter of one. Their protocols are in
`dsd_core/speculation/acceptance/protocols.py` and `dsd_core/speculation/drafting/contexts.py`.
"""
