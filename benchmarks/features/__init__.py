"""The cost of every feature through each interface, at two sizes. `rows.py` lists the jobs, and `command.py` runs them."""
