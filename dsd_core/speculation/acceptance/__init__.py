"""Semantic importance, and the acceptance rules that relax verification. They change the output, so they are opt-in.

The DSD paper (arXiv 2511.11733) verifies key tokens strictly, and other tokens against a relaxed threshold. `importance.py` is
our reconstruction of how it recognises key tokens.

Start at `protocols.py`, which says what a rule and a signal are, for plug-ins too. `acceptance.py` has DSD's rules, among them
adaptive acceptance, and `evidence.py` applies a rule to a session's tree. `zones.py` confines DSD's rules to English prose, and
`gain.py` suspends them when they save no time. `dsd_client/swarm/session/relaxation.py` configures them.
"""
