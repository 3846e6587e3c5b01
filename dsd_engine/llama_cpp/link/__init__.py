"""Direct connections between the workers of two nodes, which carry late inputs (asynchronous scheduling).

    node A  <------- gRPC: certificates and the port ------->  node B        dsd_node/stage/worker_links.py
      | control connection: listen, connect, drop and so on      |           handle.py, worker/link/control.py
    worker A  <------- mutual TLS: whole messages ---------->  worker B      worker/link/: handshake.py, links.py, stream.py

A worker's pipes are busy during a pass, and Windows cannot wait for a pipe and a socket at once. So the control connection is a
loopback socket, which a thread of the worker reads. Each of its messages is a line of JSON.

`handle.py` is the node's end of that connection. `dsd_node/stage/__init__.py` shows what the link saves in a round.
"""
