"""The node's gRPC services, and the interceptor that admits calls.

Start at `stage.py`, the service of a pipeline stage. `session_opener.py` opens its sessions, and `interceptor.py` applies
admission control to every call. `drafter.py` is the service of a drafter node, and `prefixes.py` the one that
removes a deleted chat's prefixes.

A stage refuses a session that expects other layers or weights than it has (`open_request.py`,
`dsd_engine/weights/hub/weights_id.py`).
"""
