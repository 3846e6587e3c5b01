"""Random homes and clubs, and the best that a placement of layers could do for them.

Start at `best_split.py`, the optimum with which DSD's splits are compared. `homes.py`, `clubs.py` and `gaming_homes.py` supply
the machines.
"""
