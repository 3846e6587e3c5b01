"""Puts the state of a swarm into words, so that nodes, clients and `dsd up` describe it alike.

Start at `swarm_wait.py`, which finds the reason why a swarm cannot serve yet. `missing_machines.py` says which machine has
left, and `swarm_news.py` turns such reports into lines for the terminal.
"""
