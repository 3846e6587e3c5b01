"""A GGUF model's tokenizer and chat template, without torch or transformers.

Start at `vocabulary.py`. It tokenizes in the worker processes of `vocabulary_process.py`, and detokenizes with
`token_table.py`.
"""
