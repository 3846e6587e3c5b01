"""The sources of draft tokens: a local draft model, a drafter node, or the draft cache.

Start at `choice.py`, which turns a client's `drafter` argument into one of `remote.py`, `draft_cache.py` and
`dsd_engine/drafters/`. `auto.py` chooses a draft model for the user, and `sizing.py` a larger one for a far pipeline. `caches/`
has the bundled draft caches. The pure logic of drafting is in `dsd_core/speculation/drafting/`, and draft heads run on the last
stage (`dsd_engine/llama_cpp/heads/`).
"""
