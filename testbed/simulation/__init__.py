"""Real nodes and clients in one process, on a virtual clock and a network in memory.

Start at `world.py`. `loop.py` is the event loop, `network.py` the network, and `model.py` a model whose next token is a hash of
the prefix. `patches.py` lists all that is replaced. The random runs and their checks are in `tests/simulation/`.
"""
