"""The files in the data directory through which the programs of one machine share their state.

Start at `home_files.py`, which reads the setup and the state of `dsd up`. `node_files.py` does the same for nodes that
`dsd-node start` runs, and `resting_node.py` wakes either from a pause on battery. docs/FORMATS.md lists the stored formats.
"""
