"""Trained draft heads (MTP, EAGLE-3, DFlash and DSpark) beside the last span, and the taps that feed them.

Start at `head.py`, the handle to a head in the worker (`../worker/heads/`). `../head_source.py` finds a model's head, and
`taps.py` collects its inputs from every span. `step_check.py` tests batched steps and vocabulary trimming at each load. The
client's schedule for a head is `dsd_core/speculation/schedules/with_head.py`.
"""
