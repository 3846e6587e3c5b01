"""llama.cpp on a whole model, and the files that it needs: what DSD is compared with.

Start at `whole_file.py`, which provides a model as one local file. `mtmd_loop.py` evaluates a prompt with images, and
`portable_file.py` rewrites a converted BERT model for llama.cpp.
"""
