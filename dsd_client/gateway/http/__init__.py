"""The HTTP layer that all routes share: middleware, request bodies and streamed responses.

Start at `edge.py`, which every request passes before it is parsed, and then read `endpoint.py`, which answers the generation
routes. `owners_apps.py` says who may switch the model. `backlog.py`, `large_bodies.py` and `embedding_memory.py` bound what
requests can cost.
"""
