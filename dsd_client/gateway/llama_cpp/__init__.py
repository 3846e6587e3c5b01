"""The native routes of llama.cpp's server: /completion, /infill, and the tokenizer's, which vLLM has too.

Start at `routes.py`. `requests.py` translates the bodies, `writer.py` serialises the answers, and `tokenization.py` has the
tokenizer's routes. The llama.cpp backend itself is `dsd_engine/llama_cpp/`.
"""
