"""The subcommands of `dsd-node`.

Start at `start.py`, which runs a node. `option_table.py` declares each option of a node once, for `dsd-node start` and
`dsd up`, and `saved_options.py` keeps them for the next start. `machine_checks.py` and `network_checks.py` are checks for
`dsd_launcher/doctor/`.
"""
