"""Semantic importance, and the acceptance rules that relax verification. They change the output, so they are opt-in.

The DSD paper (arXiv 2511.11733) verifies key tokens strictly, and other tokens against a relaxed threshold. `importance.py` is
our reconstruction of how it recognises key tokens.

Start at `acceptance.py`, which has the rules of relaxed acceptance, among them adaptive acceptance. `evidence.py` applies them
to a session's tree. `zones.py` confines them to English prose, and `gain.py` suspends them when they save no time.
`dsd_client/session/relaxation.py` configures them.
"""
