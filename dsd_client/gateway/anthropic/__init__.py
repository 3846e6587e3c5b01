"""Anthropic's Messages API, translated to and from the gateway's request and events.

Start at `routes.py`. `requests.py` translates a body with the help of `blocks.py` and `tools.py`, and `writer.py` turns the
events into content blocks.
"""
