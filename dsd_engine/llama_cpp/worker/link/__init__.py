"""The worker's side of its links to other workers, which carry late inputs.

Start at `links.py`, on which the main thread sends and receives. `control.py` follows the node's commands, and `handshake.py`
makes a link. `dsd_engine/llama_cpp/link/__init__.py` shows both sides.
"""
