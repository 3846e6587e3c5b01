"""`dsd doctor` and `dsd-node doctor`: they examine a machine and its swarm, and name the likeliest cause of a problem.

Start at `command.py`. `examination.py` gathers facts, `diagnosis.py` turns them into findings, and `report.py` makes those fit
to share.
"""
