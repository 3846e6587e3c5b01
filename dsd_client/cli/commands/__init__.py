"""The commands of `dsd-client`. Each module is imported when its command runs.

Start at `generate.py`, which completes one prompt, and then read `options.py` for the options that commands share. `chat/` is
the conversation in the terminal, and `serve.py` runs the gateway. Terminal input and output are in `dsd_client/cli/terminal/`.
"""
