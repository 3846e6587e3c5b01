"""Command-line support that all programs share: options, settings files, logging and exit codes.

Start at `command.py`, which runs a command's event loop, handles its signals and reports its errors. `settings.py` resolves
flags, environment variables and config.toml. `child_process.py` runs a command as a child, and `process_list.py` hides the
secrets among its arguments.
"""
