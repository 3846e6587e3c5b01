"""The HTTP layer that all routes share: middleware, authentication, request bodies and streamed responses.

Start at `edge.py`, which every request passes before it is parsed, and then read `endpoint.py`, which answers the generation
routes. `keys.py` checks API keys, `callers.py` checks hosts and origins, and `owner.py` recognises the machine's owner.
Without keys, `accounts.py` tells callers apart. `owners_apps.py` says who may switch the model.
`backlog.py` and `large_bodies.py` bound what requests can cost.
"""
