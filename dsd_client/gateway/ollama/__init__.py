"""Ollama's API, translated to and from the gateway's request and events.

Start at `routes.py`, which has the routes under /api. `requests.py` and `options.py` translate a body, `writer.py` serialises
the answer, and `models.py` fills the lists of models. Ollama's stored models are opened in `dsd_engine/llama_cpp/ollama/`.
"""
