"""Decoding ahead: a node that holds the whole model generates tokens without waiting for its client, and streams the verdicts.

    client   tip + grant --------------- commit, commit, renew ---- commit ... stop: end the run
    node                 verdict, [draft, verify, stream] ... until the grant is used up, or an end token

The seed fixes the target's choices, so the text is that of any other schedule. The client still commits, stops, audits and
fails over. A grant is credit-based flow control: a client that stalls renews nothing, and the node then pauses.

Start at `node_decoder.py`, the node's side, which runs an ordinary `Session` against its own stage. The client's side is
`granted_run.py` and `streamed_runs.py`. `../schedules/ahead_choice.py` decides by predicted time when to decode ahead.
"""
