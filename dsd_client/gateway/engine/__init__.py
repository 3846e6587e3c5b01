"""Runs an internal request: admission, prompt rendering, and generation.

Start at `preprocessor.py`, which renders and tokenizes the prompts, and then read `generation.py`, which runs one session for
each choice. `admission.py` is the gateway's admission control. `fim.py` builds fill-in-the-middle (FIM) prompts, and
`line_stops.py` ends such a code completion. `metrics.py` has the Prometheus metrics, which never contain any text.
"""
