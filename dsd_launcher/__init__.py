"""`dsd`: one command per machine for a home cluster. It runs `dsd-node` and `dsd-client serve` as child processes.

Start at `up.py`, which settles the setup (`saved_setup.py`), and then read `supervisor.py`, which keeps the children running.
The other commands reach a running `dsd up` through its data directory (`home.py`). `second_model.py` follows the node of a
second model that stays loaded. `agents/`, `doctor/`, `service/` and `upgrade/` each hold one command.

This is the only package that may import both `dsd_client` and `dsd_node`.
"""
