"""OpenAI's Responses API, translated to and from the gateway's request and events.

Start at `routes.py`. `requests.py` translates a body with the help of `items.py` and `tools.py`, and `writer.py` turns the
events into output items. `store.py` keeps results in memory, so that their caller's later requests can refer to them.
"""
