"""Image input: from a file in a message to the embedding rows that the first stage reads in place of tokens.

Start at `encoder.py`, which does the image encoding and caches its results. `decoding.py` decodes an untrusted file, and
`prompt.py` gives an image's rows their token ids.

The projector runs in `dsd_engine/llama_cpp/projector/`. `dsd_core/speculation/images.py` has the positions for M-RoPE, and
`dsd_engine/llama_cpp/passes/image_passes.py` has deepstack and non-causal passes.
"""
