"""`dsd launch`: runs an installed coding agent on this swarm.

Start at `launch.py`. `settings.py` points each agent at the gateway for one run, and `claude_routing.py` keeps Claude Code from
sending a prompt anywhere else.
"""
