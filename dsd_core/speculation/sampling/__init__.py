"""Sampling: how a row of logits becomes the target's verdict.

Start at `coupling.py`, which has Gumbel-max sampling with noise that the drafter and the target can both compute. `target.py`
computes a verdict from the parameters in `sampling.py`. `filters.py` has top-k, top-p and min-p, `one_scan.py` the fast path,
and `token_mask.py` the masks of constrained decoding. `history.py` holds the tokens that penalties read.

Sampling depends only on the logits, the parameters, the seed and the prefix. It runs on the last stage, in
`dsd_engine/model/sampler.py` and `dsd_engine/llama_cpp/worker/sampler.py`.
"""
