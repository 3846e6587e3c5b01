"""`dsd-client chat`: a conversation in the terminal.

Start at `command.py`, which opens a client for each model in turn. `repl.py` handles the input lines and slash commands, and
`conversation.py` answers a message with `run_turn`, shows it and saves it. The other modules serve single slash commands.
"""
