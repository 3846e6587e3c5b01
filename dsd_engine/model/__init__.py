"""The model interface that both backends implement, and the code that needs only that interface.

Start at `interface.py`, which has `Model`, `Runtime` and `Span`. Its optional parts have their own modules, such as
`draft_head.py`, `late_inputs.py`, `replay.py` and `swapping.py`.

`sampler.py` does the sampling from a row of logits. `drafter.py` drafts with a small model, and `drafter_session.py` translates
if that has another tokenizer. `compute_thread.py` keeps all computation off the event loop.
"""
