"""This machine's addresses and adapters, and the paths from them to a peer.

Start at `paths.py`, which races the direct and relayed paths in the manner of Happy Eyeballs. `interfaces.py` ranks this
machine's addresses. `link_table.py` tracks which local links to each peer work, for the link choice between a cable and Wi-Fi.
"""
