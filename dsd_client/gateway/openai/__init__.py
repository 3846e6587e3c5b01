"""OpenAI's Chat Completions and Completions APIs, translated to and from the gateway's request and events.

Start at `routes.py`. `requests.py` translates a body, and `fields.py` has the sampling fields with the extensions of vLLM and
llama.cpp. `writer.py` and `choices.py` serialise the answer.
"""
