"""The internal request, events and errors, and the translations to and from them that several APIs share.

Start at `inference.py`, the request to which every API is translated, and then read `events.py`, the stream from which every
answer is written. `errors.py` maps errors to HTTP statuses. `bounds.py` limits a request's size, and `unsupported.py` lists the
fields that a route refuses.
"""
